"""Map the shared-memory buffers of other processes for zero-copy reads.

A borrowed buffer is mapped copy-on-write, so the receiver can modify a payload and pays only for
the pages that it writes. A transferred payload is mapped shared, and its receiver writes directly
to the sender's pages.

This is the receiving side of `buffers.py`, which explains loans. Mappings are reused for later
loans. Before that, `reset_released` discards any modified pages, which would hide the new data.
"""

from __future__ import annotations

import array
import ctypes
import mmap
import os
import socket
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from torch import Tensor

from ....system import linux
from ....system.garbage import on_collected
from ..wire.framing import FrameError
from .buffers import Place, ReturnedRange, is_sealed
from .pages import Pagemap

MAX_PEER_BUFFERS = 64
"""Maximum number of buffers mapped per peer."""
MAX_MAPPED_BYTES = 1 << 38
"""Maximum address space mapped per peer. The memory itself belongs to the sender."""
MAX_DEFERRED_RESETS = 4
"""Number of released loans whose cleanup can wait for idle time. Until then, the copies of their
modified pages use memory."""
DESCRIPTORS_PER_READ = 4
_DESCRIPTOR_BYTES = array.array("i").itemsize
_ANCILLARY_BYTES = linux.ancillary_bytes(DESCRIPTORS_PER_READ * _DESCRIPTOR_BYTES)
_TRUNCATED = int(socket.MSG_CTRUNC)  # `&` on the enum member takes microseconds.
_DROPPED_FD = -1
"""Placeholder for a descriptor that this process could not receive."""


class NoDescriptorLeft(FrameError):
    """Raised when a descriptor cannot be received because too many files are open."""


class DescriptorReceiver:
    """Receives bytes and the file descriptors attached to them."""

    def __init__(self) -> None:
        self._arrived: deque[int] = deque()

    def __call__(self, sock: socket.socket, buffer: memoryview) -> int:
        """Like `recv_into`, but also queue any received descriptors.

        Raises:
            FrameError: if too many descriptors arrive.
        """
        count, ancillary, flags, _ = sock.recvmsg_into([buffer], _ANCILLARY_BYTES)
        for level, kind, content in ancillary:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                whole_bytes = len(content) - len(content) % _DESCRIPTOR_BYTES
                self._arrived.extend(array.array("i", content[:whole_bytes]))
        if flags & _TRUNCATED:
            self._arrived.append(_DROPPED_FD)
        if len(self._arrived) > DESCRIPTORS_PER_READ:
            raise FrameError("received too many file descriptors")
        return count

    def take(self) -> int:
        """Return the next descriptor. The caller must close it.

        Raises:
            FrameError: if none has arrived.
            NoDescriptorLeft: if it was dropped because too many files are open.
        """
        if not self._arrived:
            raise FrameError("received a shared buffer without its file descriptor")
        if (fd := self._arrived.popleft()) == _DROPPED_FD:
            raise NoDescriptorLeft("too many open files; raise `ulimit -Hn`")
        return fd

    def close(self) -> None:
        while self._arrived:
            if (fd := self._arrived.popleft()) != _DROPPED_FD:
                os.close(fd)


@dataclass(eq=False)
class _PeerBuffer:
    """A peer's buffer. Each active loan has its own mapping of it."""

    fd: int
    """Stays open while this object is referenced."""
    size: int
    idle: list[mmap.mmap] = field(default_factory=list[mmap.mmap])
    """Unused copy-on-write mappings."""
    idle_shared: list[mmap.mmap] = field(default_factory=list[mmap.mmap])
    """Unused shared mappings, for transferred payloads."""
    is_retired: bool = False
    """Whether the peer has stopped using the buffer."""

    def __post_init__(self) -> None:
        weakref.finalize(self, os.close, self.fd).atexit = False


class _Payload(NamedTuple):
    """A borrowed or transferred payload that is in use in this process."""

    buffer: _PeerBuffer
    memory: mmap.mmap
    """The buffer, mapped for this payload alone."""
    start: int
    """The mapping's address."""
    number: int  # The buffer's number in the peer's pool.
    token: int
    offset: int
    length: int
    transferred: bool


class Mappings:
    """The buffers that one peer has shared with this process.

    Args:
        on_release: called with a loan's token and length once it is unreferenced. It can run in any
            thread, even during garbage collection, so it must not block.
    """

    def __init__(self, on_release: Callable[[int, int], None]) -> None:
        self._buffers: dict[int, _PeerBuffer] = {}
        self._on_release = on_release
        self._released: deque[_Payload] = deque()
        """The payloads that are no longer referenced, and wait for `reset_released`."""
        self._bytes = 0
        """The total size of all mappings, which `MAX_MAPPED_BYTES` bounds."""
        self._closed = False
        self._pagemap = Pagemap()
        self._in_use: dict[int, _Payload] = {}
        """The payloads in use, by address."""

    def add(self, number: int, size: int, fd: int) -> None:
        """Register a buffer. Takes ownership of `fd`, and closes it if the buffer is rejected.

        Raises:
            FrameError: if the buffer is a duplicate, is not a sealed file of `size` bytes, or
                exceeds `MAX_PEER_BUFFERS`.
        """
        try:
            if number in self._buffers:
                raise FrameError(f"shared buffer {number} was announced twice")
            if len(self._buffers) >= MAX_PEER_BUFFERS:
                raise FrameError(
                    f"shared buffer {number} exceeds the limit of {MAX_PEER_BUFFERS} buffers"
                )
            if size <= 0 or not is_sealed(fd, size):
                raise FrameError(f"shared buffer {number} is not sealed memory of {size} bytes")
        except FrameError:
            os.close(fd)
            raise
        self._buffers[number] = _PeerBuffer(fd, size)

    def retire(self, number: int) -> None:
        """Remove a buffer that the peer will not use again.

        Raises:
            FrameError: if the buffer is unknown.
        """
        buffer = self._buffers.pop(number, None)
        if buffer is None:
            raise FrameError(f"cannot retire unknown shared buffer {number}")
        buffer.is_retired = True
        self._bytes -= buffer.size * (len(buffer.idle) + len(buffer.idle_shared))
        buffer.idle.clear()
        buffer.idle_shared.clear()

    def view(
        self, number: int, token: int, offset: int, length: int, *, transferred: bool = False
    ) -> memoryview:
        """Return a view of a loan, which is released once the view is unreferenced.

        Writes go to a private copy, or to the buffer itself if the payload is transferred.

        Raises:
            FrameError: if the buffer is unknown or the range is out of bounds.
        """
        buffer = self._buffers.get(number)
        if buffer is None or length < 1 or offset + length > buffer.size:
            raise FrameError(f"shared buffer {number} does not contain {length} bytes at {offset}")
        idle = buffer.idle_shared if transferred else buffer.idle
        if not idle or len(self._released) > MAX_DEFERRED_RESETS:
            self.reset_released()
        memory = idle.pop() if idle else self._map(buffer, shared=transferred)
        exported = (ctypes.c_ubyte * length).from_buffer(memory, offset)
        address = ctypes.addressof(exported)
        payload = _Payload(
            buffer, memory, address - offset, number, token, offset, length, transferred
        )
        self._in_use[address] = payload
        on_collected(exported, self._release, address, payload)
        return memoryview(exported).cast("B")

    def place(self, tensor: Tensor) -> Place | None:
        """Return a received tensor's position in the peer's buffer, or None for other tensors."""
        payload = self._in_use.get(tensor.data_ptr())
        return None if payload is None else Place(payload.buffer, payload.buffer.fd, payload.offset)

    def transferred(self, tensor: Tensor) -> ReturnedRange | None:
        """Return a reference for sending a tensor back, if it is a whole transferred payload."""
        payload = self._in_use.get(tensor.data_ptr())
        if payload is None or not payload.transferred or payload.length != tensor.nbytes:
            return None
        return ReturnedRange(payload.number, payload.token, payload.offset, payload.length)

    def close(self) -> None:
        """Release all buffers. Payloads that are still referenced remain valid."""
        self._closed = True
        self._in_use.clear()
        self._buffers.clear()
        self._released.clear()
        self._pagemap.close()

    def _map(self, buffer: _PeerBuffer, *, shared: bool) -> mmap.mmap:
        if self._bytes + buffer.size > MAX_MAPPED_BYTES:
            raise FrameError(f"cannot map more than {MAX_MAPPED_BYTES} bytes")
        try:
            # Prefault a shared mapping, or each page would fault on its first write.
            flags = mmap.MAP_SHARED | mmap.MAP_POPULATE if shared else mmap.MAP_PRIVATE
            memory = mmap.mmap(buffer.fd, buffer.size, flags=flags)
        except OSError as error:
            raise FrameError(f"cannot map {buffer.size} bytes: {error.strerror}") from error
        self._bytes += buffer.size
        return memory

    def _release(self, address: int, payload: _Payload) -> None:
        self._in_use.pop(address, None)
        if not self._closed:
            self._released.append(payload)
        self._on_release(payload.token, payload.length)

    def reset_released(self) -> None:
        """Discard the modified pages of released loans, and make their mappings reusable."""
        while self._released:
            payload = self._released.popleft()
            if self._closed:
                continue
            buffer, memory = payload.buffer, payload.memory
            if buffer.is_retired:
                self._bytes -= buffer.size
                continue
            if payload.transferred:
                buffer.idle_shared.append(memory)
                continue
            try:
                if self._pagemap.has_private(payload.start, len(memory)):
                    memory.madvise(mmap.MADV_DONTNEED)
            except OSError:  # Locked pages cannot be reset, so drop the mapping.
                self._bytes -= len(memory)
            else:
                buffer.idle.append(memory)
