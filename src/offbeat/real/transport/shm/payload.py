"""The payload format of a DATA frame, whose parts are inline or in shared-memory buffers.

The payload starts with a table: the number of parts and the number of released loans; each part's
location, buffer, loan token, offset and length; and the tokens of the released loans. The inline
parts follow, each aligned to `ALIGNMENT` bytes. `buffers.py` explains loans and tokens.
"""

import functools
import struct
from collections.abc import Callable, Sequence
from enum import IntEnum

from ..wire.framing import FrameError
from .buffers import Loan, ReturnedRange

ALIGNMENT = 64


class Where(IntEnum):
    """The location of a part."""

    IN_FRAME = 0
    BORROWED = 1
    """In one of the sender's buffers, borrowed for reading."""
    TRANSFERRED = 2
    """In one of the sender's buffers, transferred for reading and writing."""
    RETURNED = 3
    """In a buffer that the receiver transferred to the sender, and that is now being returned."""


_PADDINGS = [bytes(length) for length in range(ALIGNMENT)]
_IN_FRAME = Where.IN_FRAME.value
_IN_BUFFERS = {where.value: where for where in Where if where is not Where.IN_FRAME}
_COUNTS = struct.Struct("!II")
_ENTRY = struct.Struct("!BIQQQ")
_TOKEN = struct.Struct("!Q")


def compose(
    parts: Sequence[bytes | memoryview | Loan | ReturnedRange], released: Sequence[int] = ()
) -> list[bytes | memoryview]:
    """Return a payload's buffers in write order, without copying the parts.

    Memoryviews must have byte format. `released` holds the tokens of loans from the receiver that
    have ended.
    """
    table = _table_struct(len(parts), len(released))
    entries = [len(parts), len(released)]
    pieces: list[bytes | memoryview] = [b""]  # The table replaces this placeholder.
    end = table.size
    for part in parts:
        if isinstance(part, Loan):
            where = Where.TRANSFERRED if part.transferred else Where.BORROWED
            entries += (where, part.buffer.number, part.token, part.offset, part.length)
            continue
        if isinstance(part, ReturnedRange):
            entries += (Where.RETURNED, part.buffer, part.token, part.offset, part.length)
            continue
        length = len(part)
        entries += (_IN_FRAME, 0, 0, 0, length)
        if length:
            padding = -end % ALIGNMENT
            pieces += (_PADDINGS[padding], part)
            end += padding + length
    pieces[0] = table.pack(*entries, *released)
    return pieces


@functools.cache
def _table_struct(parts: int, released: int) -> struct.Struct:
    return struct.Struct(_COUNTS.format + _ENTRY.format[1:] * parts + "Q" * released)


def split(
    payload: memoryview,
    borrow: Callable[[Where, int, int, int, int], memoryview],
    end_loan: Callable[[int], object],
) -> list[memoryview]:
    """Parse a payload into its parts, calling `borrow` with the entry of each shared one.

    `end_loan` is called with the token of each loan that the sender has released.

    Raises:
        FrameError: if the payload is malformed.
    """
    if payload.nbytes < _COUNTS.size:
        raise FrameError(f"payload of {payload.nbytes} bytes is too short")
    part_count, release_count = _COUNTS.unpack_from(payload)
    entries_end = _COUNTS.size + part_count * _ENTRY.size
    end = entries_end + release_count * _TOKEN.size
    if end > payload.nbytes:
        raise FrameError(
            f"payload of {payload.nbytes} bytes cannot hold {part_count} parts and "
            f"{release_count} releases"
        )
    if release_count:
        for (token,) in _TOKEN.iter_unpack(payload[entries_end:end]):
            end_loan(token)
    parts: list[memoryview] = []
    entries = _ENTRY.iter_unpack(payload[_COUNTS.size : entries_end])
    for where, buffer, token, offset, length in entries:
        if where in _IN_BUFFERS:
            parts.append(borrow(_IN_BUFFERS[where], buffer, token, offset, length))
        elif where != _IN_FRAME:
            raise FrameError(f"payload has a part with unknown location {where}")
        elif length == 0:
            parts.append(payload[:0])
        else:
            start = end + -end % ALIGNMENT  # Skip the padding.
            end = start + length
            if end > payload.nbytes:
                raise FrameError(f"payload of {payload.nbytes} bytes has a part that ends at {end}")
            parts.append(payload[start:end])
    if end != payload.nbytes:
        raise FrameError(f"payload of {payload.nbytes} bytes has trailing data after byte {end}")
    return parts
