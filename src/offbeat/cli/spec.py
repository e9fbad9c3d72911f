"""Build objects from arguments such as `Torus(rows=4)` or `my_file.py:MyMethod(scale=2)`."""

from __future__ import annotations

from typing import Any, TypeVar

from ..core.method import Method
from ..experiments.parsing.assignments import create
from ..methods.names import with_class_names
from ..util.call_syntax import config_of
from ..util.labels import label
from ..util.userfile import imported_in
from .errors import usage_errors

T = TypeVar("T")


def spec_of(given: Any, base: type[T]) -> T:
    """Build the subclass of `base` that an argument, or an entry of a config file, describes.

    Raises:
        UsageError: If it cannot be read or built.
    """
    with usage_errors():
        given = with_class_names(given) if base is Method else given
        config = config_of(given) if isinstance(given, str) else imported_in(given)
        return create(base, base.__name__.lower(), config)


def labeled_method(given: object) -> tuple[str, Method]:
    """Return the label and the method for an argument or an entry of a config file."""
    method = spec_of(given, Method)
    name = with_class_names(given) if isinstance(given, str) else label(method)
    return name, method
