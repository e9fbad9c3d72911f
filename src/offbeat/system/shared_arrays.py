"""Pass arrays and tensors to the processes of a pool through mapped files.

A pool's own pickler copies a NumPy array for every call, and needs a file descriptor for every
tensor. Here, data is written once to one file, which workers map copy-on-write.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

MAX_SHARED_TENSORS = 32
"""Up to this many tensors are left to PyTorch, which shares them without keeping a second copy."""
_ALIGNMENT = 64


class Reduced:
    """Unpickles as `function(*arguments)`."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._reduced = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


class SharedArrays:
    """The data of a pool's calls, in the file at `path`. The caller deletes the file."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._mapping = Reduced(np.memmap, path, np.uint8, "c")
        self._places: dict[int, tuple[Reduced, int]] = {}
        """The mapped file and the offset of each block of memory, by its owner's id."""
        self._references: dict[int, Reduced] = {}
        self._held: list[object] = []
        """The objects whose ids are in use."""

    def add(self, values: Sequence[Any]) -> None:
        """Share those of a call's arrays and tensors that are not shared yet."""
        has_many = (
            len({id(value) for value in values if torch.is_tensor(value)}) > MAX_SHARED_TENSORS
        )
        used_bytes = Counter[int]()
        for array in {id(v): v for v in values if isinstance(v, np.ndarray)}.values():
            used_bytes[id(_owner(array))] += array.nbytes
        with suppress(OSError):  # If the disk is full, the pool sends the rest itself.
            for value in values:
                if id(value) in self._references:
                    continue
                if isinstance(value, np.ndarray):
                    self._add_array(value, used_bytes[id(_owner(value))])
                elif has_many:
                    self._add_tensor(value)

    def reference(self, value: object) -> object:
        """Return an object that unpickles as `value`."""
        return self._references.get(id(value), value)

    def _add_array(self, array: NDArray[Any], used_bytes: int) -> None:
        """Share an array. `used_bytes` is the size of all of the call's views of its owner."""
        view, owner = array, _owner(array)
        if 2 * used_bytes < owner.nbytes and _place_on_disk(owner) is None:
            view = owner = array.copy("K")  # Write a small slice without the rest of its owner.
        if owner.dtype.hasobject or not (array.nbytes and owner.flags.forc):
            return
        mapping, start = self._place(owner, owner.ravel("K").view(np.uint8))
        start += view.ctypes.data - owner.ctypes.data
        layout = array.shape, array.dtype, mapping, start, view.strides
        self._references[id(array)] = Reduced(np.ndarray, *layout)
        self._held.append(array)

    def _add_tensor(self, tensor: torch.Tensor) -> None:
        is_dense = tensor.layout == torch.strided and not (tensor.is_quantized or tensor.is_nested)
        is_plain = type(tensor) is torch.Tensor and not (tensor.requires_grad or tensor.is_conj())
        if not (is_dense and is_plain and tensor.is_cpu and tensor.numel()):
            return
        storage = tensor.untyped_storage()
        content = tensor.new_empty(0, dtype=torch.uint8).set_(storage).numpy()
        place = self._place(storage, content)
        layout = tuple(tensor.shape), tensor.stride(), tensor.storage_offset()
        self._references[id(tensor)] = Reduced(_tensor, *place, len(content), tensor.dtype, layout)
        self._held.append(tensor)

    def _place(self, owner: object, content: NDArray[np.uint8]) -> tuple[Reduced, int]:
        """Return where workers find the memory of `owner`, and write it there if necessary."""
        if id(owner) not in self._places:
            self._places[id(owner)] = _place_on_disk(owner) or self._append(content)
            self._held.append(owner)
        return self._places[id(owner)]

    def _append(self, content: NDArray[np.uint8]) -> tuple[Reduced, int]:
        with open(self._path, "ab") as file:
            file.write(bytes(-file.tell() % _ALIGNMENT))
            start = file.tell()
            file.write(content.data)
        return self._mapping, start


def _owner(array: NDArray[Any]) -> NDArray[Any]:
    """Return the array that `array` is a view of, or else `array` itself."""
    return _owner(array.base) if isinstance(array.base, np.ndarray) else array


def _place_on_disk(owner: object) -> tuple[Reduced, int] | None:
    """Return the file and offset of a memory map, unless it may differ from its file."""
    if isinstance(owner, np.memmap) and owner.mode != "c" and os.path.isfile(owner.filename or ""):
        mode = "r" if owner.mode == "r" else "c"
        return Reduced(np.memmap, owner.filename, np.uint8, mode), owner.offset
    return None


def _tensor(mapping: Any, start: int, size: int, dtype: torch.dtype, layout: Any) -> torch.Tensor:
    flat = torch.frombuffer(mapping, dtype=dtype, count=size // dtype.itemsize, offset=start)
    return flat.as_strided(*layout)
