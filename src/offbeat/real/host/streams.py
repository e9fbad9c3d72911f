"""Order the device work of a training loop and of offbeat's background threads.

A collective in the user's script blocks its stream until all ranks arrive, and some ranks may first
need a reply from this process. So no background thread uses that stream, and no thread waits for it
while holding the host's lock.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ...util.torch_private import tree_leaves

BACKGROUND_THREAD_PREFIX = "offbeat-"
"""The names of offbeat's own threads start with this."""


def has_streams(device: torch.device) -> bool:
    return device.type != "cpu" and torch.accelerator.is_available()


def synchronize(device: torch.device) -> None:
    """Wait for the calling thread's stream."""
    if has_streams(device):
        torch.accelerator.current_stream(device).synchronize()


@functools.cache
def own_stream(device: torch.device, purpose: str) -> torch.Stream:
    """Return a cached high-priority stream.

    PyTorch reuses a pool of 32 streams per priority. Taking few, at a rarely used priority, makes
    it unlikely that the script uses the same ones.
    """
    return torch.Stream(device, priority=-1)


class StreamLock:
    """A reentrant lock for state on an accelerator, which also waits for its holder's kernels.

    Normally no kernel is pending when it changes hands: the training thread waits for its stream
    before it takes the lock, and every thread waits before it releases the lock. Background threads
    share a stream of their own.

    `distribute` turns off the training thread's waits, with `training_waits`, for steps that only
    queue kernels while no other thread runs the method. It calls `end_step` after such a step, and
    a background thread must then call `await_step` before it reads the worker's tensors.
    """

    def __init__(self, device: torch.device) -> None:
        self.training_waits = True
        """Whether the training thread waits for its stream. Also False after a failure."""
        self._device, self._lock, self._depth = device, threading.RLock(), 0
        self._recorder = _UseRecorder(own_stream(device, "background"))
        self._is_background = False
        """Whether a background thread holds the lock."""
        self._last_step = torch.Event(device)

    def end_step(self) -> None:
        """Mark the end of a step that may have left kernels pending."""
        self._last_step.record(torch.accelerator.current_stream(self._device))

    def await_step(self) -> None:
        """Wait for the last step's kernels, without the lock. All ranks must have reached it."""
        torch.accelerator.set_device_index(self._device)  # A new thread starts on device 0.
        self._last_step.synchronize()

    def acquire(self) -> None:
        if self._is_owned():
            self._depth += 1
        else:
            self._acquire_restore(1)

    def release(self, *_: object) -> None:
        if self._depth > 1:
            self._depth -= 1
        else:
            self._release_save()

    __enter__, __exit__ = acquire, release

    def locked(self) -> bool:
        return self._lock.locked()

    # `threading.Condition` calls these to release all levels while it waits.

    def _is_owned(self) -> bool:
        return self._lock._is_owned()  # pyright: ignore[reportAttributeAccessIssue]

    def _acquire_restore(self, depth: int) -> None:
        """Take the lock. A background thread also switches to its stream and records its uses."""
        if is_background := threading.current_thread().name.startswith(BACKGROUND_THREAD_PREFIX):
            torch.accelerator.set_stream(self._recorder.stream)
        elif self.training_waits:
            self._synchronize()
        self._lock.acquire()
        self._depth, self._is_background = depth, is_background
        if is_background:
            self._recorder.used_device = False
            self._recorder.__enter__()

    def _release_save(self) -> int:
        """Wait for this thread's kernels if necessary, release the lock and return its depth."""
        depth = self._depth
        try:
            if self._is_background:
                self._recorder.__exit__(None, None, None)
            # A background thread waits only if it has used the device under the lock.
            must_wait = self._recorder.used_device if self._is_background else self.training_waits
            if must_wait:
                self._synchronize()
        finally:
            self._lock.release()
        return depth

    def _synchronize(self) -> None:
        # A failed device raises again in its next operation, but cleanup still needs the lock.
        with contextlib.suppress(RuntimeError):
            synchronize(self._device)


class _UseRecorder(TorchFunctionMode):
    """Calls `record_stream` on all operands, which the training thread may have allocated.

    Otherwise the next forward pass could reuse the memory of a freed operand that is still in use.
    """

    def __init__(self, stream: torch.Stream) -> None:
        super().__init__()
        self.stream, self.used_device = stream, False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        for value in tree_leaves((args, kwargs, result)):
            if isinstance(value, Tensor) and value.device == self.stream.device:
                self.used_device = True
                if type(value) in (Tensor, nn.Parameter) and value.layout == torch.strided:
                    value.record_stream(self.stream)
        return result
