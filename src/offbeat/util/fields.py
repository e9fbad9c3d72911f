"""Markers for the dataclass fields of saved settings, as in `field(metadata=OMIT_DEFAULT)`."""

import dataclasses
from collections.abc import Callable, Collection
from typing import Any, TypeVar

T = TypeVar("T")

OMIT_DEFAULT = {"omit_default": True}
"""Leaves a field out of saved configs while it has its default value.

Use it for new fields, so that existing checkpoints and sweeps still match their experiment.
"""
FRACTIONAL = {"fractional": True}
"""Lets an integer field keep a fraction, as a bound or a length can. Others refuse fractions."""
DERIVED = {"derived": True}
"""Leaves a field out of input checksums, because the other inputs determine it."""
OVERRIDABLE = OMIT_DEFAULT | {"overridable": True}
"""Marks a field whose name a subclass may use for something of its own."""


def choices_from(function: Callable[[Any], Collection[Any]]) -> dict[str, Any]:
    """Mark a `Literal` field that takes more than it lists: what `function(settings)` returns."""
    return {"choices": function}


def is_built_in(cls: type) -> bool:
    """Return whether a class is offbeat's own, and not a user's subclass of one."""
    return cls.__module__.startswith("offbeat.")


def is_overridden(value: Any, field: dataclasses.Field[Any]) -> bool:
    """Return whether a subclass's own attribute or method hides an `OVERRIDABLE` field."""
    if "overridable" not in field.metadata:
        return False
    is_redefined = getattr(type(value), field.name) is not field.default
    return field.name in assigned_attributes(value) or is_redefined


def allow_assignment(cls: type[T]) -> type[T]:
    """Let plain subclasses of a frozen dataclass assign to the names of `OVERRIDABLE` fields."""
    frozen_setattr: Any = cls.__setattr__

    def assign(self: Any, name: str, value: Any) -> None:
        field = self.__dataclass_fields__.get(name)
        if type(self) is cls or field is None or "overridable" not in field.metadata:
            frozen_setattr(self, name, value)
        else:
            vars(self).update({name: value, "_assigned": assigned_attributes(self) | {name: value}})

    cls.__setattr__ = assign
    return cls


def assigned_attributes(value: Any) -> dict[str, Any]:
    """Return the attributes that were set through `allow_assignment`."""
    return vars(value).get("_assigned", {})


def overridable_argument(value: Any, name: str) -> Any:
    """Return the `OVERRIDABLE` field `name`, or None if it is absent, hidden or declared again."""
    field = getattr(value, "__dataclass_fields__", {}).get(name)
    if field is None or "overridable" not in field.metadata or is_overridden(value, field):
        return None
    return getattr(value, name)


class Default(int):
    """Marks an integer default, so that it can be told from the same value set by the user.

    With `batch_size: int = Default(16)`, an experiment may lower the batch size for a small
    dataset. Such a value is left out of saved configs.
    """
