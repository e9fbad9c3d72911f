from collections.abc import Sequence

from torch import Tensor

SIZE: int
ROOM: int

class Lane:
    """One end of a lane, mapped from its file (fd), which may be closed then.

    Raises:
        OSError: it cannot be mapped.
    """

    def __init__(self, fd: int) -> None: ...

    passed: int
    """At the receiving end: frames of the socket that have been read."""

    def write(self, parts: Sequence[bytes | bytearray | memoryview | Tensor], after: int) -> int:
        """Copy a frame in: its parts, contiguous, and how many went over the socket before it.

        Returns:
            0 if it has no room now, 1 if it is written, 2 if the receiver has to be woken, too.
        """

    def take(self) -> list[memoryview] | None:
        """The parts of the next frame, if it is its turn; their memory is free when they are.

        Raises:
            ValueError: what is there is no frame.
        """

    @property
    def ready(self) -> bool:
        """Whether `take` would give one."""

def ready(lanes: list[Lane], /) -> bool:
    """Whether a frame can be taken from any of them."""

def watch(lanes: list[Lane], seconds: float, /) -> bool:
    """The same, with eyes open for so long."""

def fall_asleep(lanes: list[Lane], /) -> bool:
    """Have the next who writes wake this host; False, and no such thing, if a frame is here."""

def wake_up(lanes: list[Lane], /) -> None:
    """Take back what `fall_asleep` said."""
