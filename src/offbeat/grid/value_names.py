"""Name the values of a varied setting so that a later process finds their runs again."""

from __future__ import annotations

import inspect
from collections.abc import Collection
from typing import Any

from ..experiments.digest import ModuleDigester, crc
from ..experiments.inputs import inputs_of
from ..util.labels import label
from ..util.userfile import is_importable_by_name


def value_names(values: Collection[Any]) -> list[str]:
    """Like `label`, but name functions without their addresses, unless only those differ."""
    for fallback in (_short_name, _name_with_checksum):
        names = [label(value, fallback) for value in values]
        if len(set(names)) == len(names):
            return names
    return list(map(label, values))


def possible_names(value: Any) -> list[str]:
    """Return the names that `value_names` may have given a value."""
    return [label(value, fallback) for fallback in (str, _name_with_checksum, _short_name)]


def _short_name(value: Any) -> str:
    """Return a function's name. A lambda or closure can share it, and so also gets a checksum."""
    is_plain = inspect.isfunction(value) and not (
        value.__name__ == "<lambda>"
        or value.__closure__
        or value.__defaults__
        or value.__kwdefaults__
    )
    if _has_address(value) and (is_plain or is_importable_by_name(value)):
        return value.__name__
    return _name_with_checksum(value)


def _name_with_checksum(value: Any) -> str:
    if not _has_address(value):
        return str(value)
    inputs = inputs_of([{"function": value}], ModuleDigester)
    return f"{value.__name__.strip('<>')}-{crc(repr(sorted(inputs.items()))):08x}"


def _has_address(value: Any) -> bool:
    """Return whether a value is a function whose text differs between processes."""
    return inspect.isroutine(value) and hasattr(value, "__name__") and " at 0x" in str(value)
