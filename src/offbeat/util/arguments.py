"""Run-time type checks for arguments of the Python API."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from .credentials import hide_credentials
from .fields import is_built_in

_MAX_REPR_LENGTH = 60
"""The maximum length of a value's repr in an error message."""
_MAX_TEXT_LENGTH = 200
"""The same where the value must be shown. If a short one is expected, `{value!r:.200}` suffices."""


def shortened(text: str) -> str:
    """Return a value's text for an error message: on one line, and without its middle if long."""
    text = " ".join(map(str.strip, hide_credentials(text).splitlines()))
    half = _MAX_TEXT_LENGTH // 2
    return text if len(text) <= _MAX_TEXT_LENGTH else f"{text[:half]} ... {text[-half:]}"


def quoted(value: object) -> str:
    """Return the `shortened` repr of a value, which may be any object of the user's."""
    return shortened(repr(value))


def require_instance(name: str, value: Any, kind: type, example: str) -> None:
    """Raise ValueError, with an example, unless argument `name` is an instance of `kind`."""
    if isinstance(value, kind):
        return
    if isinstance(value, type) and issubclass(value, kind):
        class_name = value.__name__
        raise ValueError(
            f"{name} is the class {class_name}; pass an instance, such as {name}={class_name}()"
        )
    description = hide_credentials(repr(value))
    if len(description) > _MAX_REPR_LENGTH or "\n" in description:
        description = f"an instance of {type(value).__name__}"
    raise ValueError(
        f"{name} is {description}; pass a {kind.__name__.lower()}, such as {name}={example}"
    )


def require_at_least(minimum: float, **values: float | None) -> None:
    """Raise ValueError, naming the setting, if a value other than None is below `minimum`."""
    for name, value in values.items():
        if value is not None and not value >= minimum:
            raise ValueError(f"{name} is {value}; it must be at least {minimum}")


def require_above_zero(name: str, value: float) -> None:
    """Raise ValueError, naming the setting, unless `value` is positive."""
    if not value > 0:
        raise ValueError(f"{name} is {value:g}; it must be positive")


def require_momentum(name: str, value: float) -> None:
    """Raise ValueError, naming the setting, unless a momentum or decay factor is in [0, 1)."""
    if not 0 <= value < 1:
        raise ValueError(f"{name} is {value:g}; it must be at least 0 and less than 1")


def require_choice(name: str, value: Any, choices: Collection[Any]) -> None:
    """Raise ValueError, listing the choices, unless `value` is one of them."""
    if value not in tuple(choices):  # A tuple also compares values that cannot be hashed.
        listed = ", ".join(map(str, choices))
        raise ValueError(f"{name} is {quoted(value)}; choose from {listed}")


def check_choices(settings: Any, prefix: str = "") -> None:
    """Check the `Literal` fields of a built-in dataclass. Errors get the prefix.

    A user's subclass is not checked, since it may add choices to the fields that it inherits.
    """
    if not is_built_in(type(settings)):
        return
    for field, declared in _literal_fields(type(settings)).items():
        choices = field.metadata["choices"](settings) if "choices" in field.metadata else declared
        require_choice(prefix + field.name, getattr(settings, field.name), choices)


@functools.cache
def _literal_fields(cls: Any) -> dict[dataclasses.Field[Any], tuple[Any, ...]]:
    hints = get_type_hints(cls)
    choices = {field: _choices(hints[field.name]) for field in dataclasses.fields(cls)}
    return {field: values for field, values in choices.items() if values}


def _choices(hint: Any) -> tuple[Any, ...]:
    """Return the values of a `Literal`, which may be optional, and none for any other type."""
    if get_origin(hint) is Literal:
        return get_args(hint)
    if get_origin(hint) in (Union, UnionType) and get_args(hint)[1:] == (type(None),):
        values = _choices(get_args(hint)[0])
        return (*values, None) if values else ()
    return ()
