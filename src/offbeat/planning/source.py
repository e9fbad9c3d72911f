"""Generate the Python source that constructs a method, for the code that a plan prints."""

from __future__ import annotations

import dataclasses
import enum
import math
import sys
from typing import Any

import torch

from ..util.credentials import hide_credentials
from ..util.labels import changed_settings


def arguments_of(settings: dict[str, Any], imports: set[str]) -> str:
    """Return the source of keyword arguments, such as `local_steps=30, overlap=1`."""
    shown = hide_credentials(dict(settings))
    return ", ".join(f"{name}={source_of(value, imports)}" for name, value in shown.items())


def source_of(value: Any, imports: set[str]) -> str:
    """Return an expression for `value`, and add its import statements to `imports`."""
    if isinstance(value, enum.Enum):
        return f"{_import_name(type(value), imports)}.{value.name}"
    if callable(value) and hasattr(value, "__name__"):
        return _import_name(value, imports)
    if dataclasses.is_dataclass(value):
        name = _import_name(type(value), imports)
        return f"{name}({arguments_of(changed_settings(value), imports)})"
    if isinstance(value, list | tuple):
        items = ", ".join(source_of(item, imports) for item in value)
        if isinstance(value, list):
            return f"[{items}]"
        return f"({items},)" if len(value) == 1 else f"({items})"
    if isinstance(value, float) and not math.isfinite(value):
        return f"float('{value}')"
    if isinstance(value, torch.dtype):
        imports.add("import torch")
    return repr(value)


def _import_name(value: Any, imports: set[str]) -> str:
    """Return the name by which code can refer to a class or function, and add any import."""
    module, name = value.__module__, value.__name__
    package = ".".join(module.split(".")[:2])
    if getattr(sys.modules.get(package), name, None) is value:
        module = package  # Prefer the re-export, such as offbeat.methods.DiLoCo.
    if module in ("offbeat.methods", "offbeat.topology", "offbeat.cluster"):
        return f"{module}.{name}"  # `import offbeat` is enough for these.
    if module != "__main__":
        imports.add(f"from {module} import {name}")
    return name
