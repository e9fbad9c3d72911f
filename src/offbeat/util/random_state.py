"""The state of the global CPU generators of PyTorch, NumPy and `random`."""

import random
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch


def get_random_state() -> tuple[Any, ...]:
    return torch.get_rng_state(), np.random.get_state(), random.getstate()


def set_random_state(state: tuple[Any, ...]) -> None:
    torch_state, numpy_state, python_state = state
    if not isinstance(numpy_state, dict):  # Other bit generators than the default have a dict.
        name, key, *position = numpy_state
        numpy_state = (name, key.tolist(), *position)  # NumPy reads a list faster than an array.
    torch.set_rng_state(torch_state)
    np.random.set_state(numpy_state)
    random.setstate(python_state)


def seed_cpu_generators(torch_seed: int, numpy_seed: int, python_seed: int) -> None:
    torch.default_generator.manual_seed(torch_seed)
    np.random.seed(numpy_seed)
    random.seed(python_seed)


@contextmanager
def keeping_random_state() -> Generator[None]:
    """Restore the generators at the end of the `with` block."""
    state = get_random_state()
    try:
        yield
    finally:
        set_random_state(state)


def comparable_random_state() -> tuple[object, ...]:
    """Return the three states, PyTorch's first, in a form that `==` can compare."""
    torch_state, (_, numpy_key, *numpy_position), python_state = get_random_state()
    return torch_state.numpy().tobytes(), (numpy_key.tobytes(), *numpy_position), python_state
