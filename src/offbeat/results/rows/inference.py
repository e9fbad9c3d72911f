"""Infer what no `Record` has: the settings that tell loose runs, or several results, apart."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from ...experiments.config_diff import NOT_SET, is_within, settings
from ...experiments.description import format_or_default
from ...runs.naming import LR_SETTING, without_replaced
from ...util.labels import label
from .baselines import choose_baseline
from .build_provenance import with_record
from .entries import Entry
from .one_machine import is_one_machine, needs_several_workers
from .provenance import Record, Values
from .settings import BATCH_SIZE

_VERSION = re.compile(r", version \d+$")


def complete_records(entries: Sequence[Entry], asked: str = "") -> list[Record]:
    """Return the entries' records, with the method and the settings passed to `compare_runs`.

    `asked` is the setting whose effect is wanted.
    """
    if len({repr(entry._record.varied) for entry in entries}) == len(entries):
        # The recorded values tell the versions apart, so these are not different methods.
        entries = [replace(e, label=_VERSION.sub("", e.label)) for e in entries]
    entries = [_as_asked(entry, asked) for entry in entries]
    found: list[Values] = []
    for entry, method in zip(entries, _method_names(entries), strict=True):
        varied = entry._record.varied
        known = [*varied, *entry._record.tuned]
        others = {n: v for n, v in entry.varying.items() if not any(is_within(n, k) for k in known)}
        found.append(({} if "method" in varied else {"method": method}) | varied | others)
    if asked != LR_SETTING:
        _number_versions(entries, found)
    found = _with_rates(entries, found)
    _join_baselines(entries, found)
    return [replace(e._record, varied=varied) for e, varied in zip(entries, found, strict=True)]


def baseline_method(entries: Sequence[Entry], records: Sequence[Record]) -> str | None:
    """Return the method that is the default reference. In a sweep, the first one listed is."""
    sources = {record.position[:1] for record in records}
    if len(sources) == 1 and records[0].is_swept and not any(r.is_baseline for r in records):
        return None
    return records[entries.index(choose_baseline(entries, None))].varied["method"]


def fixed_value(entry: Entry, name: str) -> str | None:
    """Return a row's value of a setting that only other rows vary or tune, if it applies."""
    if not entry.runs or (is_one_machine(entry.runs[0]) and needs_several_workers(name)):
        return None
    flat = settings(entry.runs[0].description.config)
    text = format_or_default(flat, name)
    return None if text == NOT_SET or (name == BATCH_SIZE and flat.get("full_batch")) else text


def _as_asked(entry: Entry, asked: str) -> Entry:
    """Return the entry without the recorded settings that its label or `asked` stands for."""
    if entry.trials and not entry._record.tuned:
        # The user built it.
        entry = with_record(entry, 0, entry._record.request)
    record, varied = entry._record, dict(entry._record.varied)
    if entry.label != record.label:
        varied.pop("method", None)
    if asked == "method" and asked not in varied:
        # Read from a sweep's directory, a method's settings are only in its label.
        varied = {n: v for n, v in varied.items() if n in entry.varying or not is_within(n, asked)}
    elif asked in entry.varying and asked not in (*varied, *record.tuned):
        # It was passed to `compare_runs`, and may be a part of a recorded setting.
        varied = {name: text for name, text in varied.items() if not is_within(asked, name)}
    return replace(entry, _record=replace(record, varied=varied))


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


def _with_rates(entries: Sequence[Entry], found: Sequence[Values]) -> list[Values]:
    """A learning rate belongs to its row, unless nothing else tells two untuned rows apart."""
    rows = [dict(varied) for varied in found]
    if len({frozenset(varied.items()) for varied in rows}) < len(rows):
        for entry, varied in zip(entries, rows, strict=True):
            for name, text in {LR_SETTING: label(entry.rate), **entry.varying}.items():
                if not (entry._record.is_selected and name in entry._record.tuned):
                    varied.setdefault(name, text)
    return rows


def _number_versions(entries: Sequence[Entry], found: Sequence[Values]) -> None:
    """Number the rows of a method by their comparison, if nothing else tells two of them apart."""
    rows_found = [frozenset(varied.items()) for varied in _with_rates(entries, found)]
    counts = Counter(rows_found)
    # A row without a learning rate of its own also matches a row that has one.
    counts.update(row - {pair} for row in rows_found for pair in row if pair[0] == LR_SETTING)
    names = [_VERSION.sub("", varied["method"]) for varied in found]
    repeated = {name for name, row in zip(names, rows_found, strict=True) if counts[row] > 1}
    for method in repeated:
        rows = [k for k, name in enumerate(names) if name == method]
        # In joined results, a position has the number of the source and then that of the row.
        sources = sorted({entries[k]._record.position[:-1] for k in rows})
        for k in rows if len(sources) > 1 else ():
            number = sources.index(entries[k]._record.position[:-1]) + 1
            found[k]["method"] = f"{method}, version {number}"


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
