"""Read signatures and annotations that name something undefined.

Python evaluates annotations on demand. So a valid program can annotate with a name that it imports
only under `TYPE_CHECKING`, or lazily from a module that is not installed. `inspect.signature` then
raises NameError, or whatever the import raises.
"""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from typing import Any, TypeAliasType, get_origin


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def takes_any_keyword(function: Callable[..., Any]) -> bool:
    parameters = signature_of(function).parameters.values()
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)


def annotations_of(owner: Any) -> dict[str, Any]:
    """Return the annotations of a function or class, as strings if one cannot be evaluated."""
    try:
        return get_annotations(owner)
    except Exception:
        return get_annotations(owner, format=Format.STRING)


def without_alias(hint: Any) -> Any:
    """Return the type behind an alias from a `type` statement, such as NumPy's `NDArray`.

    An alias that cannot be evaluated stands for `Any`.
    """
    while isinstance(alias := get_origin(hint) or hint, TypeAliasType):
        try:
            hint = alias.__value__
        except Exception:
            return Any
    return hint
