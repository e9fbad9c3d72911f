"""A thread pool for trials, in which interference between threads does not depend on timing."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from threading import Barrier, BrokenBarrierError

from torch import Tensor, nn

from ...problems import Samples
from ...problems.supervised import Penalty
from .gradient_backends import Loss, PendingGradient, PoolEvaluator, SerialEvaluator
from .thread_checks import is_compiled

TIMEOUT = 60.0
"""Seconds after which a thread stops waiting for the other, which a model's lock may block."""


class LockstepPool(PoolEvaluator):
    """Computes its first job alone, as any pool does, and the next two in lockstep.

    The two threads wait for each other before and after every layer, and before the loss. If both
    store a tensor in one global variable, one of them therefore always reads the wrong tensor.
    """

    def __init__(
        self,
        make_module: Callable[[], nn.Module],
        loss: Loss,
        train: Samples,
        penalty: Penalty | None,
    ) -> None:
        self._barrier = Barrier(1)

        def make_waiting() -> nn.Module:
            module = make_module()
            for layer in () if is_compiled(module) else module.modules():
                with suppress(RuntimeError):  # TorchScript modules take no hooks.
                    layer.register_forward_pre_hook(self._wait)
                    layer.register_forward_hook(self._wait)
            return module

        def waiting_loss(outputs: Tensor, targets: Tensor) -> Tensor:
            self._wait()
            return loss(outputs, targets)

        super().__init__(make_waiting, waiting_loss, train, threads=2, penalty=penalty)

    def close(self) -> None:
        self._barrier.abort()
        super().close()
        vars(self).clear()  # Free the modules now. Their hooks refer to this object.

    def _run_first_job(self, job: PendingGradient) -> None:
        super()._run_first_job(job)
        if self._serial is None:
            self._barrier = Barrier(2, timeout=TIMEOUT)

    def _fall_back(self) -> SerialEvaluator:
        if self._barrier.parties > 1:  # Repeating the job alone would hide the interference.
            raise RuntimeError("a gradient fails when two threads run at once")
        return super()._fall_back()

    def _evaluate(self, job: PendingGradient) -> Tensor:
        try:
            return super()._evaluate(job)
        finally:
            self._barrier.abort()  # The other thread may call more layers.

    def _wait(self, *_: object) -> None:
        with suppress(BrokenBarrierError):
            self._barrier.wait()
