"""Run-time type checks for arguments of the Python API."""

from __future__ import annotations

from typing import Any

_MAX_REPR_LENGTH = 60
"""The maximum length of a value's repr in an error message."""
_MAX_TEXT_LENGTH = 200
"""The same where the value must be shown. If a short one is expected, `{value!r:.200}` suffices."""


def shortened(text: str) -> str:
    """Return a value's text for an error message: on one line, and without its middle if long."""
    text, half = " ".join(map(str.strip, text.splitlines())), _MAX_TEXT_LENGTH // 2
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
    description = repr(value)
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
