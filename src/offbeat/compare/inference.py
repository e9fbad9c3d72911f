"""Infer what no `Record` has: the settings that tell loose runs, or several results, apart."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ..experiments.config_diff import NOT_SET, is_within, settings
from ..experiments.description import format_or_default
from ..experiments.naming import LR_SETTING, without_replaced
from ..util.labels import label
from .baselines import choose_baseline
from .entries import Entry
from .one_machine import is_one_machine, needs_several_workers
from .record import Record, Values
from .settings import BATCH_SIZE


def complete_records(entries: Sequence[Entry], asked: str = "") -> list[Record]:
    """Return the entries' records, with the method and the settings passed to `compare_runs`.

    If the setting `asked` is one of those, it replaces a recorded setting that contains it.
    """
    found: list[Values] = []
    for entry, method in zip(entries, _method_names(entries), strict=True):
        varied = entry._record.varied
        if asked in entry.varying and asked not in (*varied, *entry._record.tuned):
            varied = {name: text for name, text in varied.items() if not is_within(asked, name)}
        known = [*varied, *entry._record.tuned]
        others = {n: v for n, v in entry.varying.items() if not any(is_within(n, k) for k in known)}
        found.append(({} if "method" in varied else {"method": method}) | varied | others)
    # A learning rate belongs to its row, unless nothing else tells two untuned rows apart.
    if len({frozenset(varied.items()) for varied in found}) < len(found):
        for entry, varied in zip(entries, found, strict=True):
            for name, text in {LR_SETTING: label(entry.rate), **entry.varying}.items():
                if not (entry._record.is_searched and name in entry._record.tuned):
                    varied.setdefault(name, text)
    _join_baselines(entries, found)
    return [replace(e._record, varied=varied) for e, varied in zip(entries, found, strict=True)]


def baseline_method(entries: Sequence[Entry], records: Sequence[Record]) -> str | None:
    """Return the method that is the default reference. In a sweep, the first one listed is."""
    if all(record.is_swept for record in records):
        return None
    return records[entries.index(choose_baseline(entries, None))].varied["method"]


def fixed_value(entry: Entry, name: str) -> str | None:
    """Return a row's value of a setting that only other rows vary or tune, if it applies."""
    if not entry.runs or (is_one_machine(entry.runs[0]) and needs_several_workers(name)):
        return None
    flat = settings(entry.runs[0].description.config)
    text = format_or_default(flat, name)
    return None if text == NOT_SET or (name == BATCH_SIZE and flat.get("full_batch")) else text


def _method_names(entries: Sequence[Entry]) -> list[str]:
    """Return each entry's method. Those that differ only in varied settings get the same name."""
    keys: list[str] = []
    shortest: dict[str, str] = {}
    for entry in entries:
        free = {*entry.varying, *entry._record.varied} - {"method"}
        key = name = without_replaced("method", entry.label, free)
        if entry.runs and entry.label == (run := entry.runs[0].description).label:
            flat = settings({"method": run.config["method"]})
            fixed = {n: flat[n] for n in flat if not any(is_within(n, each) for each in free)}
            key = repr([run.method, fixed]) if free else name
        keys.append(key)
        shortest[key] = min(shortest.get(key, name), name, key=len)
    return [shortest[key] for key in keys]


def _join_baselines(entries: Sequence[Entry], found: Sequence[Values]) -> None:
    """Give a row its value of the one setting that it lacks to be paired with other rows."""
    rows = {frozenset(varied.items()) for varied in found}
    lacking = {frozenset(v.items() - {pair}): pair[0] for v in found for pair in v.items()}
    for entry, varied in zip(entries, found, strict=True):
        row = frozenset(varied.items())
        if (name := lacking.get(row)) and name not in entry._record.tuned:
            text = fixed_value(entry, name)
            if text and row | {(name, text)} not in rows:
                varied[name] = text
