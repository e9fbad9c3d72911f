"""A pool of shared-memory buffers for large payloads between processes on one machine.

A buffer is an anonymous in-memory file (memfd) that its owner writes. A local receiver gets the
descriptor once over the Unix connection and maps it (`mappings.py`). After that, a payload in the
buffer is sent as a short reference, called a loan, and is read in place. Buffers have no names, so
nothing is left behind when a process dies.

A buffer is reused once its local tensors are garbage collected and all receivers have released
their loans. A buffer lent to a lost peer is retired (never reused), as it may still be read.

A payload can also be transferred (`given=True`). Its single receiver may then modify it and send it
back.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import threading
import weakref
from collections import deque
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ....system import linux
from ....system.garbage import on_collected
from ....tensors.vectors import concatenate

MIN_SHARED_BYTES = 128 << 10
"""Minimum tensor size for a buffer, in bytes. Smaller tensors are faster through the socket."""
MIN_BUFFER_SIZE = 128 << 10
SEALS = linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL
"""Prevent resizing: reading past the end of a truncated file kills the reader with SIGBUS."""


class SharedBuffer:
    """A shared-memory buffer.

    Raises:
        OSError: if memory or file descriptors are exhausted.
    """

    def __init__(self, number: int, size: int, *, prefault: bool) -> None:
        self.number, self.size = number, size
        self.holders = 0
        """The number of local tensors and views that use this buffer."""
        self.loans = 0
        """The number of loans that receivers have not released yet."""
        self.transferred = False
        """Whether the payload is transferred, so that its receiver may modify it."""
        self.retired = False
        """Whether the buffer must not be reused."""
        try:
            self.fd = sealed_file("offbeat", size)
            self.close = weakref.finalize(self, os.close, self.fd)
            # A page fault costs several times as much as copying the page.
            populate = mmap.MAP_POPULATE if prefault else 0
            self.memory = mmap.mmap(self.fd, size, flags=mmap.MAP_SHARED | populate)
        except OSError as error:
            text = f"cannot allocate {size} bytes of shared memory: {error.strerror}"
            raise OSError(error.errno, text) from error
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))


class Place(NamedTuple):
    """A position in a local or a peer's buffer."""

    buffer: object
    """An object that identifies the buffer."""
    fd: int
    offset: int


class Loan(NamedTuple):
    """A range of a buffer that was sent to a peer, which may still be reading it."""

    token: int
    """The loan's unique number, which the peer sends back to release it."""
    buffer: SharedBuffer
    host: int
    offset: int
    length: int
    transferred: bool
    """Whether the peer may modify the range and send it back."""


class ReturnedRange(NamedTuple):
    """A range of a peer's buffer that is being sent back to that peer."""

    buffer: int
    """The buffer's number in the peer's pool."""
    token: int
    offset: int
    length: int


class _SentTensor(NamedTuple):
    """A tensor sent without a copy, tracked to detect later writes."""

    tensor: weakref.ref[Tensor]
    version: int
    host: int


class Pool:
    """The buffers of one process. Thread-safe."""

    min_bytes: int = MIN_SHARED_BYTES

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._free: dict[int, list[SharedBuffer]] = {}  # By size.
        self._by_address: dict[int, SharedBuffer] = {}
        self._loans: dict[int, Loan] = {}
        self.zero_copy_sends: dict[int, _SentTensor] = {}
        """The tensors that `changed_after_send` checks, by token."""
        self._returned: dict[int, Place] = {}
        """The positions of payloads that peers sent back, by address."""
        # Finalizers can run in a thread that holds the lock, so they only append to these queues.
        self._dropped: deque[SharedBuffer] = deque()
        """One entry for each collected tensor or view whose buffer still counts it as a holder."""
        self._written_tokens: deque[int] = deque()
        """The tokens of tensors that the socket has finished writing."""
        self._retired_numbers: deque[int] = deque()
        self._last_number = self._last_token = 0
        """The most recently assigned buffer number and loan token."""
        self._closed = False

    def tensor(self, count: int, dtype: torch.dtype, *, given: bool = False) -> Tensor:
        """Allocate an uninitialized tensor of shape `(count,)` that is sent without a copy.

        Do not modify it after sending. If it is `given`, its single receiver owns it, so do not
        read it either. The buffer is reused once the tensor and its views are garbage collected
        here and in all receivers. Returns an ordinary tensor if no buffer can be allocated.
        """
        if count == 0:
            return torch.empty(0, dtype=dtype)
        try:
            memory, buffer = self._allocate(count * dtype.itemsize)
        except OSError:
            return torch.empty(count, dtype=dtype)
        buffer.transferred = given
        return torch.frombuffer(memory, dtype=dtype, count=count)

    def place(self, tensor: Tensor) -> Place | None:
        """Return a tensor's position, or None if it is not in this pool."""
        buffer = self._buffer_of(tensor)
        if buffer is None:
            return self._returned.get(tensor.data_ptr())
        return Place(buffer, buffer.fd, tensor.data_ptr() - buffer.address)

    def buffer(self, size: int) -> memoryview:
        """Return `size` writable bytes of a buffer, which is recycled once they are unreferenced.

        Its pages are not prefaulted, so a size announced by a peer uses no memory until data
        arrives.
        """
        try:
            memory, _ = self._allocate(size, prefault=False)
        except OSError:
            return memoryview(bytearray(size))
        return memoryview(memory).cast("B")

    def lend(self, tensor: Tensor, host: int) -> Loan:
        """Lend a contiguous tensor to a peer, copying it into a buffer unless it is already in one.

        Raises:
            OSError: if memory or file descriptors are exhausted.
        """
        memory = None  # Holds the buffer of a copy until the loan is counted.
        buffer = self._buffer_of(tensor)
        address = tensor.data_ptr()
        if buffer is None:
            memory, buffer = self._allocate(tensor.nbytes)
            address = buffer.address
            _copy(tensor, memory)
        with self._lock:
            self._last_token = token = self._last_token + 1
            offset = address - buffer.address
            loan = Loan(token, buffer, host, offset, tensor.nbytes, buffer.transferred)
            self._loans[token] = loan
            buffer.loans += 1
            if memory is None:  # The tensor was not copied, so later writes would reach the peer.
                self._track_version(token, tensor, host)
        return loan

    def readable(self, tensor: Tensor, host: int) -> memoryview:
        """Return a contiguous tensor's bytes for a socket write, copied unless it is pooled."""
        if self._buffer_of(tensor) is None:
            view = self.buffer(tensor.nbytes)
            _copy(tensor, view)
            return view
        content = tensor.detach().view(-1).view(torch.uint8).numpy()
        with self._lock:
            self._last_token = token = self._last_token + 1
            self._track_version(token, tensor, host)
        on_collected(content, self._written_tokens.append, token)
        return content.data

    def release(self, token: int, host: int) -> bool:
        """End a peer's loan. Return False if the peer has no loan with this token."""
        with self._lock:
            loan = self._loans.get(token)
            if loan is None or loan.host != host:
                return False
            self._end_loan(loan)
            return True

    def returned(self, token: int, host: int, offset: int, length: int) -> memoryview | None:
        """Return a view of a transferred payload that the peer has sent back.

        Return None if the range was not transferred to that peer or has been released.
        """
        with self._lock:
            loan = self._loans.get(token)
            if loan is None or loan.host != host or not loan.transferred or length < 1:
                return None
            buffer, end = loan.buffer, loan.offset + loan.length
            if offset < loan.offset or offset + length > end:
                return None
            # The payload is now shared and must not be transferred again.
            buffer.transferred = False
            memory = self._hold(buffer, length, offset)
            address = buffer.address + offset
            self._returned[address] = Place(buffer, buffer.fd, offset)
        on_collected(memory, self._returned.pop, address, None)
        return memoryview(memory).cast("B")

    def retire_loans(self, host: int) -> None:
        """End a lost peer's loans and retire their buffers, which the peer may still be reading."""
        with self._lock:
            for loan in [loan for loan in self._loans.values() if loan.host == host]:
                loan.buffer.retired = True
                self._end_loan(loan)

    def retired(self) -> set[int]:
        """Return the numbers of the retired buffers that have become unused since the last call."""
        with self._lock:
            numbers = set(self._retired_numbers)
            self._retired_numbers.clear()
        return numbers

    def changed_after_send(self) -> str | None:
        """Return an error message if a tensor was modified after it was sent, else None.

        Checks only tensors that were sent without a copy and have not been released.
        """
        with self._lock:
            while self._written_tokens:
                self.zero_copy_sends.pop(self._written_tokens.popleft(), None)
            for original in self.zero_copy_sends.values():
                tensor = original.tensor()
                if tensor is not None and tensor._version != original.version:
                    return (
                        f"a tensor of shape {tuple(tensor.shape)} was changed after it was sent to "
                        f"process {original.host}, which may still read it; send a clone instead"
                    )
        return None

    def close(self) -> None:
        """Release all buffers. Existing tensors remain valid until they are garbage collected."""
        with self._lock:
            self._closed = True
            for buffer in self._by_address.values():
                buffer.close()
            for table in (self._by_address, self._free, self._loans, self.zero_copy_sends):
                table.clear()
            self._returned.clear()
            self._dropped.clear()

    def _allocate(self, size: int, *, prefault: bool = True) -> tuple[Any, SharedBuffer]:
        """Allocate `size` bytes. Return a ctypes array and the buffer that it keeps in use."""
        rounded = buffer_size(size)
        with self._lock:
            while self._dropped:
                dropped = self._dropped.popleft()
                dropped.holders -= 1
                self._recycle(dropped)
            free = self._free.get(rounded)
            buffer = free.pop() if free else None
            if buffer is None:
                self._last_number += 1
            number = self._last_number
        if buffer is None:
            buffer = SharedBuffer(number, rounded, prefault=prefault)
            with self._lock:
                if not self._closed:
                    self._by_address[buffer.address] = buffer
        buffer.transferred = False
        return self._hold(buffer, size), buffer

    def _hold(self, buffer: SharedBuffer, size: int, offset: int = 0) -> Any:
        """Return a ctypes array over part of a buffer, which stays in use while the array lives."""
        buffer.holders += 1
        memory = (ctypes.c_ubyte * size).from_buffer(buffer.memory, offset)
        on_collected(memory, self._on_holder_collected, buffer)
        return memory

    def _on_holder_collected(self, buffer: SharedBuffer) -> None:
        if not self._closed:
            self._dropped.append(buffer)

    def _buffer_of(self, tensor: Tensor) -> SharedBuffer | None:
        # Most tensors start at their buffer's address, and looking up the storage is slower.
        buffer = self._by_address.get(tensor.data_ptr())
        return buffer or self._by_address.get(tensor.untyped_storage().data_ptr())

    def _track_version(self, token: int, tensor: Tensor, host: int) -> None:
        if tensor.is_inference():  # Inference tensors have no version counter.
            return
        # Track the base: it shares the version counter and often outlives the view.
        base = tensor if tensor._base is None else tensor._base
        self.zero_copy_sends[token] = _SentTensor(weakref.ref(base), tensor._version, host)

    def _end_loan(self, loan: Loan) -> None:
        del self._loans[loan.token]
        self.zero_copy_sends.pop(loan.token, None)
        loan.buffer.loans -= 1
        self._recycle(loan.buffer)

    def _recycle(self, buffer: SharedBuffer) -> None:
        """Make a buffer available again once it is unused, or discard it if it is retired."""
        if buffer.holders or buffer.loans:
            return
        if buffer.retired:
            self._by_address.pop(buffer.address, None)
            self._retired_numbers.append(buffer.number)
        else:
            self._free.setdefault(buffer.size, []).append(buffer)


def _copy(tensor: Tensor, memory: Any) -> None:
    concatenate(
        [tensor.detach().view(-1)], tensor.numel(), torch.frombuffer(memory, dtype=tensor.dtype)
    )


def sealed_file(name: str, size: int) -> int:
    """Create an anonymous in-memory file of fixed size and return its descriptor.

    Raises:
        OSError: if memory or file descriptors are exhausted.
    """
    fd = linux.memfd_create(name)
    try:
        os.ftruncate(fd, size)
        linux.fcntl(fd, linux.F_ADD_SEALS, SEALS)
    except OSError:
        os.close(fd)
        raise
    return fd


def is_sealed(fd: int, size: int) -> bool:
    """Return whether `fd` is a sealed file of `size` bytes."""
    try:
        sealed = linux.fcntl(fd, linux.F_GET_SEALS) & SEALS == SEALS
    except OSError:
        return False
    return sealed and os.fstat(fd).st_size == size


@lru_cache(maxsize=256)
def buffer_size(size: int) -> int:
    """Round `size` up to one of four sizes per doubling, to allow reuse with little waste."""
    if size <= MIN_BUFFER_SIZE:
        return MIN_BUFFER_SIZE
    # For example, sizes between 1 and 2 MiB become 1.25, 1.5, 1.75 or 2 MiB.
    step = 1 << ((size - 1).bit_length() - 3)
    return -(-size // step) * step
