"""Average `.grad` over the ranks of one worker.

With `ranks_per_worker`, this stands in for DDP within the worker, and also broadcasts its buffers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

from torch import Tensor

from ...host.devices import without_autocast
from ..model.trained_parameters import TrainedParameters
from ..step.averaging import BackwardAverager
from ..step.reducer import Reducer
from ..worker.siblings import Siblings, checksums


class WorkerAverager(BackwardAverager):
    """Averages in each backward pass, as DDP does.

    Args:
        after_backward: Called when a backward pass has averaged the gradients.
    """

    def __init__(
        self,
        trained: TrainedParameters,
        siblings: Siblings,
        *,
        communicating: Callable[[], contextlib.AbstractContextManager[None]],
        after_backward: Callable[[], None],
    ) -> None:
        trained.marks_missing = False  # The reducer finds the missing gradients instead.
        self._buckets = Reducer(trained, None, siblings)
        super().__init__(trained, self._buckets, applies=True, communicating=communicating)
        self._siblings, self._on_averaged = siblings, after_backward
        # Reserve room for the longest sum in `reduce`: two checksums, two numbers per bucket and
        # one per parameter. There are at most as many buckets as parameters.
        siblings.width = 2 + 3 * len(trained.parameters)
        self.average_after_backward()

    def reduce(self, tensors: Sequence[Tensor], *, has_data: bool = False) -> list[int]:
        """Average the gradients, then broadcast the leader's buffers. `average` calls this."""
        self._has_begun, self._deferred = False, None
        buffers, siblings = self.shared_buffers(), self._siblings
        # To learn whether their buffers match, the ranks add two checksums to the reducer's sum.
        buffer_checksums = checksums(str([(b.shape, b.dtype, b.is_cpu) for b in buffers]))

        def total(numbers: list[int]) -> list[int]:
            """Sum the reducer's numbers over the ranks, and `buffer_checksums` in place."""
            sums = siblings.sum_in_call("backward()", buffer_checksums + numbers)
            buffer_checksums[:] = sums[:2]
            return sums[2:]

        with without_autocast(self._trained.device):
            unused = self._buckets.finish(tensors, has_data=has_data, total=total)
            if siblings.are_equal(*buffer_checksums):
                siblings.share_tensors([b for b in buffers if b.device == self._trained.device])
            else:
                siblings.share_buffers(buffers)
        return unused

    def _finish_backward(self) -> None:
        """Average once. The base class calls this after backward, once for each parameter."""
        if not self.is_averaged:
            self.average()
            self._on_averaged()
