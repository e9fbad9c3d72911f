"""Override the settings of a constructed experiment by their dotted names."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping
from typing import Any

from ..util.labels import label


def replaced(part: Any, changes: Mapping[str, Any]) -> Any:
    """Return a copy of an experiment, or of one of its components, with changed settings.

    Args:
        changes: new values keyed by names such as "seed", "cluster.workers" or "optimizer.lr". A
            component and its fields can be changed together.

    Raises:
        ValueError: if a setting name or value is invalid.
    """
    own = {name: value for name, value in changes.items() if "." not in name}
    below: dict[str, dict[str, Any]] = {}
    for name, value in changes.items():
        head, dot, rest = name.partition(".")
        if dot:
            below.setdefault(head, {})[rest] = value
    bound = isinstance(part, functools.partial)
    if not bound and (not dataclasses.is_dataclass(part) or isinstance(part, type)):
        raise ValueError(f"{label(part)} has no setting {next(iter(changes))!r}")
    if bound:
        now: dict[str, Any] = dict(part.keywords)
    else:
        now = {f.name: getattr(part, f.name) for f in dataclasses.fields(part)}
        unknown = next((head for head in (*own, *below) if head not in now), None)
        if unknown is not None:
            raise ValueError(f"{type(part).__name__} has no setting {unknown!r}")
    for head, further in below.items():
        own[head] = replaced(own.get(head, now.get(head)), further)
    if bound:
        return functools.partial(part.func, *part.args, **{**now, **own})
    return dataclasses.replace(part, **own)
