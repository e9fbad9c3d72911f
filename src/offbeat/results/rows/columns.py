"""Find the settings that differ inside varied values, such as the learning rates of optimizers.

They come from the settings of the runs, so no file stores them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from ...experiments.config_diff import NOT_SET, is_within, settings, without_folders
from ...experiments.description import (
    Description,
    config_label,
    format_or_default,
    non_default_arguments,
)
from ...runs.naming import LR_SETTING
from ...util.credentials import hide_credentials
from ...util.labels import label
from .entries import Entry
from .provenance import Values
from .settings import BATCH_SIZE

_NUMBER_ARGUMENT = re.compile(r"(\w+)=(-?\d*\.?\d+(?:e[+-]?\d+)?)[,)]")


def inner_of_rows(entries: Sequence[Entry], varied: Sequence[Collection[str]]) -> list[Values]:
    """Return the `inner_settings` of a comparison's rows, without those that a row tuned."""
    owners = ["method", *(name for values in varied for name in values)]
    runs = [entry.runs[0].description if entry.runs else None for entry in entries]
    found: list[Values] = []
    for entry, own, inner in zip(entries, varied, inner_settings(owners, runs), strict=True):
        tuned = entry._record.tuned
        names = [n for n in inner if n not in own and not any(is_within(n, t) for t in tuned)]
        found.append({name: inner[name] for name in names})
    return found


def inner_settings(
    owners: Collection[str], runs: Sequence[Description | Values | None]
) -> list[Values]:
    """Return each run's values of the settings within `owners` that differ between the runs.

    A run lacks the settings that its classes do not have, and a setting must differ between the
    runs that have it. A run that saved no settings may be given by the texts of its `owners`.
    """
    stated: list[Values] = []
    flats: list[dict[str, Any]] = []
    for run in runs:
        is_saved = isinstance(run, Description)
        stated.append(_stated(run, owners) if is_saved else _spelled(run or {}))
        flats.append(settings(run.config) if is_saved and owners else {})
    found: list[Values] = [{} for _ in runs]
    for name in dict.fromkeys(name for values in stated for name in values):
        texts = [
            values.get(name) or (_default_text(flat, name) if flat else NOT_SET)
            for values, flat in zip(stated, flats, strict=True)
        ]
        if len({*texts} - {NOT_SET}) > 1 and not any(" at 0x" in text for text in texts):
            for values, text in zip(found, texts, strict=True):
                values |= {} if text == NOT_SET else {name: text}
    return found


def _spelled(texts: Values) -> Values:
    """Return the numbers in texts such as "SGD(lr=0.1)". Nested calls are not read."""
    return {
        f"{owner}.{key}": label(float(number))
        for owner, text in texts.items()
        if text.count("(") == 1
        for key, number in _NUMBER_ARGUMENT.findall(text)
    }


def _stated(run: Description, owners: Collection[str]) -> Values:
    """Return the settings within `owners` that may differ from their defaults."""
    values: Values = {}
    for part in dict.fromkeys(owner.partition(".")[0] for owner in owners):
        config = without_folders(hide_credentials(run.config.get(part)))
        values |= {name: config_label(value) for name, value in _arguments(part, config)}
    if math.isfinite(run.learning_rate):
        values = {LR_SETTING: label(run.learning_rate)} | values
    if run.batch_size is not None:
        values[BATCH_SIZE] = str(run.batch_size)
    prefixes = tuple(f"{owner}." for owner in owners)
    return {name: text for name, text in values.items() if name.startswith(prefixes)}


def _arguments(owner: str, config: Any) -> Iterator[tuple[str, Any]]:
    """Yield the dotted names and values of a setting's arguments, at any depth."""
    arguments: Mapping[str, Any] = {}
    if isinstance(config, dict) and "class_path" in config:
        arguments = non_default_arguments(config)
    elif owner in ("budget", "cluster"):
        # A saved run has the overlap that it selected, which follows from its other settings.
        arguments = {k: v for k, v in config.items() if k not in ("backward", "bucket_size")}
    for key, value in arguments.items():
        yield f"{owner}.{key}", value
        yield from _arguments(f"{owner}.{key}", value)


def _default_text(flat: Mapping[str, Any], name: str) -> str:
    value = flat.get(name)
    return label(value) if isinstance(value, list) else format_or_default(flat, name)
