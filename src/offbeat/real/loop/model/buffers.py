"""Keep the module's buffers equal on all ranks.

`BufferBroadcast` replaces DDP's broadcast in each step. `broadcast_buffers` gives the consensus
model one rank's buffers, and `restoring_buffers` undoes that afterwards. `SharedStatistics` shares
the result of `reestimate_statistics`.
"""

from __future__ import annotations

import contextlib
import functools
import time
import zlib
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.distributed import DistError

from ....core.messages import message
from ....encoding import decode, encode
from ....encoding.slices import byte_view
from ....util.notices import say
from ....util.torch_private import disable_dynamo
from ...rendezvous.rendezvous import Rendezvous
from ..protocol.channel import POLL_INTERVAL, Channel
from ..protocol.torch_collectives import TorchCollectives
from ..protocol.transfer import overwrite, receive_values, send_values
from .dtensors import local

GRACE_SECONDS = 5.0
"""Seconds that `reestimate_statistics` waits for other ranks to call it too."""


@message
class Buffers:
    layout: Tensor  # (n, 2) int64: each buffer's `buffer_signature` and bytes; n is 0 without data
    data: Tensor  # uint8; empty if a backend carries it


def buffer_signature(buffer: Tensor) -> int:
    """Hash a buffer's shape and dtype. A buffer takes another rank's value only if these are equal.

    Other buffers, such as caches that grow with the input, keep their own values.
    """
    return _hash(buffer.shape, buffer.dtype)


@functools.lru_cache(1024)
def _hash(shape: torch.Size, dtype: torch.dtype) -> int:
    return zlib.crc32(f"{shape} {dtype}".encode())


def load_matching(targets: Mapping[str, Tensor], values: Iterable[tuple[str, Tensor]]) -> None:
    """Overwrite each target with another rank's value of the same name and `buffer_signature`."""
    for name, value in values:
        if name in targets and buffer_signature(targets[name]) == buffer_signature(value):
            overwrite(targets[name].detach(), value)


class SharedBuffers:
    """Finds the buffers that DDP would broadcast, and stores rank 0's values until `adopt`."""

    def __init__(self, find: Callable[[], list[Tensor]] = list) -> None:
        self._find = find
        self.pending: tuple[Sequence[Tensor], Tensor, list[tuple[Tensor, Tensor]]] | None = None
        """The buffers, their bytes at the time of `defer`, and (buffer, rank 0's value) pairs."""

    def __call__(self) -> list[Tensor]:
        return self._find()

    def defer(self, buffers: Sequence[Tensor], values: list[tuple[Tensor, Tensor]]) -> None:
        self.pending = buffers, _concatenate_bytes(buffers), values

    @disable_dynamo
    def adopt(self) -> None:
        """Take rank 0's values, unless the script has since changed the buffers itself."""
        assert self.pending is not None
        buffers, bytes_when_deferred, values = self.pending
        if _concatenate_bytes(buffers).equal(bytes_when_deferred):
            self.pending = None
            for buffer, value in values:
                overwrite(buffer, value)


def _concatenate_bytes(buffers: Sequence[Tensor]) -> Tensor:
    return torch.cat([byte_view(buffer) for buffer in buffers])


class BufferBroadcast:
    """Sends rank 0's buffers to all ranks while they average gradients, in place of a DDP wrapper.

    The constructor sends, and `finish` receives. DDP instead broadcasts at the start of the next
    forward pass, but ranks that evaluate or have run out of data would miss that. The values still
    take effect only in that pass, as under DDP.
    """

    def __init__(
        self,
        channel: Channel,
        backends: TorchCollectives | None,
        shared: SharedBuffers,
        *,
        has_data: bool,
    ) -> None:
        self._shared, buffers = shared, shared()
        self._channel, self._backends = channel, backends
        # Sort the widest dtypes first, so that each buffer is aligned within the message.
        self._buffers = sorted(map(local, buffers), key=lambda buffer: -buffer.itemsize)
        self._sent: Buffers | None = None
        if buffers and channel.rank == 0:
            rows = [(buffer_signature(b), b.nbytes) for b in self._buffers if has_data]
            layout = torch.tensor(rows, dtype=torch.int64).view(-1, 2)
            nothing = torch.empty(0, dtype=torch.uint8)
            self._sent = Buffers(layout, _concatenate_bytes(self._buffers) if has_data else nothing)
            channel.send_to_others(self._sent if backends is None else Buffers(layout, nothing))

    def finish(self) -> None:
        """Receive rank 0's values, and keep them for the next forward pass."""
        if not self._buffers:
            return
        sent = self._sent or self._channel.receive(Buffers, 0, "rank 0's buffers", needs_loop=False)
        (signatures, sizes), data = sent.layout.T.tolist(), sent.data
        device = self._buffers[0].device
        if self._backends is not None and sum(sizes):
            if self._sent is None:
                data = torch.empty(sum(sizes), dtype=torch.uint8, device=device)
            self._backends.broadcast(data)
        # Only rank 0 has `_sent`. The counts differ if it had no data, or has other buffers.
        if self._sent is None and len(sizes) == len(self._buffers):
            parts = zip(self._buffers, signatures, data.to(device).split(sizes), strict=True)
            values = [
                (buffer, part.view(buffer.dtype).view(buffer.shape))
                for buffer, theirs, part in parts
                if len(part) and buffer_signature(buffer) == theirs
            ]
            self._shared.defer(self._buffers, values)


def broadcast_buffers(channel: Channel, module: nn.Module, source: int) -> None:
    """Broadcast the buffers of rank `source`, except those whose `buffer_signature` differs."""
    buffers = {name: local(buffer) for name, buffer in module.named_buffers()}
    what = f"rank {source}'s buffers"
    if channel.rank == source:
        send_values(channel, buffers.items(), what)
        return
    with channel.tolerating_failure():
        load_matching(buffers, receive_values(channel, source, what))


@contextlib.contextmanager
def restoring_buffers(module: nn.Module) -> Generator[None]:
    saved = {name: local(buffer).clone() for name, buffer in module.named_buffers()}
    try:
        yield
    finally:
        for name, buffer in module.named_buffers():
            if name in saved and saved[name].shape == local(buffer).shape:
                overwrite(local(buffer), saved[name])


class SharedStatistics:
    """Gives rank 0's re-estimated batch norm statistics to the other ranks that re-estimate.

    This uses the job's store, which outlives the block. It is not a collective, because scripts
    often evaluate on rank 0 alone.

    Args:
        name: Identifies the consensus model that the statistics belong to.
    """

    def __init__(self, job: Rendezvous, name: str) -> None:
        self._job, self._name, self._calls = job, name, 0

    @contextlib.contextmanager
    def __call__(self, statistics: Sequence[Tensor]) -> Generator[None]:
        """Wrap one re-estimation, after which all ranks take rank 0's `statistics`."""
        job, key = self._job, f"statistics/{self._name}/{self._calls}"
        self._calls += 1
        with contextlib.suppress(DistError):  # The store ends with rank 0's process.
            job.store.set(f"{key}/began/{job.rank}", "")
        yield
        is_shared = False
        with contextlib.suppress(DistError):
            is_shared = (self._publish if job.rank == 0 else self._fetch)(key, statistics)
        if not is_shared:
            say(
                f"rank {job.rank}: not all ranks called reestimate_statistics(), so their batch "
                "norm statistics may differ; pass sync=False if that is intended"
            )

    def _publish(self, key: str, statistics: Sequence[Tensor]) -> bool:
        store, others = self._job.store, range(1, self._job.size)
        store.set(key, encode([tensor.cpu() for tensor in statistics]))  # pyright: ignore[reportArgumentType]
        if not self._have_begun(key, others):
            return False
        store.wait([f"{key}/read/{rank}" for rank in others])
        store.delete_key(key)
        return True

    def _fetch(self, key: str, statistics: Sequence[Tensor]) -> bool:
        store, has_rank_0_begun = self._job.store, self._have_begun(key, [0])
        if has_rank_0_begun:
            for tensor, value in zip(statistics, decode(store.get(key)), strict=True):
                tensor.copy_(value)
        store.set(f"{key}/read/{self._job.rank}", "")
        return has_rank_0_begun

    def _have_begun(self, key: str, ranks: Sequence[int]) -> bool:
        """Return whether these ranks begin the same re-estimation within `GRACE_SECONDS`."""
        deadline = time.monotonic() + GRACE_SECONDS
        while not self._job.store.check([f"{key}/began/{rank}" for rank in ranks]):
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_INTERVAL)
        return True
