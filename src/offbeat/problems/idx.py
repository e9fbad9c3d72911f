"""The IDX format of MNIST and its relatives.

A file starts with two zero bytes, a byte for the type and a byte for the number of dimensions. The
size of each dimension follows as a big-endian 32-bit integer, and then the values (LeCun, Cortes,
Burges: "The MNIST database of handwritten digits", file formats).
"""

import gzip
import math
import struct
import zlib
from pathlib import Path

import torch
from torch import Tensor

from offbeat.problems.problem import DataError

_UNSIGNED_BYTE = 0x08


def read_idx(path: Path) -> Tensor:
    """Read a uint8 tensor from an IDX file, decompressing it if its name ends in .gz.

    Raises:
        DataError: if the file is damaged, or is not an IDX file of unsigned bytes.
    """
    content = path.read_bytes()
    if path.suffix == ".gz":
        try:
            content = gzip.decompress(content)
        except (OSError, EOFError, zlib.error) as error:
            raise DataError(f"{path} is not a valid gzip file: {error}") from error
    return parse_idx(content, str(path))


def parse_idx(content: bytes, name: str) -> Tensor:
    """Parse the contents of an IDX file into a uint8 tensor. `name` is used in error messages.

    Raises:
        DataError: for the same reasons as `read_idx`.
    """
    if len(content) < 4 or content[:2] != b"\0\0":
        raise DataError(f"{name} is not an IDX file: it starts with {content[:4].hex(' ')!r}")
    kind, dimensions = content[2], content[3]
    if kind != _UNSIGNED_BYTE or dimensions == 0:
        raise DataError(
            f"{name} is not an IDX file of unsigned bytes: type 0x{kind:02x}, "
            f"{dimensions} dimensions"
        )
    start = 4 + 4 * dimensions
    if len(content) < start:
        raise DataError(f"{name} is truncated: {len(content)} bytes, the IDX header needs {start}")
    shape: tuple[int, ...] = struct.unpack(f">{dimensions}I", content[4:start])
    size = start + math.prod(shape)
    if len(content) != size:
        what = "truncated" if len(content) < size else "too long"
        raise DataError(f"{name} is {what}: {len(content)} bytes, {size} expected for {shape}")
    # torch.frombuffer needs a writable buffer.
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)[start:].reshape(shape)
