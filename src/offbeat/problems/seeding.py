"""Control of the global generators that datasets use for augmentation."""

import random
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch


class GlobalRandomState:
    """A private state for the global CPU generators of torch, NumPy and `random`."""

    def __init__(self, *key: int) -> None:
        self._seeds = np.random.SeedSequence(key).generate_state(3).tolist()
        self._state: tuple[Any, ...] | None = None

    @contextmanager
    def active(self) -> Generator[None]:
        """Use and advance this state inside the `with` block, then restore the caller's state."""
        outer = _get_state()
        if self._state is None:
            torch.default_generator.manual_seed(self._seeds[0])
            np.random.seed(self._seeds[1])
            random.seed(self._seeds[2])
        else:
            _set_state(self._state)
        try:
            yield
        finally:
            self._state = _get_state()
            _set_state(outer)


def _get_state() -> tuple[Any, ...]:
    return torch.get_rng_state(), np.random.get_state(), random.getstate()


def _set_state(state: tuple[Any, ...]) -> None:
    torch.set_rng_state(state[0])
    np.random.set_state(state[1])
    random.setstate(state[2])
