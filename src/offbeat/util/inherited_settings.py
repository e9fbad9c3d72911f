"""Make a value that a user's subclass gives to an inherited field the default of that field.

Python ignores such a value unless the subclass has both `@dataclass` and an annotation.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import re
from itertools import takewhile
from typing import Any

from .fields import OMIT_DEFAULT, is_built_in
from .signatures import annotations_of


class InheritsSettings:
    """A base of the classes that users extend, such as methods and problems."""

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        if is_built_in(cls) or not dataclasses.is_dataclass(cls):
            return
        plain = list(takewhile(lambda base: "__dataclass_fields__" not in vars(base), cls.__mro__))
        names = {name for base in plain for name in vars(base)}
        written = [f for f in dataclasses.fields(cls) if f.name in names and _is_value(cls, f.name)]
        if not written:
            return
        # A `@dataclass` on the class runs after this, and would neither replace an `__init__` nor
        # accept being applied twice. So the defaults go into a new base, just above `parent`.
        parent = cls.__mro__[len(plain)]
        bases = list(cls.__bases__)
        index = next(k for k, base in enumerate(bases) if issubclass(base, parent))
        bases.insert(index + (bases[index] is not parent), _with_defaults(parent, cls, written))
        cls.__bases__ = tuple(bases)
        annotations = annotations_of(cls)
        if missing := [f.name for f in written if f.name in vars(cls).keys() - annotations.keys()]:
            cls.__annotations__ = annotations | dict.fromkeys(missing, Any)


def written_bases(cls: type) -> tuple[type, ...]:
    """Return the bases that a class's definition lists, without the one that has its defaults."""
    return tuple(base for base in cls.__bases__ if "_holds_defaults" not in vars(base))


def _is_value(cls: type, name: str) -> bool:
    """Return whether a class attribute is neither a property nor a method of that name."""
    value = getattr(cls, name)
    is_method = re.search(rf"\w\.{name}$", getattr(value, "__qualname__", ""))
    return not (is_method or isinstance(value, property | functools.cached_property))


def _with_defaults(parent: Any, cls: type, written: list[dataclasses.Field[Any]]) -> type:
    """Return a subclass of the dataclass `parent`, whose defaults are the attributes of `cls`."""
    namespace = {"__module__": parent.__module__, "_holds_defaults": True}
    base = type(parent)(parent.__name__, (parent,), namespace)
    base.__annotations__ = {field.name: field.type for field in written}
    for field in written:
        setattr(base, field.name, _with_default(field, getattr(cls, field.name)))
    frozen = parent.__dataclass_params__.frozen
    return dataclasses.dataclass(frozen=frozen, kw_only=True, eq=False, repr=False)(base)


def _with_default(field: dataclasses.Field[Any], value: Any) -> Any:
    if isinstance(value, dataclasses.Field):
        return copy.copy(value)
    # Always save the field, since a config that omits it means the inherited default.
    metadata = {key: item for key, item in field.metadata.items() if key not in OMIT_DEFAULT}
    if type(value).__hash__ is None:  # A dataclass refuses a list or a dict as a plain default.
        return dataclasses.field(default_factory=lambda: value, metadata=metadata)
    return dataclasses.field(default=value, metadata=metadata)
