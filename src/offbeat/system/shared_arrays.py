"""Pass arrays and tensors to the processes of a pool through mapped files.

Data is written once to one file, which workers map copy-on-write. A pool's own pickler would copy
a NumPy array for every call. It would also move a tensor to shared memory and free the old memory,
to which the caller's NumPy views still point. So it gets no CPU tensor that is not shared already.

A job's writes therefore reach only the tensors that the user has shared with `share_memory_()`.
Each of those takes an open file. The pool raises the soft limit for them, and uses one job if that
is too little.

The mapped file is in `TMPDIR`, and may remain if the program is killed. So Docker's small
`/dev/shm` suffices, unless the user's code shares tensors or has a `DataLoader` with workers.
In that case, raise it, as with `docker run --shm-size=8g`.
"""

from __future__ import annotations

import os
import pickle
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from ..util.torch_private import SHARED_FD
from .shared_files import Reduced

_ALIGNMENT = 64


class SharedArrays:
    """The data of a pool's calls, in the file at `path`. The caller deletes the file."""

    def __init__(self, path: str) -> None:
        self._path, self._size = path, 0
        self._mapping = Reduced(np.memmap, path, np.uint8, "c")
        self._places: dict[int, tuple[Reduced, int]] = {}
        """The mapped file and the offset of each block of memory, by its owner's id."""
        self._references: dict[int, Reduced] = {}
        self._held: list[object] = []
        """The objects whose ids are in use."""

    def add(self, values: Sequence[Any]) -> None:
        """Share those of a call's arrays and tensors that are not shared yet."""
        used_bytes = Counter[int]()
        for array in {id(v): v for v in values if isinstance(v, np.ndarray)}.values():
            used_bytes[id(_owner(array))] += array.nbytes
        with suppress(OSError):  # If the disk is full, the rest is copied.
            for value in values:
                if id(value) in self._references:
                    continue
                if isinstance(value, np.ndarray):
                    self._add_array(value, used_bytes[id(_owner(value))])
                elif _is_private(value):
                    self._add_tensor(value)

    def reference(self, value: object) -> object:
        """Return an object that unpickles as `value`."""
        return self._references.get(id(value)) or unmapped(value)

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
        if not (is_dense and tensor.numel()) or tensor.is_conj() or tensor.is_neg():
            return
        storage = tensor.untyped_storage()
        # Unlike `Tensor.numpy`, this leaves the storage resizable.
        content: Any = np.from_dlpack(tensor.new_empty(0, dtype=torch.uint8).set_(storage))
        place = self._place(storage, content)
        layout = tuple(tensor.shape), tensor.stride(), tensor.storage_offset()
        data = Reduced(_tensor, *place, len(content), tensor.dtype, layout)
        self._references[id(tensor)] = Reduced(_leaf, data, type(tensor), tensor.requires_grad)
        self._held.append(tensor)

    def _place(self, owner: object, content: NDArray[np.uint8]) -> tuple[Reduced, int]:
        """Return where workers find the memory of `owner`, and write it there if necessary."""
        if id(owner) not in self._places:
            self._places[id(owner)] = _place_on_disk(owner) or self._append(content)
            self._held.append(owner)
        return self._places[id(owner)]

    def _append(self, content: NDArray[np.uint8]) -> tuple[Reduced, int]:
        start = self._size + -self._size % _ALIGNMENT
        try:
            with open(self._path, "ab") as file:
                file.write(bytes(start - file.tell()))
                file.write(content.data)
        except OSError:
            os.truncate(self._path, self._size)  # Leave the disk's last space to the results.
            raise
        self._size = start + len(content)
        return self._mapping, start


def temporary_folder() -> tempfile.TemporaryDirectory[str]:
    """Return a folder for the mapped file. Windows cannot delete a file that is still mapped."""
    return tempfile.TemporaryDirectory(prefix="offbeat-", ignore_cleanup_errors=True)


def require_sendable(tensor: torch.Tensor) -> None:
    """Raise ValueError if another process cannot get this tensor."""
    shared = ("cpu", "meta") if sys.platform == "win32" else ("cpu", "meta", "cuda")
    if tensor.device.type not in shared:
        raise ValueError(
            f"tensors on {tensor.device.type} cannot be shared between processes; keep your data "
            "on the CPU, from where offbeat moves it to the run's device"
        )
    if tensor.grad_fn is not None:
        raise ValueError(
            f"a tensor of shape {tuple(tensor.shape)} has a grad_fn, and so cannot be sent to "
            "another process; compute it under torch.no_grad(), or detach it"
        )


def unmapped(value: Any) -> object:
    """Return an object that a pool's pickler can send in place of an array or a tensor."""
    if isinstance(value, np.ndarray) or not _is_private(value):
        return value
    # Without `clone`, a slice would be pickled with the whole of its storage.
    data = Reduced(pickle.loads, pickle.dumps(value.detach().clone()))
    return Reduced(_leaf, data, type(value), value.requires_grad)


def has_descriptor(tensor: torch.Tensor) -> bool:
    """Return whether sending a tensor opens a file, since it is shared by a descriptor."""
    if tensor.is_cpu and not _is_private(tensor):
        with suppress(RuntimeError):  # The storage is shared by name.
            return SHARED_FD.of(tensor.untyped_storage())() >= 0
    return False


def _is_private(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is in CPU memory that the user has not shared."""
    if not tensor.is_cpu or tensor.layout != torch.strided or tensor.is_nested:
        return tensor.is_cpu
    storage = tensor.untyped_storage()
    if not storage.is_shared() or storage.filename:
        return True
    # A private mapping from `torch.from_file` also calls itself shared.
    with suppress(RuntimeError):  # The storage is shared by name.
        return SHARED_FD.of(storage)() < 0
    return False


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
    return flat.as_strided(*layout).detach()


def _leaf(data: torch.Tensor, kind: type, requires_grad: bool) -> torch.Tensor:
    if kind is torch.nn.Parameter:
        return torch.nn.Parameter(data, requires_grad)
    return data.requires_grad_(requires_grad)
