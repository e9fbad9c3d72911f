"""Communication between the ranks of one worker, which are called siblings.

`DDPGroupTrainer` uses it to average gradients and to pass on the state of the first rank, the
*leader*. With `min_workers`, the shards of a worker use it to take decisions together.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from ....encoding import decode, encode
from ....encoding.slices import byte_view
from ....util.errors import RunError
from ...rendezvous.rendezvous import Rendezvous, machine
from ..model.buffers import buffer_signature
from ..protocol.backends import Backends
from ..protocol.torch_collectives import default_backend
from ..protocol.transfer import overwrite
from ..state_dict import as_bytes, as_tensor
from ..step.reducer import assign_buckets

BUCKET_BYTES = 16 << 20
"""The size in bytes at which a bucket of broadcast tensors is full."""


def checksums(text: str) -> list[int]:
    """Return a hash and its square, whose sums over ranks `Siblings.are_equal` compares.

    The hash has 24 bits, so that the sum of the squares fits into an int64.
    """
    code = zlib.crc32(text.encode()) >> 8
    return [code, code * code]


class Siblings(Backends):
    """Collectives among one worker's ranks, led by rank 0. The constructor is a collective too."""

    def __init__(self, job: Rendezvous, worker: int, device: torch.device, timeout: float) -> None:
        is_one_machine = len(set(job.exchange("machine", machine()).values())) == 1
        super().__init__(
            job,
            default_backend(job, device, allowed=True) or "gloo",
            device,
            ip="127.0.0.1" if is_one_machine else job.interface().strip("[]"),
            timeouts={"host": None, "device": timeout},
            label=f"rank {job.rank} of worker {worker}",
        )
        self._timeout = timeout
        self.width = 1
        """The length to which `sum_in_call` pads its numbers. Gloo needs equal sizes on all ranks,
        even if they make different calls by mistake."""
        self._backend("host", self._everyone)  # Connect the backend for CPU tensors now.

    def barrier(self, call: str, flag: bool = False, timeout: float | None = None) -> bool:
        """Wait until all ranks make the same call, and return whether any has set `flag`."""
        return self.sum_in_call(call, [flag], timeout)[0] > 0

    def sum_in_call(self, call: str, numbers: list[int], timeout: float | None = None) -> list[int]:
        """Wait until all ranks make the same call, and return the sums of their numbers.

        Raises:
            RunError: If a rank makes another call, has failed or has timed out.
        """
        codes, squares, *sums = self.total(
            [*checksums(call), *numbers, *[0] * (self.width - len(numbers))],
            f"the other ranks of its worker in {call}",
            timeout or self._timeout,
        )
        if not self.are_equal(codes, squares):
            raise RunError(
                f"{self._label} is in {call}, but another rank of that worker is not; give the "
                "ranks of a worker equally many batches, and make the same calls on all of them"
            )
        return sums[: len(numbers)]

    def are_equal(self, codes: int, squares: int) -> bool:
        """Return whether all ranks had the same text, given the sums of their `checksums`.

        The n hashes are equal exactly if their variance, squares / n - (codes / n)^2, is zero.
        Sums are all that this needs, so the check can share an all-reduce with other numbers.
        """
        return codes * codes == squares * self.size

    def share(self, value: Any) -> Any:
        """Return the leader's value, which `encode` must support, however long that takes."""
        data = as_tensor(encode(value)) if self.rank == 0 else None
        what = "its worker's first rank"
        (size,) = self.total([0 if data is None else len(data)], what, math.inf)
        buffer = torch.empty(size, dtype=torch.uint8) if data is None else data
        wait = self._start("host", self._everyone, what, lambda group: group.broadcast([buffer]))
        wait()
        return value if self.rank == 0 else decode(as_bytes(buffer), (), self._device)

    def share_tensors(self, tensors: Sequence[Tensor]) -> None:
        """Overwrite dense tensors with the leader's, which have the same shapes."""
        # Buckets fill from the list's end, so wide dtypes come first and all offsets are aligned.
        tensors = sorted(tensors, key=lambda tensor: tensor.itemsize)
        for bucket in assign_buckets([tensor.nbytes for tensor in tensors], BUCKET_BYTES):
            parts = [tensors[index].detach() for index in bucket]
            if self.rank == 0:
                self.broadcast(torch.cat([byte_view(part) for part in parts]))
                continue
            sizes = [part.nbytes for part in parts]
            self.broadcast(data := torch.empty(sum(sizes), dtype=torch.uint8, device=self._device))
            for part, values in zip(parts, data.split(sizes), strict=True):
                overwrite(part, values.view(part.dtype).view(part.shape))

    def share_buffers(self, buffers: Sequence[Tensor]) -> None:
        """Like `share_tensors`, but skip buffers whose `buffer_signature` or device differs."""
        eligible = {index: b for index, b in enumerate(buffers) if b.device == self._device}
        descriptions = [
            (i, buffer_signature(b), b.numel(), str(b.dtype)) for i, b in eligible.items()
        ]
        values: list[Tensor] = []
        for index, leader_signature, size, dtype in self.share(descriptions):
            if index in eligible and buffer_signature(eligible[index]) == leader_signature:
                values.append(eligible[index])
            else:  # Receive the leader's buffer into a temporary tensor, and drop it.
                torch_dtype = getattr(torch, dtype.removeprefix("torch."))
                values.append(torch.empty(size, dtype=torch_dtype, device=self._device))
        self.share_tensors(values)
