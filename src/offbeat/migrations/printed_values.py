"""Settings that earlier releases saved as printed text, such as "tensor(0.0003)".

The text is rounded, so no step can restore the values. They are matched when settings are compared.
A directory with such text also keeps the names made from it, such as "tensor-0.1000".
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch

_SPLIT_CLASS = re.compile(r"offbeat\.[\w.]+\.Split")
_PRINTED_NUMBERS = re.compile(r"(?:tensor|array)\((\[[-\d.,\s]*\]|[-\d.]+)[,)]")
_PRINTED_DTYPE = re.compile(r"dtype=(?:torch\.)?(\w+)")
_LENGTHS_IN_SAMPLES = (
    "budget.samples",
    "evaluate_every",
    "schedule.warmup",
    "schedule.total",
    "schedule.milestones",
)


def keep_printed_numbers(flats: Sequence[dict[str, Any]]) -> None:
    """Give a setting the text that another run saved for it, so that the two are grouped.

    A directory of a release up to 0.18 has both forms once it has grown. If different numbers print
    as that text, all stay as they are.
    """
    values = {(name, repr(value)): value for flat in flats for name, value in flat.items()}
    for (name, shown), text in values.items():
        if not re.search(r"(tensor|array|range)\(", shown):
            continue
        alike = [flat for flat in flats if text != flat.get(name, text)]
        alike = [flat for flat in alike if with_numbers(text, flat[name]) == flat[name]]
        if len({repr(flat[name]) for flat in alike}) == 1:
            for flat in alike:
                flat[name] = text


def with_numbers(config: Any, other: Any) -> Any:
    """Replace the text that a release up to 0.18 saved by the numbers in `other` that print so.

    The text is rounded, so only the checksums of the inputs can tell such tensors apart.
    """
    if isinstance(config, dict) and isinstance(other, dict):
        return {key: with_numbers(value, other.get(key)) for key, value in config.items()}
    if isinstance(config, list) and isinstance(other, list) and len(config) == len(other):
        return list(map(with_numbers, config, other))
    if isinstance(config, str) and isinstance(other, int | float | list):
        return other if _is_printed(other, config) else config
    return config


def _is_printed(numbers: Any, text: str) -> bool:
    """Return whether a tensor, array or range with exactly these numbers prints as the text."""
    kind, _, arguments = text.removesuffix(")").partition("(")
    named = _PRINTED_DTYPE.search(text)
    with suppress(AttributeError, OverflowError, RuntimeError, TypeError, ValueError):
        if kind == "range":
            steps = range(*map(int, arguments.split(",")))
            return list(steps[: len(numbers) + 1]) == numbers
        if kind in ("tensor", "array"):
            library = torch if kind == "tensor" else np
            made = getattr(library, kind)(numbers, dtype=named and getattr(library, named[1]))
            # Leave out keywords such as the device.
            ours, theirs = (re.split(r",\s+\w+=|\)", each)[0] for each in (repr(made), text))
            return ours == theirs and made.tolist() == numbers
    return False


def as_taken(name: str, value: Any) -> Any:
    """Read a value that a release up to 0.17 saved as it was given, such as "tensor(4)".

    A nearly whole period or bound stays, since it trained differently. Only lengths in samples are
    rounded, to the digits that a tensor prints.
    """
    if isinstance(value, str) and (printed := _PRINTED_NUMBERS.match(value)):
        with suppress(ValueError):
            value = json.loads(re.sub(r"\.(?!\d)", "", printed[1]))
    if name.removeprefix("experiment.") not in _LENGTHS_IN_SAMPLES:
        return value
    if isinstance(value, list):
        return [as_taken(name, item) for item in value]
    return round(value, 4) if isinstance(value, float) else value


def is_libsvm_default(name: str, one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Whether a setting is `LIBSVM`'s default batch size, which only some releases save."""
    is_libsvm = str(one.get(name.removesuffix(".batch_size"))).endswith(".LIBSVM")
    return is_libsvm and one.get(name, 32) == other.get(name, 32)


def without_printed_splits(config: Any) -> Any:
    """Replace each `Split` whose tensors a release up to 0.12 printed by today's placeholder."""
    if isinstance(config, list):
        return [without_printed_splits(item) for item in config]
    if not isinstance(config, dict):
        return config
    if _SPLIT_CLASS.fullmatch(str(config.get("class_path"))):
        return "Split(...)"
    return {key: without_printed_splits(value) for key, value in config.items()}
