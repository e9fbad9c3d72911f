"""Check the types of a method's settings when it is created, so that none fails during training."""

from __future__ import annotations

import dataclasses
from numbers import Real
from typing import Any

from ..util.arguments import check_choices
from ..util.fields import is_built_in
from ..util.numeric import convert_numbers

_OBJECTS = {
    "Topology": ("out_neighbors", "Ring()"),
    "Compressor": ("compress", "TopK()"),
    "Method": ("step", "LocalSGD()"),
    "StalenessRule": ("weight", "InverseStaleness()"),
}
"""For each type of object, an attribute that its instances have, and an example."""


def check_settings(method: Any) -> None:
    """Raise ValueError for a wrong type or choice, and convert 4.0 to 4 in integer fields."""
    # A user's method may accept more than its annotations say, such as a schedule for a number.
    is_ours = is_built_in(type(method))
    for field in dataclasses.fields(method):
        name, value = field.name, getattr(method, field.name, None)
        annotation = str(getattr(field.type, "__name__", field.type))  # It may be a string already.
        if annotation in _OBJECTS:
            attribute, example = _OBJECTS[annotation]
            if isinstance(value, str | type) or (is_ours and not hasattr(value, attribute)):
                if annotation == "Topology" and not isinstance(value, str | type):
                    example = _topology_example(value) or example
                raise _error(name, value, f"a {annotation} instance, such as {name}={example}")
        if is_ours and not (value is None and annotation.endswith(" | None")):
            checked = _checked(name, value, annotation.removesuffix(" | None"))
            object.__setattr__(method, name, checked)
    convert_numbers(method, keeps_fractions=not is_ours)
    check_choices(method)


def _topology_example(value: Any) -> str | None:
    """Return the call that makes a topology of a matrix, a list of edges or a networkx graph."""
    if hasattr(value, "edges"):
        return "Graph.from_networkx(graph)"
    if isinstance(value, list | tuple) or hasattr(value, "shape"):
        return "Ring(), WeightedGraph(weights=matrix) or Graph(edges=pairs)"
    return None


def _checked(name: str, value: Any, kind: str) -> Any:
    if kind in ("int", "float") and not _is_number(value):
        raise _error(name, value, "an integer" if kind == "int" else "a number")
    if kind == "Mapping[str, int]" and not hasattr(value, "items"):
        raise _error(name, value, "a dict of integers by name")
    return value.item() if kind == "int" and hasattr(value, "item") else value


def _is_number(value: Any) -> bool:
    """Return whether a value is a real number, or an array or tensor that holds one."""
    try:
        return isinstance(value, Real) or isinstance(value.item(), Real)
    except AttributeError, RuntimeError, ValueError:
        return False


def _error(name: str, value: Any, expected: str) -> ValueError:
    shown = value.__name__ if isinstance(value, type) else repr(value)
    if len(shown) > 60 or shown.startswith("<") or "\n" in shown:
        shown = f"a {type(value).__name__}"
    return ValueError(f"{name} is {shown}; pass {expected}")
