"""The type of `node.rng`: a random number generator that can be rewound cheaply.

`distribute` may save a synchronous worker in the middle of a round, as if the round had not begun.
It therefore calls `keep()` at the start of every round, and saves the state `kept`.
"""

from __future__ import annotations

import random
from typing import Any


class RewindableRandom(random.Random):
    """A `random.Random` that generates the same numbers and can snapshot its state lazily.

    Copying the state's 625 integers takes longer than handling a typical message. The copy is
    therefore made at the first draw after `keep()`, and skipped if there is no draw.
    """

    _snapshot: Any = None
    _copy_pending = False

    def keep(self) -> None:
        """Mark the current state as the one that `kept` returns."""
        self._snapshot, self._copy_pending = None, True

    @property
    def kept(self) -> Any:
        """The `getstate()` result at the last `keep()`, or the current state if there was none."""
        return self.getstate() if self._snapshot is None else self._snapshot

    # Overriding these three catches every draw. All other methods call `random` or `getrandbits`,
    # but `gauss` may consume a cached value without calling either.

    def random(self) -> float:
        if self._copy_pending:
            self._take_snapshot()
        return super().random()

    def getrandbits(self, k: int, /) -> int:
        if self._copy_pending:
            self._take_snapshot()
        return super().getrandbits(k)

    def gauss(self, mu: float = 0.0, sigma: float = 1.0) -> float:
        if self._copy_pending:
            self._take_snapshot()
        return super().gauss(mu, sigma)

    def _take_snapshot(self) -> None:
        self._snapshot, self._copy_pending = self.getstate(), False
