"""A random number generator with lazy state snapshots."""

from __future__ import annotations

import random
from typing import Any


class Draws(random.Random):
    """A `random.Random` that generates the same numbers and can snapshot its state lazily.

    Copying the state's 625 integers takes longer than handling a typical message. The copy is
    therefore made at the first draw after `keep()`, and skipped if there is no draw.
    """

    _kept: Any = None
    _keeps = False

    def keep(self) -> None:
        """Mark the current state as the one that `kept` returns."""
        self._kept, self._keeps = None, True

    @property
    def kept(self) -> Any:
        """The `getstate()` result at the last `keep()`, or the current state if there was none."""
        return self.getstate() if self._kept is None else self._kept

    # All other methods draw through `random` and `getrandbits`. `gauss` may return a cached value.

    def random(self) -> float:
        if self._keeps:
            self._copy()
        return super().random()

    def getrandbits(self, k: int, /) -> int:
        if self._keeps:
            self._copy()
        return super().getrandbits(k)

    def gauss(self, mu: float = 0.0, sigma: float = 1.0) -> float:
        if self._keeps:
            self._copy()
        return super().gauss(mu, sigma)

    def _copy(self) -> None:
        self._kept, self._keeps = self.getstate(), False
