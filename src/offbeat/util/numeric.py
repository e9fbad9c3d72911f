"""Take the numbers that people compute: floats for integers, and arrays or tensors for lists."""

from __future__ import annotations

import dataclasses
import functools
import math
import re
from collections.abc import Mapping
from numbers import Integral, Real
from typing import Any

import numpy as np
from torch import Tensor

from .fields import is_built_in
from .signatures import signature_of

_CONTAINERS = re.compile(r"(tuple|Sequence)\[|Mapping\[str|None|\W")
_WORDS = re.compile(r"Literal\[.*?\]")
_NUMBER_OR_SWITCH = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?|true|false", re.IGNORECASE)


class Unrounded(int):
    """Carries a config file's fraction or infinity past jsonargparse, to `convert_numbers`.

    `--print_config` cannot show such a value.
    """

    value: float


def as_list(values: Any) -> Any:
    """Return the Python numbers in a 1-D array or tensor, and any other value as it is."""
    is_vector = isinstance(values, np.ndarray | Tensor) and values.ndim == 1
    return values.tolist() if is_vector else values


def as_number(value: Any) -> Any:
    """Return the Python number in a NumPy scalar or 0-D tensor, and any other value as it is."""
    is_scalar = isinstance(value, np.generic | np.ndarray | Tensor) and value.ndim == 0
    return value.item() if is_scalar else value


def without_tensor(value: Any) -> Any:
    """Like `as_number`, but keep a NumPy scalar, since checksums of saved work cover its type."""
    return as_number(value) if isinstance(value, Tensor) else value


def nearest_whole(value: Any) -> Any:
    """Return a float that is whole up to rounding as an int, and any other value as it is."""
    if isinstance(value, Integral) or not (isinstance(value, Real) and math.isfinite(value)):
        return value
    return round(value) if math.isclose(value, round(value), rel_tol=1e-9) else value


def as_integers(name: str, value: Any, *, keeps_fractions: bool = False) -> Any:
    """Apply `nearest_whole` to a number, or to those in a container. Infinity stays.

    NumPy's integers stay too, since the checksums of saved work cover their type.

    Raises:
        ValueError: for any other fraction.
    """
    if value is None or type(value) is int:
        return value
    convert = functools.partial(as_integers, name, keeps_fractions=keeps_fractions)
    if isinstance(value, np.ndarray | Tensor):
        return convert(tuple(value.tolist()) if value.ndim else value.item())
    if type(value) in (list, tuple):
        return type(value)(map(convert, value))
    if isinstance(value, Mapping):
        return {key: convert(item) for key, item in value.items()}
    value = nearest_whole(value.value if isinstance(value, Unrounded) else value)
    is_fraction = isinstance(value, Real) and not isinstance(value, Integral)
    if is_fraction and not (math.isinf(value) or (keeps_fractions and math.isfinite(value))):
        raise ValueError(f"{name} is {value}; pass an integer")
    return value


def refuse_text(name: str, value: Any, expected: str = "True or False") -> None:
    """Raise ValueError if a value is text or holds some. Even "False" would count as true."""
    if isinstance(value, str):
        raise ValueError(f"{name} is the text {value!r:.200}; pass {expected}")
    if isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            refuse_text(name, item, expected)


def refuse_text_arguments(function: functools.partial[Any], prefix: str) -> None:
    """Raise ValueError for a bound argument such as "1e-2" or "False", unless it may be text."""
    for name, value in function.keywords.items():
        if isinstance(value, str) and _NUMBER_OR_SWITCH.fullmatch(value):
            parameter = signature_of(function.func).parameters.get(name)
            if name == "lr" or isinstance(parameter and parameter.default, Real):
                refuse_text(prefix + name, value, f"{value.capitalize()} without quotes")


def convert_numbers(settings: Any, prefix: str = "", *, keeps_fractions: bool = False) -> None:
    """Convert the built-in integer and list fields of a frozen dataclass. Errors get the prefix.

    An integer field takes a float within a relative 1e-9 of a whole number. It refuses other
    fractions, unless it is marked `FRACTIONAL` or `keeps_fractions` is set. That covers the fields
    that a user's subclass inherits, but not those that it declares.

    A number without a unit refuses text, and so does a switch.
    """
    for name, expected in _textless_fields(type(settings)).items():
        refuse_text(prefix + name, getattr(settings, name, None), expected)
    for name, is_marked in integer_fields(type(settings)).items():
        given = getattr(settings, name, None)
        value = as_integers(prefix + name, given, keeps_fractions=keeps_fractions or is_marked)
        if value is not given:
            object.__setattr__(settings, name, value)
    for name, kind in _built_in_fields(type(settings)).items():
        is_list = ("tuple[" in kind or "Sequence[" in kind) and "Any" not in kind
        if is_list and isinstance(given := getattr(settings, name, None), np.ndarray | Tensor):
            value = tuple(given.tolist()) if given.ndim else given.item()
            object.__setattr__(settings, name, value)


def unexpected_fractions(settings: Any) -> dict[str, Any]:
    """Return the fields that `convert_numbers` refuses without `keeps_fractions`, with values."""
    found: dict[str, Any] = {}
    for name, is_marked in integer_fields(type(settings)).items():
        try:
            as_integers(name, getattr(settings, name, None), keeps_fractions=is_marked)
        except ValueError:
            found[name] = getattr(settings, name)
    return found


@functools.lru_cache(maxsize=256)
def integer_fields(cls: Any) -> dict[str, bool]:
    """Return the built-in fields that hold integers, and whether each also takes a fraction."""
    kinds = _built_in_fields(cls).items()
    return {
        name: "fractional" in cls.__dataclass_fields__[name].metadata
        for name, kind in kinds
        if set(_CONTAINERS.sub(" ", _WORDS.sub("", kind)).split()) == {"int"}
    }


@functools.lru_cache(maxsize=256)
def _textless_fields(cls: Any) -> dict[str, str]:
    """Return what to pass for each built-in field that holds only switches or plain numbers."""
    found: dict[str, str] = {}
    for name, kind in _built_in_fields(cls).items():
        types = set(_CONTAINERS.sub(" ", kind).split())
        if types and types <= {"bool", "int", "float", "dict"}:
            numbers = "a list of numbers" if kind.startswith(("tuple", "Sequence")) else "a number"
            found[name] = "True or False" if "bool" in types else numbers
    return found


@functools.lru_cache(maxsize=256)
def _built_in_fields(cls: Any) -> dict[str, str]:
    """Return the annotation of each field that offbeat declared, and no subclass declared again."""
    if not dataclasses.is_dataclass(cls):
        return {}
    ours = [base for base in getattr(cls, "__mro__", ()) if is_built_in(base)]
    declared = {f for base in ours for f in getattr(base, "__dataclass_fields__", {}).values()}
    return {
        field.name: field.type.__name__ if isinstance(field.type, type) else str(field.type)
        for field in dataclasses.fields(cls)
        if field in declared
    }
