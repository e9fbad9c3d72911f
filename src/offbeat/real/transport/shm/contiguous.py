"""Map several shared-memory buffers as one contiguous tensor without copying.

An address range is reserved and the pages of each piece are mapped into it in order. As with a
received payload, the mapping is copy-on-write.

An all-reduce uses this, through `Transport.concatenate`, to assemble its result from the chunks
that it received.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import mmap
import threading
from collections import OrderedDict, deque
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ....system.garbage import on_collected
from .buffers import Place
from .pages import Pagemap

PAGE = mmap.PAGESIZE
REGIONS_KEPT = 16
"""Number of idle regions to cache. Buffers are reused, so the same few combinations recur."""
_MAP_FIXED = 0x10


@functools.cache
def _mmap() -> Any:
    function = ctypes.CDLL(None, use_errno=True).mmap
    function.restype = ctypes.c_void_p
    function.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
    return function


def padding(start: int) -> int:
    """Return the page offset required of a piece that begins at byte `start` of the result."""
    return start % PAGE


class ContiguousMapper:
    """Concatenates shared-memory tensors by remapping their pages. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: OrderedDict[tuple[Any, ...], _Region] = OrderedDict()
        """The unused regions, oldest first, by the buffer, offset and length of their pieces."""
        # A finalizer can run in a thread that holds the lock, so it only appends to this queue.
        self._released: deque[_Region] = deque()
        self._pagemap = Pagemap()

    def concatenate(
        self, pieces: Sequence[Tensor], places: Sequence[Place], *, read_only: bool = False
    ) -> Tensor | None:
        """Concatenate flat tensors of one dtype, or return None if they cannot be mapped.

        Each piece must have the same page offset in its buffer as in the result (see `padding`).
        Only the partial pages at its ends are copied. Unless `read_only` is set, the region is
        checked for modified pages before it is reused.
        """
        starts = [0]  # Each piece's byte offset in the result, followed by the total size.
        for piece in pieces:
            starts.append(starts[-1] + piece.nbytes)
        is_aligned = all(p.offset % PAGE == s % PAGE for p, s in zip(places, starts, strict=False))
        if not is_aligned or starts[-1] < PAGE:
            return None
        key = tuple(
            (id(p.buffer), p.offset, piece.nbytes) for p, piece in zip(places, pieces, strict=True)
        )
        with self._lock:
            self._reset_released()
            region = self._idle.pop(key, None)
        if region is None:
            try:
                region = _Region(key, places, starts)
            except OSError:
                return None
        region.read_only = read_only
        array = region.lend(pieces, self._released)
        return torch.frombuffer(array, dtype=pieces[0].dtype)

    def close(self) -> None:
        """Release all regions. Existing tensors remain valid until they are garbage collected."""
        with self._lock:
            self._idle.clear()
            self._released.clear()
            self._pagemap.close()

    def _reset_released(self) -> None:
        while self._released:
            region = self._released.popleft()
            with contextlib.suppress(OSError):  # Locked pages cannot be reset, so drop the region.
                region.clean(self._pagemap)
                self._idle[region.key] = region
        while len(self._idle) > REGIONS_KEPT:
            self._idle.popitem(last=False)


class _Region:
    """An address range that maps the pieces' whole pages and holds copies of their partial pages.

    Raises:
        OSError: if the mapping fails.
    """

    def __init__(
        self, key: tuple[Any, ...], places: Sequence[Place], starts: Sequence[int]
    ) -> None:
        self.key = key
        self.buffers = [place.buffer for place in places]
        """Keeps the buffers alive, so that their IDs in the key stay unique."""
        self.starts = starts
        self.mapped: list[tuple[int, int]] = []
        """The start and end offsets of each piece's whole pages."""
        self.read_only = False
        """Whether the current user has promised not to write to the region."""
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
        self.memory = mmap.mmap(-1, -(-starts[-1] // PAGE) * PAGE, flags=flags)
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
        for place, start, end in zip(places, starts, starts[1:], strict=False):
            # Round inward to the piece's whole pages.
            first, last = -(-start // PAGE) * PAGE, end // PAGE * PAGE
            if first < last:
                self._map(place.fd, place.offset + first - start, first, last)
                self.mapped.append((first, last))

    def _map(self, fd: int, offset: int, first: int, last: int) -> None:
        address = _mmap()(
            self.address + first,
            last - first,
            mmap.PROT_READ | mmap.PROT_WRITE,
            mmap.MAP_PRIVATE | _MAP_FIXED,
            fd,
            offset,
        )
        if address != self.address + first:
            raise OSError(ctypes.get_errno(), f"cannot map {last - first} bytes of shared memory")

    def lend(self, pieces: Sequence[Tensor], returned: deque[_Region]) -> Any:
        """Copy the pieces' partial pages into the region, and return it as a ctypes array.

        Once the array is garbage collected, the region is appended to `returned`.
        """
        for piece, start, end in zip(pieces, self.starts, self.starts[1:], strict=False):
            first, last = -(-start // PAGE) * PAGE, end // PAGE * PAGE  # Its whole pages.
            if first >= last:  # The piece covers no whole page, so copy all of it.
                first = last = end
            for begin, stop in ((start, first), (last, end)):  # The bytes before and after them.
                if begin < stop:
                    source = piece.data_ptr() + begin - start
                    ctypes.memmove(self.address + begin, source, stop - begin)
        array = (ctypes.c_ubyte * self.starts[-1]).from_buffer(self.memory)
        on_collected(array, _queue_for_reuse, self, returned, pieces)
        return array

    def clean(self, pagemap: Pagemap) -> None:
        """Discard writes to the mapped pages.

        Raises:
            OSError: if the pages cannot be discarded.
        """
        if self.read_only:
            return
        for first, last in self.mapped:
            if pagemap.has_private(self.address + first, last - first):
                self.memory.madvise(mmap.MADV_DONTNEED, first, last - first)


def _queue_for_reuse(region: _Region, returned: deque[_Region], pieces: Sequence[Tensor]) -> None:
    """Queue a region for reuse. The `pieces` argument keeps the pieces alive until this call."""
    returned.append(region)
