"""Markers for the dataclass fields of saved settings, as in `field(metadata=OMIT_DEFAULT)`."""

import dataclasses
from typing import Any

OMIT_DEFAULT = {"omit_default": True}
"""Leaves a field out of saved configs while it has its default value.

Use it for new fields, so that existing checkpoints and sweeps still match their experiment.
"""
DERIVED = {"derived": True}
"""Leaves a field out of input checksums, because the other inputs determine it."""
OVERRIDABLE = OMIT_DEFAULT | {"overridable": True}
"""Marks a field with default None whose name a subclass may use for something of its own."""


def is_overridden(value: Any, field: dataclasses.Field[Any]) -> bool:
    """Return whether a subclass's method, property or constant hides an `OVERRIDABLE` field."""
    return "overridable" in field.metadata and getattr(type(value), field.name) is not None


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
