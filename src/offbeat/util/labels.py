"""Short labels for values, in command-line syntax."""

from __future__ import annotations

import dataclasses
import functools
import re
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.optim import Optimizer

from .credentials import (
    hide_arguments,
    hide_credentials,
    hide_named,
    hide_positional,
    with_field_names,
)

_MAX_NAME_BYTES = 249
"""File systems allow 255 bytes, and a folder has the prefix ".part-" while it is written."""


def label(
    value: Any,
    fallback: Callable[[Any], str] = str,
    opaque: type | None = None,
    *,
    positional: bool = False,
) -> str:
    """Format a value as `Name(setting=value)` with its non-default settings, or by `fallback`.

    The dataclass `opaque` is also formatted by `fallback`. A partial's positional arguments are
    shown only if `positional` is set. Credentials are hidden.
    """
    text = functools.partial(label, fallback=fallback, opaque=opaque, positional=positional)
    if type(value) is opaque:
        return fallback(value)
    if isinstance(value, functools.partial):  # An optimizer class with its settings.
        settings: Mapping[str, Any] = value.keywords
        function = optimizer_class(value)  # It may be a callable object, which has no name.
        name = getattr(function, "__name__", type(function).__name__)
        arguments = hide_positional(value.func, value.args) if positional else ()
        return _format_call(name, settings, text, arguments)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _format_call(type(value).__name__, changed_settings(value), text)
    if isinstance(value, type):
        return value.__name__
    if isinstance(value, float):
        return f"{value:g}"
    value = with_field_names(value)
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(text, hide_arguments(value)))}]"
    if isinstance(value, set | frozenset):
        # Sorted, because set order differs between processes.
        return f"{{{', '.join(sorted(map(text, value)))}}}"
    if isinstance(value, Mapping):
        items = (f"{key}: {text(hide_named(key, item))}" for key, item in value.items())
        return f"{{{', '.join(items)}}}"
    return "null" if value is None else hide_credentials(fallback(value))


def changed_settings(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass instance that differ from their defaults."""
    return {
        f.name: getattr(value, f.name)
        for f in dataclasses.fields(value)
        if f.init and not _is_default(f, getattr(value, f.name))
    }


def file_name(label: str) -> str:
    """Convert a label to a file or directory name that needs no quoting in a shell."""
    return fit_name(re.sub(r"[^\w.=,-]+", "-", label).strip("-"))


def fit_name(name: str) -> str:
    """Replace the middle of a name by a checksum, if the name is too long for a folder."""
    encoded = name.encode()
    if len(encoded) <= _MAX_NAME_BYTES:
        return name
    start, end = (part.decode(errors="ignore") for part in (encoded[:80], encoded[-60:]))
    return f"{start}-{zlib.crc32(encoded):08x}-{end}"


def _format_call(
    name: str, settings: Mapping[str, Any], text: Callable[[Any], str], args: Sequence[Any] = ()
) -> str:
    keywords = (f"{key}={text(hide_named(key, item))}" for key, item in settings.items())
    arguments = [*map(text, args), *keywords]
    return f"{name}({', '.join(arguments)})" if arguments else name


def _is_default(field: dataclasses.Field[Any], value: Any) -> bool:
    factory = field.default_factory
    try:
        default = field.default if factory is dataclasses.MISSING else factory()
        return bool(value == default)
    except RuntimeError, ValueError:
        return False  # Comparing arrays gives no single truth value.


def optimizer_class(optimizer: Callable[..., Optimizer]) -> Any:
    """Return the optimizer class, unwrapping any `functools.partial`."""
    while isinstance(optimizer, functools.partial):
        optimizer = optimizer.func
    return optimizer
