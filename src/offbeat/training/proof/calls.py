"""Judge the calls whose code a trace does not see: compiled functions, and those of PyTorch."""

from __future__ import annotations

import re
from functools import lru_cache, partial
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any

READS = {
    *("item", "tolist", "numpy", "equal", "allclose", "is_nonzero"),
    *("__array__", "__dlpack__", "__format__", "__repr__", "__bool__", "__int__", "__float__"),
}
"""PyTorch's functions that give a tensor's values to Python."""
UNBATCHED = {
    *("grad", "backward", "register_hook", "retain_grad", "requires_grad_"),
    *("as_strided", "view_as_complex", "stride", "storage_offset", "data_ptr"),
}
"""Batching changes autograd, and where a tensor lies in its storage."""
CACHE = type(lru_cache(len))

_PURE_PACKAGES = {
    *("builtins", "math", "_operator", "itertools", "functools", "_functools", "collections"),
    *("_collections", "_abc", "_contextvars", "re", "_sre", "typing", "_typing", "types", "sys"),
    *("_warnings", "_weakref", "weakref", "_thread", "operator", "_bisect", "_heapq", "numpy"),
}
"""The compiled functions of these depend only on their arguments, except for `_IMPURE`."""
_PURE_IN_TORCH = re.compile(
    r"""torch\.(
        \w+$ | Size\. | (nn|functional|autograd|amp|(cuda|cpu)\.amp|distributions|fx|sparse)\.
        | (_tensor|_ops|_jit_internal|_functorch|overrides|utils\._pytree|utils\._contextlib)\.
        | _C\.(TensorBase|_FunctionBase|_VariableFunctionsClass|_nn|_linalg|_fft|_special|_sparse)\.
        | .*\._?(is|has)_\w+$ | .*_enabled$ | _C\._(get_tracing_state|log_api_usage_once)$
    )""",
    re.VERBOSE,
)
"""Operations, layers and queries of modes. Other functions seed, save or communicate."""
_IMPURE = re.compile(
    r"""builtins\.(print|input|breakpoint|eval|exec|globals)$ | _thread\.start
    | operator\.methodcaller | numpy\.(random\.|.*(from|to)file$)
    | torch\.(set_\w+|use_\w+|compile|from_file|Generator)$""",
    re.VERBOSE,
)


def is_trusted(module: object) -> bool:
    """Return whether a module's own variables do not count. What it does to the user's does."""
    return str(module).partition(".")[0] in ("torch", "offbeat", "sys")


def is_compiled_class(kind: type) -> bool:
    return bool(kind.__flags__ & 1 << 8)  # The flag of a class whose attributes cannot be set.


@lru_cache(maxsize=1024)
def is_pure(name: str) -> bool:
    """Return whether the function with this `name_of` neither keeps state nor has effects."""
    is_listed = name.partition(".")[0] in _PURE_PACKAGES or _PURE_IN_TORCH.match(name)
    return bool(is_listed) and not _IMPURE.match(name)


def name_of(function: Any) -> str | None:
    """Return the full name of a callable, or None if a trace will see its code."""
    kind: Any = type(function)
    if kind is partial:
        return name_of(function.func)
    if kind is MethodType:
        return name_of(function.__func__)
    if kind is CACHE:
        return name_of(function.__wrapped__)
    if kind is FunctionType:
        name = f"{function.__globals__.get('__name__')}.{function.__name__}"
        return name if name.startswith("torch.") else None
    if issubclass(kind, type):
        name = f"{function.__module__}.{function.__name__}"
        return name if name.startswith("torch.") or is_compiled_class(function) else None
    if not callable(function) or type(kind.__call__) is FunctionType:
        return None
    module = getattr(function, "__module__", None)
    owner = None if module else _class_of_method(function)
    prefix = f"{owner.__module__}.{owner.__name__}" if owner else module or kind.__module__
    return f"{prefix}.{getattr(function, '__name__', kind.__name__)}"


def _class_of_method(function: Any) -> type | None:
    if not isinstance(function, BuiltinFunctionType):
        return getattr(function, "__objclass__", None)
    receiver = function.__self__
    bases = (receiver if isinstance(receiver, type) else type(receiver)).__mro__
    return next((base for base in reversed(bases) if function.__name__ in vars(base)), None)
