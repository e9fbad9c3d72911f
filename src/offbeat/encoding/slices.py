"""Send the large tensors of a value in slices, so that neither side holds a second copy.

This serves state transfers, such as to a worker that joins a job. The sender cuts the tensors from
`encode_apart` and sends each `read_slice`. The receiver cuts the empty tensors from `decode_apart`
in the same way, and fills them with `write_slice`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

Slice = Sequence[Tensor]
"""Consecutive bytes, as uint8 views of one or more tensors."""


def byte_view(tensor: Tensor) -> Tensor:
    """Return a tensor's bytes as a vector, which shares the memory of a contiguous tensor."""
    # `view(-1)` would keep the arbitrary stride of a single element.
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def cut_into_slices(tensors: Iterable[Tensor], size: int) -> list[Slice]:
    """Cut contiguous tensors into slices of `size` bytes. Only the last may be shorter."""
    result: list[list[Tensor]] = []
    room = 0
    for tensor in tensors:
        rest = byte_view(tensor)
        while len(rest):
            if not room:
                result.append([])
                room = size
            piece, rest = rest[:room], rest[room:]
            result[-1].append(piece)
            room -= len(piece)
    return [*result]


def read_slice(pieces: Slice) -> Tensor:
    """Return the bytes of a slice on the CPU. They may share its memory."""
    return pieces[0].cpu() if len(pieces) == 1 else torch.cat([piece.cpu() for piece in pieces])


def write_slice(pieces: Slice, data: Tensor) -> None:
    """Copy received bytes into the tensors that a slice views."""
    for piece, values in zip(pieces, data.split([len(piece) for piece in pieces]), strict=True):
        piece.copy_(values)
