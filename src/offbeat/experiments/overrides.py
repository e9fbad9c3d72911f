"""Override the settings of a constructed experiment by their dotted names.

Sweeps, comparisons and studies use this to derive their variants from a base experiment.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from torch import nn

from ..util.arguments import shortened
from ..util.labels import label
from ..util.numeric import refuse_text
from ..util.plain_classes import rebuild
from ..util.signatures import signature_of


def replaced(part: Any, changes: Mapping[str, Any]) -> Any:
    """Return a copy of an experiment, or of one of its components, with changed settings.

    Args:
        changes: new values keyed by names such as "seed", "cluster.workers" or "optimizer.lr". A
            component and its fields can be changed together.

    Raises:
        ValueError: if a setting name or value is invalid.
    """
    # For example, "seed" is a direct change, and "cluster.workers" becomes the nested change
    # `{"cluster": {"workers": ...}}`, which is applied recursively.
    direct = {name: value for name, value in changes.items() if "." not in name}
    nested: dict[str, dict[str, Any]] = {}
    for name, value in changes.items():
        field, dot, rest = name.partition(".")
        if dot:
            nested.setdefault(field, {})[rest] = value
    # An optimizer is a class or function, whose settings a `functools.partial` binds. The other
    # components are instances of dataclasses.
    has_fields = bool(dataclasses.is_dataclass(part))
    if has_fields and isinstance(part, type):
        raise ValueError(f"{label(part)} is a class; pass an instance, as in {label(part)}()")
    if has_fields:
        current = {f.name: getattr(part, f.name) for f in dataclasses.fields(part)}
        unknown = next((field for field in (*direct, *nested) if field not in current), None)
        if unknown is not None:
            hint = period_hint(unknown, current) or full_name_hint(unknown, current)
            raise ValueError(f"{type(part).__name__} has no setting {unknown!r}{hint}")
    elif isinstance(part, nn.Module):
        name, kind = next(iter(changes)), type(part).__name__
        raise ValueError(
            f"cannot vary {name} of a {kind} module; pass a function with that argument instead, "
            f"as in `lambda outputs, targets, {name}: {kind}({name}={name})(outputs, targets)`"
        )
    elif callable(part):
        if not isinstance(part, functools.partial):
            part = functools.partial(part)
        current: dict[str, Any] = dict(part.keywords)
        _require_arguments(part, direct)
    else:
        raise ValueError(f"{shortened(label(part))} has no setting {next(iter(changes))!r}")
    refuse_text("optimizer", direct.get("optimizer"), "a class, such as torch.optim.SGD")
    for field, field_changes in nested.items():
        direct[field] = replaced(direct.get(field, current.get(field)), field_changes)
    if isinstance(part, functools.partial):
        return functools.partial(part.func, *part.args, **{**current, **direct})
    return rebuild(part, **direct)


def full_name_hint(name: str, *experiments: Mapping[str, Any]) -> str:
    """Return text such as "; did you mean optimizer.lr?" for "lr", or else "".

    Each of `experiments` has the parts of an experiment by name.
    """
    known = (full for parts in experiments for full in setting_names(parts))
    matches = dict.fromkeys(full for full in known if full.endswith(f".{name}"))
    # SlowMo averages after each period, whatever the local steps of its inner method.
    matches = [full.replace("inner.local_steps", "period") for full in matches]
    return f"; did you mean {' or '.join(matches)}?" if matches else ""


def period_hint(name: str, known: Collection[str]) -> str:
    """Return advice if `name` is "local_steps" and the `known` settings are those of SlowMo."""
    if name == "local_steps" and "inner" in known and "period" in known:
        return "; use period for the steps between two averages, with inner=SGD()"
    return ""


def setting_names(parts: Mapping[str, Any]) -> Iterator[str]:
    """Yield the dotted names of the settings within these parts."""
    for name, part in parts.items():
        inner: dict[str, Any] = {}
        if dataclasses.is_dataclass(part) and not isinstance(part, type):
            inner = {
                field.name: getattr(part, field.name, None) for field in dataclasses.fields(part)
            }
        elif name in ("optimizer", "factory") and callable(part):
            inner = dict.fromkeys(signature_of(part).parameters)
        yield from (f"{name}.{setting}" for setting in (*inner, *setting_names(inner)))


def _require_arguments(function: functools.partial[Any], arguments: Mapping[str, Any]) -> None:
    """Raise ValueError if a class or function does not take one of these keyword arguments."""
    for name, value in arguments.items():
        try:
            signature_of(function.func).bind_partial(**{name: value})
        except TypeError:
            raise ValueError(f"{label(function)} has no setting {name!r}") from None
