"""Write and read the safetensors format with one copy of each tensor.

The library's functions for bytes copy each tensor twice, and those for files would send a message
through the disk. Stored files, which need the library's stricter checks, do not use this module.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from ..system.allocator import HUGE_FROM_BYTES, advise_huge_pages, temporary_buffer
from .form import NATIVE_DTYPES
from .slices import byte_view

_DTYPE_BY_NAME = {name: dtype for dtype, name in NATIVE_DTYPES.items()}


def pack(tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> memoryview:
    """Like `safetensors.torch.save`, on a little-endian machine."""
    header: dict[str, Any] = {"__metadata__": metadata}
    # The widest dtypes come first, so that every tensor is aligned.
    names = sorted(tensors, key=lambda name: -tensors[name].itemsize)
    end = 0
    for name in names:
        tensor = tensors[name]
        offsets = [end, end + tensor.nbytes]
        dtype = NATIVE_DTYPES[tensor.dtype]
        header[name] = {"dtype": dtype, "shape": tensor.shape, "data_offsets": offsets}
        end += tensor.nbytes
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    data = temporary_buffer(8 + len(text) + end)
    struct.pack_into(f"<Q{len(text)}s", data, 0, len(text), text)
    content = torch.frombuffer(data, dtype=torch.uint8)[8 + len(text) :]
    for name in names:
        start, stop = header[name]["data_offsets"]
        content[start:stop] = byte_view(tensors[name])
    return data


def unpack(data: memoryview) -> dict[str, Tensor]:
    """Like `safetensors.torch.load`, for writable data on a little-endian machine."""
    (length,) = struct.unpack_from("<Q", data)
    header = json.loads(bytes(data[8 : 8 + length]))
    content = torch.frombuffer(data, dtype=torch.uint8)[8 + length :]
    del header["__metadata__"]
    tensors: dict[str, Tensor] = {}
    for name, entry in header.items():
        tensor = torch.empty(entry["shape"], dtype=_DTYPE_BY_NAME[entry["dtype"]], device="cpu")
        if tensor.nbytes >= HUGE_FROM_BYTES:
            advise_huge_pages(tensor.data_ptr(), tensor.nbytes)
        start, stop = entry["data_offsets"]
        byte_view(tensor).copy_(content[start:stop].view(tensor.nbytes))  # `view` checks the size.
        tensors[name] = tensor
    return tensors
