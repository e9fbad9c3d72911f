"""Run user code with seeded global generators, without disturbing the caller's random state.

Datasets, augmentation and models draw from the global generators. Running them inside
`GlobalRandomState(seed).active()` makes their results independent of whatever ran before.
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import numpy as np

from ..util.random_state import (
    get_random_state,
    keeping_random_state,
    seed_cpu_generators,
    set_random_state,
)


class GlobalRandomState:
    """A private state for the global CPU generators of torch, NumPy and `random`.

    The integers in `key`, such as a seed and an epoch, together determine the initial state.
    """

    def __init__(self, *key: int) -> None:
        self._seeds = np.random.SeedSequence(key).generate_state(3).tolist()
        self._state: tuple[Any, ...] | None = None

    @property
    def torch_seed(self) -> int:
        """The seed with which PyTorch's generator begins."""
        return self._seeds[0]

    @contextmanager
    def active(self, *, advance: bool = True) -> Generator[None]:
        """Use this state inside the `with` block, then restore the caller's state.

        Without `advance`, the state is not saved for a later block, which is faster.
        """
        with keeping_random_state():
            if self._state is None:
                seed_cpu_generators(*self._seeds)
            else:
                set_random_state(self._state)
            try:
                yield
            finally:
                if advance:
                    self._state = get_random_state()
