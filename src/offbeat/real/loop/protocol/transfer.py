"""Send values of any size to other ranks, with bounded memory on both sides.

Models, buffers and optimizer state travel this way over the control channel. Each value is sent as
a header followed by slices of its tensors, and an empty `Part` ends the transfer. The sender
regularly waits for a `Receipt`, so that unread slices cannot pile up at the receiver.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

from ....core.messages import message
from ....encoding import decode_apart, encode_apart
from ....encoding.slices import cut_into_slices, read_slice, write_slice
from .channel import Channel

SLICE_BYTES = 4 << 20
SLICES_PER_RECEIPT = 8
"""The slices after which the sender waits for receipts. With `COLLECTIVE_TAG`, it is one."""
COLLECTIVE_TAG = -1
"""The tag of transfers between training threads, which all ranks make in the same order."""
CHECKPOINT_TAG = -2
"""The tag of transfers for checkpoints, which a background thread may send at any time."""


@message
class Part:
    tag: int
    data: Tensor  # uint8: a value's header or a slice of its tensors; empty at the end
    needs_receipt: bool


@message
class Receipt:
    """The sender has received all parts with this tag so far."""

    tag: int


def copy_to_shared_buffer(channel: Channel, values: Tensor) -> Tensor:
    """Copy a vector to a CPU buffer that all receivers can read without a copy of their own."""
    return channel.host.buffer(values[:0].cpu(), len(values)).copy_(values)


def send_values(
    channel: Channel,
    values: Iterable[Any],
    what: str,
    *,
    to: Collection[int] | None = None,
    tag: int = COLLECTIVE_TAG,
    replace: Callable[[Any], Any] = lambda value: value,
) -> None:
    """Send values to ranks that call `receive_values`. Ranks that disconnect are skipped.

    Args:
        to: The receivers, by default all other ranks. Another thread may remove ranks from
            this collection while it holds the host's lock.
        tag: Separates transfers between the same ranks that can overlap in time.
        replace: Called with each value that cannot be encoded. Returns one to send instead.

    Raises:
        EncodingError: If a value is unsupported. Another call can then complete the transfer.
    """
    host, unconfirmed_bytes = channel.host, 0

    def receivers() -> list[int]:
        if host.host_lock.finished:
            return []
        ranks = channel.all_others if to is None else to
        return [rank for rank in ranks if rank not in host.router.departed]

    def send(part: Part) -> None:
        with host.lock:
            for rank in receivers():
                host.router.send_control(rank, part)

    def await_receipt(rank: int) -> None:
        def find() -> bool | None:
            if channel.take(Receipt, rank, lambda r: r.tag == tag) or rank not in receivers():
                return True
            if tag == COLLECTIVE_TAG:
                channel.require_in_loop(rank, what)
            return None

        channel.wait(find, f"rank {rank} to receive {what}")

    window_bytes = SLICE_BYTES * (1 if tag == COLLECTIVE_TAG else SLICES_PER_RECEIPT)
    for value in values if receivers() else ():  # Without receivers, do not even produce them.
        header, tensors = encode_apart(value, 0, replace)
        header_slice = [torch.frombuffer(bytearray(header), dtype=torch.uint8)]
        for data in map(read_slice, [header_slice, *cut_into_slices(tensors, SLICE_BYTES)]):
            unconfirmed_bytes += len(data)
            is_window_full = unconfirmed_bytes >= window_bytes
            send(Part(tag, copy_to_shared_buffer(channel, data), is_window_full))
            if is_window_full:
                unconfirmed_bytes = 0
                for rank in receivers():
                    await_receipt(rank)
    send(Part(tag, torch.empty(0, dtype=torch.uint8), False))


def receive_values(
    channel: Channel,
    source: int,
    what: str,
    *,
    tag: int = COLLECTIVE_TAG,
    device: torch.device | str = "cpu",
) -> Iterator[Any]:
    """Yield the values that `source` sends. Tensors from an accelerator arrive on `device`.

    Except with the `COLLECTIVE_TAG` tag, `source` may have exited its training loop.
    """

    def receive() -> Tensor:
        needs_loop = tag == COLLECTIVE_TAG
        part = channel.receive(Part, source, what, lambda p: p.tag == tag, needs_loop=needs_loop)
        if part.needs_receipt:
            channel.host.router.send_control(source, Receipt(tag))
        return part.data

    while header := receive().numpy().tobytes():
        value, tensors = decode_apart(header, device)
        for pieces in cut_into_slices(tensors, SLICE_BYTES):
            write_slice(pieces, receive())
        yield value


def broadcast(channel: Channel, source: int, tensors: Iterable[Tensor], what: str) -> None:
    """Overwrite tensors with those of rank `source`, which must have the same shapes."""
    pieces = [piece for tensor in tensors for piece in _split_into_pieces(tensor)]
    if channel.rank == source:
        send_values(channel, pieces, what)
        return
    for piece, value in zip(pieces, receive_values(channel, source, what), strict=True):
        overwrite(piece, value)


def _split_into_pieces(tensor: Tensor) -> Iterable[Tensor]:
    """Split a tensor, so that its receiver never holds a second copy of all of it."""
    if tensor.layout != torch.strided or tensor.nbytes <= SLICE_BYTES:
        return [tensor]
    return tensor.split(max(1, len(tensor) * SLICE_BYTES // tensor.nbytes))


def overwrite(tensor: Tensor, value: Tensor) -> None:
    """Copy a value into a tensor, which may be expanded or an inference tensor."""
    # Write only the first index of an expanded dimension, whose elements share their memory.
    index = tuple(slice(0, 1) if stride == 0 else slice(None) for stride in tensor.stride())
    with torch.inference_mode(tensor.is_inference()):
        tensor[index].copy_(value[index])
