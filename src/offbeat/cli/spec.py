"""Build objects from arguments such as `Torus(rows=4)` or `my_file.py:MyMethod(scale=2)`."""

from __future__ import annotations

from typing import Any

from ..core.method import Method
from ..experiments.parsing.assignments import create_from_settings
from ..methods.names import with_class_names
from ..util.call_syntax import call_to_config
from ..util.credentials import hide_credentials
from ..util.labels import label
from ..util.userfile import import_references
from .errors import usage_errors


def build_from_spec[T](given: Any, base: type[T]) -> T:
    """Build the subclass of `base` that an argument, or an entry of a config file, describes.

    Raises:
        UsageError: If it cannot be read or built.
    """
    with usage_errors():
        given = with_class_names(given) if base is Method else given
        config = call_to_config(given) if isinstance(given, str) else import_references(given)
        return create_from_settings(base, base.__name__.lower(), config)


def labeled_method(given: object) -> tuple[str, Method]:
    """Return the label and the method for an argument or an entry of a config file."""
    method = build_from_spec(given, Method)
    name = with_class_names(given) if isinstance(given, str) else label(method)
    return hide_credentials(name), method
