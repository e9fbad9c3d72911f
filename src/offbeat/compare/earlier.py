"""Give the rows of a comparison the values that an earlier comparison selected."""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

from ..experiments.config_diff import is_within, settings
from ..experiments.description import config_name
from ..experiments.experiment import Experiment
from ..experiments.identity.input_record import edits_since, part_change
from ..experiments.identity.other_machines import processor
from ..experiments.identity.variable_record import variable_change, variable_checksums
from ..experiments.parsing.assignments import create_from_settings
from ..experiments.serialization import to_config
from ..grid.cell_names import COMPARISON_MANIFEST, final_folders
from ..grid.manifest import config_changes, read_document
from ..results.ranking.results import Comparison
from ..results.reading.compare_runs import compare_runs
from ..results.rows.provenance import Values
from ..results.rows.settings import Candidate, has_setting, replace_nested
from ..runs.curves import OTHER_CODE
from ..runs.naming import LR_SETTING
from ..runs.run import Run, load_run
from ..textio import yaml12
from ..util.labels import label
from ..util.notices import NoteKind, join_names, of_kind, say, with_advice
from ..util.userfile import import_references
from .contest import TUNED_KEY
from .storage.directory import has_comparison

_MENTIONED = (
    *("method", "problem", "optimizer", "schedule"),
    *("delay", "delay_std", "clip_norm", "clip_mean"),
)
"""Settings on which the best learning rate depends, and which a call may change unawares."""


class _EarlierRow(NamedTuple):
    """A row with a selection. `experiment` is the config of its final runs, such as `run`."""

    name: str
    label: str
    varied: Values
    tuned: Values
    experiment: Mapping[str, Any]
    run: Run | None = None


def with_selected_values(
    rows: Mapping[str, Candidate], tuned: object, seeds: Sequence[int]
) -> dict[str, Candidate]:
    """Return each row with the selection of its match in a comparison or its directory.

    Raises:
        ValueError: if `tuned` cannot be read, or a row cannot take the values of exactly one row.
    """
    earlier = _read(tuned)
    matches = {name: _match(name, row, earlier) for name, row in rows.items()}
    selected = {name: _with_values(name, row, matches[name]) for name, row in rows.items()}
    if changes := [text for name, row in rows.items() for text in _changes(row, matches[name])]:
        say(
            f"tuned passes on only the values that it selected: {'; '.join(dict.fromkeys(changes))}"
        )
    marked = {name: _with_mark(row, matches[name], seeds) for name, row in selected.items()}
    for note in dict.fromkeys(note for row in marked.values() for note in row.notes):
        say(note)
    return marked


def _read(tuned: object) -> list[_EarlierRow]:
    if isinstance(tuned, str | PathLike):
        if not has_comparison(directory := Path(tuned)):
            raise ValueError(f"tuned is {directory}, which has no comparison; pass its directory")
        path = directory / COMPARISON_MANIFEST
        manifest = read_document(path) if path.is_file() else {}
        if TUNED_KEY in manifest:  # It has the values even if no run has finished.
            try:
                return _inherited_rows(manifest, final_folders(directory))
            except (LookupError, TypeError) as error:
                raise ValueError(f"cannot read {path}: it is incomplete") from error
        tuned = compare_runs(directory, varying=["seed"])
    if not isinstance(tuned, Comparison):
        raise ValueError(
            f"tuned has the type {type(tuned).__name__}; pass a Comparison or its directory"
        )
    return [
        _EarlierRow(
            name=entry.key or entry.label,
            label=entry.label,
            varied={name: entry.varying[name] for name in entry.varied},
            tuned=entry.tuned,
            experiment=entry.runs[0].description.config,
            run=entry.runs[0],
        )
        for entry in tuned.entries
        if entry.runs and entry._is_tuned
    ]


def _inherited_rows(
    manifest: Mapping[str, Any], folders: Mapping[str, Sequence[Path]]
) -> list[_EarlierRow]:
    shared = {"problem": manifest["experiment"]["problem"]}
    return [
        _EarlierRow(
            row["name"],
            *row["selection"],
            experiment=shared | row["experiment"],
            run=_saved_run(folders.get(row["name"], ())),
        )
        for row in manifest["rows"]
    ]


def _saved_run(folders: Sequence[Path]) -> Run | None:
    for folder in folders:
        with suppress(ValueError):  # The run is missing or damaged.
            return load_run(folder)
    return None


def _match(name: str, row: Candidate, earlier: Sequence[_EarlierRow]) -> _EarlierRow:
    """Return the earlier row with the same label and varied values. `row` may vary more."""
    if not earlier:
        raise ValueError("no row of tuned has a selection; pass a finished comparison that tuned")
    found = [e for e in earlier if e.label == row.label and e.varied.items() <= row.values.items()]
    found = [e for e in found if e.name == name] or found  # Its directory may have gained settings.
    if not found:
        raise ValueError(
            f"tuned has no selection for {name}; tune that row first, or pass the methods and "
            f"the varying of these rows: {join_names(each.name for each in earlier)}"
        )
    if len(found) > 1:
        raise ValueError(f"{len(found)} rows of tuned match {name}; pass one finished comparison")
    return found[0]


def _with_values(name: str, row: Candidate, match: _EarlierRow) -> Candidate:
    before, now = (config_name(each["optimizer"]) for each in (match.experiment, _config_of(row)))
    if before != now:
        raise ValueError(
            f"{name} was tuned with the optimizer {before}, but now has {now}; pass the same "
            "optimizer, or remove tuned to tune again"
        )
    for setting in match.tuned:
        if varied := [each for each in row.values if is_within(each, setting)]:
            raise ValueError(
                f"cannot vary {varied[0]}, since tuned has selected it for {row.label}; remove "
                "it from varying, or remove tuned to tune again"
            )
        if not has_setting(row, setting):
            raise ValueError(
                f"{name} lacks the setting {setting}, which tuned has selected; restore it, or "
                "remove tuned to tune again"
            )
    values = tuple((setting, _value(match, setting)) for setting in sorted(match.tuned))
    return row._replace(selection=(settings(match.experiment)[LR_SETTING], values))


def _changes(row: Candidate, match: _EarlierRow) -> list[str]:
    """Describe how a row differs from its match in `_MENTIONED`."""
    before, now = (
        {name: config[name] for name in _MENTIONED if name in config}
        for config in (match.experiment, _config_of(row))
    )
    changes = config_changes(before, now, free=[LR_SETTING, *match.tuned, *row.values])
    return [
        f"{text} in the row {row.label}" if is_within(name, "method") else text
        for name, text in changes.items()
    ]


def _with_mark(row: Candidate, match: _EarlierRow, seeds: Sequence[int]) -> Candidate:
    """Give a row a note if its code differs from that for which its values were selected."""
    if match.run is None:
        return row
    method = row.method
    for setting, value in row.selection[1] if row.selection else ():
        if is_within(setting, "method"):
            method = replace_nested(method, setting.partition(".")[2], value)
    edits = _edits(match.run, replace(row.experiment, method=method), seeds)
    if edits:
        fact = f"{OTHER_CODE}: {', '.join(dict.fromkeys(edits))}"
        note = with_advice(fact, "remove tuned to tune again", NoteKind.OTHER_CODE)
        return row._replace(notes=[note])
    # The match may itself have taken its values from before an edit.
    return row._replace(notes=of_kind(NoteKind.OTHER_CODE, match.run.notes))


def _edits(run: Run, experiment: Experiment, seeds: Sequence[int]) -> list[str]:
    """Name the code that was edited since a run, or else the variables that hold no seed."""
    parts = (part_change(run.inputs, experiment, part) for part in ("problem", "schedule"))
    edits = [*edits_since(run.inputs, experiment), *filter(None, parts)]
    now = {"variables": variable_checksums(experiment), "processor": processor()}
    changes = [variable_change(run.inputs or {}, now, [run.description.seed, k]) for k in seeds]
    return edits or (list(filter(None, changes[:1])) if all(changes) else [])


def _config_of(row: Candidate) -> Mapping[str, Any]:
    """Return a row's settings as a final run saves them, whose optimizer is always a partial."""
    own = {"method": row.method, "optimizer": partial(row.experiment.optimizer)}
    return to_config(row.experiment) | {name: to_config(value) for name, value in own.items()}


def _value(match: _EarlierRow, setting: str) -> Any:
    """Build a selected value from the config, since its text may be rounded."""
    text, config = match.tuned[setting], match.experiment
    with suppress(ValueError, ImportError, AttributeError):
        try:
            for part in setting.split("."):
                config = config.get("init_args", config)[part]
        except KeyError:  # A config may omit a default.
            config = yaml12.load(text)
        value: Any = config
        if isinstance(value, dict) and "class_path" in value:
            value = import_references(value)
            value = create_from_settings(pkgutil.resolve_name(value["class_path"]), "tuned", value)
        if label(value) == text:
            return value
    raise ValueError(
        f"cannot rebuild {setting}={text} from the settings that {match.name} saved; set it "
        "yourself, and tune without it"
    )
