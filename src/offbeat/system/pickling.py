"""Pickling for child processes, including classes and functions defined in a notebook.

Definitions that a child can import are pickled by name. cloudpickle sends the others by value.
These pickles only pass between a process and its own children or Ray tasks. Messages between the
machines of a run and stored files use `offbeat.encoding`, which cannot execute code.
"""

from __future__ import annotations

import dataclasses
import functools
import io
import linecache
import marshal
import os
import pickle
import sys
import types
import weakref
from annotationlib import ForwardRef
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from types import CodeType, FunctionType
from typing import IO, Any, NamedTuple, TypeAliasType

import cloudpickle
import numpy as np
import torch

from ..util.signatures import annotations_of
from ..util.used_imports import LAZY_IMPORT, reduce_lazy_import, resolve_imports
from .main_script import children_import_main, script_file
from .shared_arrays import SharedArrays, has_descriptor, require_sendable, unmapped
from .shared_files import Reduced

_LRU_CACHE_TYPE: Any = type(functools.cache(len))
"""The type of `lru_cache` wrappers, which cloudpickle only sends by name."""


class _Definition(NamedTuple):
    """A class or function that is sent by value."""

    value: Any
    qualname: str
    is_current: bool
    """False if its name is local, or was rebound by rerunning a notebook cell."""


class Pickler(cloudpickle.Pickler):
    """A pickler whose definitions keep their names in the child, where checkpoints look them up."""

    def __init__(self, file: IO[bytes], protocol: int = pickle.DEFAULT_PROTOCOL) -> None:
        super().__init__(file, protocol)
        self.definitions: list[_Definition] = []
        self.imports_main = children_import_main()
        self.main_names: list[str] = []
        """The names of the script's definitions that the child must find by importing it."""

    def dump(self, obj: Any) -> None:
        # Unpickling calls `_restore_names(obj, definitions)`. The list is still empty here, but it
        # fills up while `obj` is pickled, and is pickled after it.
        super().dump(Reduced(_restore_names, obj, self.definitions))

    def reducer_override(self, obj: Any) -> Any:
        """Choose between pickling by name and by value, and record definitions sent by value."""
        kind = type(obj)
        if obj is dataclasses.MISSING:  # Compared by identity.
            return getattr, (dataclasses, "MISSING")
        if kind is CodeType:  # cloudpickle 3.1.3 drops the file name, which errors report.
            return _rebuild_code, (marshal.dumps(obj), _cell_of(obj))
        if kind is ForwardRef:  # As the type of a field, it holds its class's namespace.
            return str, (obj.__forward_arg__,)
        if kind is TypeAliasType and obj.__module__ == "__main__":  # The child may lack it.
            return str, (obj.__name__,)
        if kind is LAZY_IMPORT:
            return reduce_lazy_import(obj)
        if kind is FunctionType and LAZY_IMPORT:
            resolve_imports(obj)  # cloudpickle sends the globals that a function names.
        if kind is FunctionType and obj.__annotate__:
            obj.__annotations__ = annotations_of(obj)  # cloudpickle would evaluate undefined names.
        if kind is _LRU_CACHE_TYPE and obj.__module__ == "__main__":
            if not self.imports_main:
                return _rebuild_lru_cache, (obj.__wrapped__, obj.cache_parameters())
            self.main_names.append(obj.__qualname__)
        reduced = super().reducer_override(obj)
        # cloudpickle returns NotImplemented for everything but the definitions it sends by value.
        if reduced is NotImplemented or obj.__module__ == "builtins":
            return reduced
        if any(obj is built_in for built_in in vars(types).values()):
            return reduced  # A type such as that of `int | None`, which cannot be renamed.
        is_current = _lookup(obj) is obj
        if is_current and obj.__module__ == "__main__" and self.imports_main:
            self.main_names.append(obj.__qualname__)
            return NotImplemented  # Pickle it by name, since the child imports the script.
        self.definitions.append(_Definition(obj, obj.__qualname__, is_current))
        return reduced


def _cell_of(code: CodeType) -> Any:
    """Return the `linecache` entry with a notebook cell's source, which no file has, or None."""
    entry = linecache.cache.get(code.co_filename, ())
    return entry if len(entry) == 4 and entry[1] is None else None  # It has no modification time.


def _rebuild_code(marshaled: bytes, cell: Any) -> CodeType:
    """Restore code with its source, from which a run records the checksum of its syntax."""
    code = marshal.loads(marshaled)
    if cell is not None:
        linecache.cache[code.co_filename] = cell
    return code


def _rebuild_lru_cache(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _lookup(definition: type | FunctionType) -> object:
    """Return the object that a definition's qualified name refers to now, or None."""
    target: object = sys.modules.get(definition.__module__)
    for name in definition.__qualname__.split("."):
        target = getattr(target, name, None)
    return target


def is_sent_by_name(definition: type | FunctionType) -> bool:
    """Return whether a child process gets a class or function by importing its module."""
    is_importable = definition.__module__ != "__main__" or children_import_main()
    return is_importable and _lookup(definition) is definition


def require_picklable(value: object) -> None:
    """Raise ValueError if a value cannot be pickled for worker processes."""
    with open(os.devnull, "wb") as file, pickling_errors():
        Pickler(file).dump(value)


def needs_script(value: object) -> bool:
    """Return whether importing a script without a guard is the only way left to send a value.

    The script may have a guard that `children_import_main` does not recognize.
    """
    if script_file() is None or children_import_main():
        return False
    try:
        require_picklable(value)
    except ValueError:
        return True
    return False


def _restore_names(value: Any, definitions: Sequence[_Definition]) -> Any:
    """In the child, restore the names of definitions and bind them in `__main__`."""
    namespace = vars(sys.modules["__main__"])
    for definition, qualname, is_current in definitions:
        definition.__qualname__ = qualname
        is_global = definition.__module__ == "__main__" and qualname.isidentifier()
        if is_global and (is_current or qualname not in namespace):
            namespace[qualname] = definition
    return value


class NotSendable(ValueError):
    """Raised if a value cannot be pickled, or if a worker cannot unpickle it."""


@contextmanager
def pickling_errors(*also: type[Exception]) -> Generator[None]:
    """Turn a failure to pickle an experiment, or an error of a type in `also`, into one line."""
    try:
        yield
    except (pickle.PickleError, AttributeError, RuntimeError, TypeError, *also) as error:
        reason = " ".join(str(error).split())
        raise NotSendable(
            f"the experiment cannot be sent to worker processes ({reason}): create locks, open "
            "files and generators where they are used, not in fields or global variables, or omit "
            "them in __getstate__"
        ) from error


class Call:
    """`function(item)` for a process pool: `call.result(pool.submit(call).result())`.

    Tensors and arrays are mapped through `arrays`, or else copied. The reply refers to them, and
    to the caller's classes and functions, by index. If classes were sent back by value,
    cloudpickle would replace their methods with copies that no longer see a notebook's globals.
    """

    def __init__(
        self, function: Callable[[Any], Any], item: Any, arrays: SharedArrays | None = None
    ) -> None:
        self._call = functools.partial(function, item)
        self._arrays = arrays
        self._sent: list[Any] = []
        # Pickle once now, so that a failure is raised here and not in the pool's thread. Discard
        # the bytes, since keeping them would hold a copy of the data for every call.
        with pickling_errors():
            pickler = self._dump(io.BytesIO())
        self.main_names, found = pickler.main_names, list(map(weakref.ref, pickler.tensors))
        del pickler
        # The arrays that were created only for pickling are gone by now.
        values = [value for reference in found if (value := reference()) is not None]
        for tensor in filter(torch.is_tensor, values):
            require_sendable(tensor)
        self.open_files = sum(map(has_descriptor, filter(torch.is_tensor, values)))
        """The files that stay open from when the call is pickled until a worker has read it."""
        if arrays is not None:
            arrays.add(values)

    def __call__(self) -> Any:
        return self._call()

    def __reduce__(self) -> tuple[Any, ...]:
        file = io.BytesIO()
        pickler = self._dump(file)
        self._sent = [*(definition.value for definition in pickler.definitions), *pickler.tensors]
        reference = unmapped if self._arrays is None else self._arrays.reference
        shared = list(map(reference, pickler.tensors))
        # The worker unpickles this as `partial(_execute, request, tensors)`, and calls it.
        return functools.partial, (_execute, file.getvalue(), shared)

    def _dump(self, file: IO[bytes]) -> _RequestPickler:
        pickler = _RequestPickler(file, np.ndarray, np.memmap)
        pickler.dump((self._call, pickler.definitions))
        return pickler

    def result(self, reply: bytes) -> Any:
        """Decode the value that the pool returned for this call."""
        sent, self._sent = self._sent, []
        return _Unpickler(reply, sent).load()


def _execute(request: bytes, tensors: Sequence[Any]) -> bytes:
    with pickling_errors(Exception):  # Unpickling runs the user's code, which may raise anything.
        call, definitions = _Unpickler(request, tensors).load()
    return _reply(call, definitions, tensors)


def _reply(
    call: Callable[[], Any], definitions: Sequence[_Definition], tensors: Sequence[Any]
) -> bytes:
    """Run a call. The reply refers to the request's tensors instead of copying them."""
    file = io.BytesIO()
    known = [*(definition.value for definition in definitions), *tensors]
    _ReplyPickler(file, known).dump(call())
    return file.getvalue()


class RemoteCall:
    """Like `Call`, for a process that cannot import the main module or share memory.

    Use it as `call.result(RemoteCall.execute(call.request, call.tensors))`.
    """

    def __init__(self, function: Callable[[Any], Any], item: Any) -> None:
        file = io.BytesIO()
        pickler = _RequestPickler(file)
        pickler.imports_main = False
        with pickling_errors():
            pickler.dump((functools.partial(function, item), pickler.definitions))
        self.request, self.tensors = file.getvalue(), pickler.tensors
        self._definitions = pickler.definitions

    @staticmethod
    def execute(request: bytes, tensors: Sequence[torch.Tensor]) -> bytes:
        """Run a call, and return its reply."""
        call, definitions = _Unpickler(request, tensors).load()
        return _reply(call, definitions, tensors)

    def result(self, reply: bytes) -> Any:
        """Decode the reply of `execute`."""
        known = [definition.value for definition in self._definitions]
        return _Unpickler(reply, [*known, *self.tensors]).load()


class _RequestPickler(Pickler):
    """Collects tensors, and objects of the types `also`, and pickles only their indices."""

    def __init__(self, file: IO[bytes], *also: type) -> None:
        super().__init__(file)
        self.tensors: list[Any] = []
        self._indices: dict[int, int] = {}
        self._types = {torch.Tensor, torch.nn.Parameter, *also}

    def persistent_id(self, obj: Any) -> int | None:
        # An object array may hold instances of a notebook's classes, so it needs this pickler.
        if type(obj) not in self._types or (isinstance(obj, np.ndarray) and obj.dtype.hasobject):
            return None
        if id(obj) not in self._indices:
            self._indices[id(obj)] = len(self.tensors)
            self.tensors.append(obj)
        return self._indices[id(obj)]


class _ReplyPickler(cloudpickle.Pickler):
    """Pickles the objects that the caller already has as indices, instead of copying them."""

    def __init__(self, file: IO[bytes], known: Sequence[Any]) -> None:
        super().__init__(file)
        self._indices = {id(value): index for index, value in enumerate(known)}

    def persistent_id(self, obj: Any) -> int | None:
        return self._indices.get(id(obj))


def clone(value: Any) -> Any:
    """Copy a value as a child process would get it, but share its code, tensors and arrays."""
    pickler = _CloningPickler(file := io.BytesIO())
    with pickling_errors():
        pickler.dump(value)
        return _Unpickler(file.getvalue(), pickler.shared).load()


class _CloningPickler(cloudpickle.Pickler):
    def __init__(self, file: IO[bytes]) -> None:
        super().__init__(file)
        self.shared: list[Any] = []

    def persistent_id(self, obj: Any) -> int | None:
        is_shared = isinstance(obj, type | FunctionType | torch.Tensor | np.ndarray)
        if not (is_shared or hasattr(type(obj), "__del__")):  # A copy could close a shared file.
            return None
        self.shared.append(obj)
        return len(self.shared) - 1


class _Unpickler(pickle.Unpickler):
    """Replaces the indices that the picklers above write with `objects`."""

    def __init__(self, data: bytes, objects: Sequence[Any]) -> None:
        super().__init__(io.BytesIO(data))
        self._objects = objects

    def persistent_load(self, pid: Any) -> Any:
        return self._objects[pid]
