from collections.abc import Sequence

from torch import Tensor

SIZE: int
ROOM: int

class Lane:
    """One end of a queue, mapped from `fd`. The descriptor can be closed afterwards.

    Raises:
        OSError: if the mapping fails.
    """

    def __init__(self, fd: int) -> None: ...

    passed: int
    """The number of socket frames that the receiver has read."""

    def write(self, parts: Sequence[bytes | bytearray | memoryview | Tensor], after: int) -> int:
        """Copy a frame's contiguous parts into the queue. `after` counts the earlier socket frames.

        Returns:
            0 if the frame does not fit, 1 if it was written, or 2 if the receiver must also be
                woken.
        """

    def take(self) -> list[memoryview] | None:
        """Return the next frame's parts, or None if there is none or a socket frame precedes it.

        The frame's cell is freed once the parts are garbage collected.

        Raises:
            ValueError: if the frame is invalid.
        """

    @property
    def ready(self) -> bool:
        """Whether `take` would return a frame."""

def ready(queues: list[Lane], /) -> bool:
    """Return whether any of the queues has a frame ready."""

def watch(queues: list[Lane], seconds: float, /) -> bool:
    """Like `ready`, but busy-wait for up to `seconds`."""

def fall_asleep(queues: list[Lane], /) -> bool:
    """Request a wakeup from the next writer. If a frame is ready, return False instead."""

def wake_up(queues: list[Lane], /) -> None:
    """Cancel the wakeup request of `fall_asleep`."""
