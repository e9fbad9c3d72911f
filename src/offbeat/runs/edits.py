"""Tell the seeds of one experiment from runs before and after an edit."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from ..experiments.config_diff import (
    BACKWARD_SETTING,
    COMPUTATION_SETTINGS,
    COUNTS_SETTING,
    IN_STEP_SETTING,
    differing_settings,
    is_within,
    settings,
    without_addresses,
    without_folders,
)
from ..experiments.description import default_of
from ..experiments.identity.input_record import InputRecord, code_change, loss_change
from ..experiments.identity.variable_record import variable_change
from ..migrations.printed_values import keep_printed_numbers
from ..util.notices import with_advice
from .budget_rule import depends_on_rule
from .evaluation_rule import is_in_step, mixed_evaluation_notes
from .origins import origin_of
from .outcome import History

_Differ = Callable[[History, History], object]
_VERSIONS = "Runs with equal settings are separate versions, since {}."
_BY_CODE = _VERSIONS.format("their code or parameter shapes differ")
_BY_VARIABLE = _VERSIONS.format("their code read other values of a variable")
_BY_LOSS = _VERSIONS.format("the settings of their loss modules differ")
_BY_RULE = _VERSIONS.format(f"they differ in {IN_STEP_SETTING}")
RESULT_NOTE = _VERSIONS.format("one seed gave different results")
ORDER_NOTE = with_advice(
    f"{RESULT_NOTE} Their order decided which are averaged",
    "to name the groups yourself, pass a dict from names to lists of runs.",
)
_NOT_DATA = (
    "problem.batch_size",
    "problem.micro_batch_size",
    "problem.model_factory",
    "problem.loss_function",
)


def split_at_edits(
    runs: Sequence[History], members: Sequence[int], *, is_named: bool = False
) -> tuple[list[list[int]], list[str]]:
    """Split the indices of runs with equal settings into versions, and return notes on why.

    Versions are in order of appearance, or as their sweep or comparison lists them.

    Runs are separate versions if their code, loss, variables or `evaluate_in_step` differ, if a
    sweep or comparison gave them different functions or data, or if simulations with one seed have
    different results.
    Variables do not separate a group that `is_named` by the user. Nor does data alone, so each seed
    may draw its own split. Code that a function imports in its body is not compared. Different
    seeds may also differ in the `COMPUTATION_SETTINGS`, such as `threads`.
    """
    origins = {k: origin_of(runs[k]) for k in members}
    varied = _with_several_values((each.source, each.values) for each in origins.values())
    rows = defaultdict[object, list[list[int]]](list)
    for k in members:
        rows[tuple(map(origins[k].values.get, varied))].append([k])
    by_code = [part for row in rows.values() for part in _join(runs, row, _differ_in_code)]
    by_loss = _split(runs, by_code, _differ_in_loss)
    by_variable = by_loss if is_named else _split(runs, by_loss, _variable_change)
    by_rule = _split(runs, by_variable, lambda one, other: is_in_step(one) != is_in_step(other))
    versions = [
        version
        for part in by_rule
        for version in _join(runs, _repetitions(runs, part), _differ_in_result)
    ]
    notes = [_VERSIONS.format(f"they differ in {', '.join(varied)}")] if varied else []
    notes += [_BY_CODE] if len(by_code) > len(rows) else []
    notes += [_BY_LOSS] if len(by_loss) > len(by_code) else []
    notes += [_BY_VARIABLE] if len(by_variable) > len(by_loss) else []
    notes += [_BY_RULE] if len(by_rule) > len(by_variable) else []
    if len(versions) > len(by_rule):
        sources = [{origins[k].source for k in version} for version in versions]
        are_whole = all(len(each) == 1 and None not in each for each in sources)
        notes.append(RESULT_NOTE if are_whole else ORDER_NOTE)
    starts = {origins[k].source: k for k in reversed(members) if origins[k].source}

    def place(version: list[int]) -> tuple[int, int, int]:
        origin = origins[version[0]]
        return starts.get(origin.source, version[0]), origin.position, version[0]

    return sorted(versions, key=place), notes


def stage_names(runs: Sequence[History], versions: Sequence[Sequence[int]]) -> list[str]:
    """Name versions by their progress if they are results of the same live runs, or return []."""
    by_seed = [{runs[k].description.seed: runs[k] for k in version} for version in versions]
    for ours, theirs in itertools.combinations(by_seed, 2):
        if ours.keys() != theirs.keys() or not all(_are_stages(ours[s], theirs[s]) for s in ours):
            return []
    ends = [runs[version[0]].metrics[-1] for version in versions]
    for template in (
        "after {0.epoch:.3g} epochs",
        "after {0.samples} samples",
        "after {0.steps} steps",
    ):
        names = [template.format(end) for end in ends]
        if len(set(names)) == len(names):
            return names
    return []


def _are_stages(one: History, other: History) -> bool:
    """Return whether one run was paused, and its minibatch losses are the first of the other's."""
    early, late = sorted(
        (one, other), key=lambda run: (run.metrics[-1].samples, run.metrics[-1].steps)
    )
    start, whole = early.trace.gradients["loss"], late.trace.gradients["loss"]
    return early.stop == "interrupted" and np.array_equal(
        start, whole[: len(start)], equal_nan=True
    )


def edit_notes(runs: Sequence[History], notes: Iterable[str], is_named: bool = False) -> list[str]:
    """Return the `notes` of `split_at_edits`, and name an edit between any two of the runs.

    With `is_named`, the user has named the groups, so another value of a variable is no edit.
    """
    notes = list(dict.fromkeys(notes))
    by_code = defaultdict[str, list[History]](list)
    for run in runs:
        record = _record_of(run) or {}
        by_code[repr([record.get("code"), record.get("variables")])].append(run)
    for before, after in itertools.combinations(by_code.values(), 2):
        change = code_change(_record_of(before[0]), _record_of(after[0]))
        change = change if is_named else change or _variable_change(before[0], after[0])
        if change and not _are_rows_of_one_source(before, after):
            others = [note for note in notes if note not in (_BY_CODE, _BY_VARIABLE)]
            return [f"Between these runs, {change}.", *others]
    return notes


def _are_rows_of_one_source(ours: Sequence[History], theirs: Sequence[History]) -> bool:
    """Return whether a sweep or comparison has both in separate rows, and so varied their code."""
    one, other = (
        {(origin.source, origin.position) for origin in map(origin_of, runs) if origin.source}
        for runs in (ours, theirs)
    )
    return one.isdisjoint(other) and not dict(one).keys().isdisjoint(dict(other))


def data_notes(
    runs: Sequence[History], varied: Collection[str] = (), tuned: Collection[str] = ()
) -> list[str]:
    """Return a note if one seed has different data, and no setting of the problem was varied."""
    names = _differing_data(runs, varied, tuned)
    is_mixed = len({_machine_of(run) for run in runs}) > 1
    is_doubtful = is_mixed and names and not _differing_data(runs, varied, tuned, surely=True)
    doubt = ", perhaps only because their machines round differently" if is_doubtful else ""
    note = f"Runs with the same seed have different data in {' and '.join(names)}{doubt}"
    return [note] if names else []


def require_same_data(
    runs: Sequence[History], varied: Collection[str], tuned: Collection[str]
) -> None:
    """Raise ValueError if there is one of the `data_notes`, and rounding cannot explain it."""
    names = [] if _have_one_source(runs) else _differing_data(runs, varied, tuned, surely=True)
    if names:
        raise ValueError(
            "these runs are not comparable: runs with the same seed have different data in "
            f"{' and '.join(names)} (if intended, pass --varying problem)"
        )


def _differing_data(
    runs: Sequence[History], varied: Collection[str], tuned: Collection[str], surely: bool = False
) -> list[str]:
    """With `surely`, compare floating-point data only between the runs of one machine."""
    scoped: list[tuple[object, Mapping[str, object]]] = []
    for run in runs:
        record = _record_of(run) or {}
        seed = run.description.seed
        machine = _machine_of(run) if surely else None
        scoped.append(((seed, machine, "sample"), record.get("data", {})))
        for name, (floats, others) in record.get("all_data", {}).items():
            scoped += [((seed, machine), {name: floats}), (seed, {name: others})]
    names = _with_several_values(scoped)
    if not names:
        return []
    first, *flats = comparable_settings(runs)
    differing = {name for flat in flats for name in differing_settings(first, flat)} - {*tuned}
    swept = {name for run in runs for name in origin_of(run).values}
    causes = [name for name in (*varied, *differing, *swept) if name not in _NOT_DATA]
    return [] if any(is_within(name, "problem") for name in causes) else names


def _machine_of(run: History) -> tuple[object, ...]:
    versions = _versions_of(run)
    return (_record_of(run) or {}).get("processor"), versions.get("torch"), versions.get("numpy")


def machine_notes(runs: Sequence[History]) -> list[str]:
    """Return notes on what may differ unseen between runs from different installations.

    For example, one seed may have run under two releases of PyTorch, which can draw other weights.
    """
    notes = mixed_evaluation_notes(runs)
    releases = defaultdict[int, set[str]](set)
    for run in runs:
        if version := _versions_of(run).get("torch"):
            releases[run.description.seed].add(version.partition("+")[0])
    if mixed := sorted({each for found in releases.values() if len(found) > 1 for each in found}):
        notes.append(
            f"Runs with the same seed come from PyTorch {' and '.join(mixed)}, so their initial "
            "weights may differ"
        )
    records = [r for r in map(_record_of, runs) if r and any(r.get("code", {}).values())]
    pythons = {python for record in records for python in record["code"]}
    if len(pythons) > 1 and not all(map(_has_syntax, records)):
        is_earlier = any("syntax" not in record for record in records)
        cause = "are from an earlier release" if is_earlier else "had no access to its source"
        notes.append(
            "These runs used different versions of Python, and their code cannot be compared, "
            f"since some {cause}"
        )
    return notes


def comparable_settings(
    runs: Sequence[History], tuned: Collection[str] = ()
) -> list[dict[str, Any]]:
    """Return each run's mode and settings, with one spelling for all copies of the same code.

    A file's directory differs in a copy of the project, and each lambda has its own address. A
    default that one run saved and another omitted is given to both.
    """
    first: dict[str, Any] = {}
    flats: list[dict[str, Any]] = []
    for run in runs:
        flat = {"mode": run.mode} | settings(run.description.config)
        flat.pop("problem.save_frozen", None)  # It changes only what is stored.
        flat.pop(IN_STEP_SETTING, None)  # `split_at_edits` separates the runs that it affects.
        for name, value in flat.items():
            if "at 0x" in repr(value):
                flat[name] = first.setdefault(without_addresses([name, value]), value)
            elif (bare := without_folders(value)) != value:
                flat[name] = first.setdefault(repr([name, bare, _shapes_of(run)]), value)
        flats.append(flat)
    for name in dict.fromkeys(name for flat in flats for name in flat):
        saved = [flat[name] for flat in flats if isinstance(flat.get(name), int | float)]
        for flat in flats:
            if saved and name not in flat and (default := default_of(flat, name)) in saved:
                flat[name] = saved[saved.index(default)]
    keep_printed_numbers(flats)
    if any(BACKWARD_SETTING in flat for flat in flats):  # Compare it with what the others used.
        for run, flat in zip(runs, flats, strict=True):
            cluster = (run.description.config | getattr(run, "resolved", {}))["cluster"]
            flat[BACKWARD_SETTING] = float(cluster.get("backward", 0))
    _ignore_rule_unless_compared(runs, flats, tuned)
    return flats


def _ignore_rule_unless_compared(
    runs: Sequence[History], flats: Sequence[dict[str, Any]], tuned: Collection[str]
) -> None:
    """Keep `budget.counts` only if two runs differ in nothing else, except in `tuned` settings.

    It must also be able to affect them, unless their sweep or comparison varied it.
    """
    free = (COUNTS_SETTING, *COMPUTATION_SETTINGS, *tuned)
    rules: dict[str, set[str | None]] = {}
    affected = set[str]()
    for run, flat in zip(runs, flats, strict=True):
        others = repr(sorted((n, v) for n, v in flat.items() if n not in free))
        rules.setdefault(others, set()).add(flat.get(COUNTS_SETTING))
        if depends_on_rule(run) or COUNTS_SETTING in origin_of(run).values:
            affected.add(others)
    if all(len(rules[others]) == 1 for others in affected):
        for flat in flats:
            flat[COUNTS_SETTING] = None


def _with_several_values(scoped: Iterable[tuple[object, Mapping[str, object]]]) -> list[str]:
    """Return the names that have several values within one scope."""
    seen = defaultdict[tuple[object, str], set[object]](set)
    for scope, values in scoped:
        for name, value in values.items():
            seen[scope, name].add(value)
    return list(dict.fromkeys(name for (_, name), found in seen.items() if len(found) > 1))


def _repetitions(runs: Sequence[History], members: Sequence[int]) -> list[list[int]]:
    """Put the k-th runs of all seeds together if each has equally many, or else leave all apart."""
    by_seed = defaultdict[int, list[int]](list)
    for k in members:
        by_seed[runs[k].description.seed].append(k)
    if len(set(map(len, by_seed.values()))) > 1:
        return [[k] for k in members]
    return [list(block) for block in zip(*by_seed.values(), strict=True)]


def _split(runs: Sequence[History], parts: list[list[int]], differ: _Differ) -> list[list[int]]:
    return [each for part in parts for each in _join(runs, ([k] for k in part), differ)]


def _join(runs: Sequence[History], blocks: Iterable[list[int]], differ: _Differ) -> list[list[int]]:
    """Join blocks of indices into versions in which no two runs `differ`."""
    versions: list[list[int]] = []
    for block in blocks:
        # If a block fits several versions, it joins the one with the latest run.
        for version in sorted(versions, key=max, reverse=True):
            if not any(differ(runs[other], runs[k]) for other in version for k in block):
                version.extend(block)
                break
        else:
            versions.append(block)
    return [sorted(version) for version in versions]


def _differ_in_code(one: History, other: History) -> bool:
    ours, theirs = _record_of(one) or {}, _record_of(other) or {}
    if pythons := ours.get("code", {}).keys() & theirs.get("code", {}).keys():
        is_edited = any(ours["code"][python] != theirs["code"][python] for python in pythons)
    elif _has_syntax(ours) and _has_syntax(theirs):
        is_edited = ours["syntax"] != theirs["syntax"]
    else:
        is_edited = code_change(ours, theirs) is not None
    return is_edited or _shapes_of(one) != _shapes_of(other)


def _has_syntax(record: InputRecord) -> bool:
    """Return whether a run recorded the syntax of all of its definitions."""
    names = {name for code in record.get("code", {}).values() for name in code}
    return "syntax" in record and names <= record["syntax"].keys()


def _differ_in_loss(one: History, other: History) -> bool:
    return loss_change(_record_of(one), _record_of(other)) is not None


def _variable_change(one: History, other: History) -> str | None:
    if _have_one_source([one, other]):
        return None
    seeds = one.description.seed, other.description.seed
    return variable_change(_record_of(one) or {}, _record_of(other) or {}, seeds)


def _have_one_source(runs: Iterable[History]) -> bool:
    """Return whether the runs are of one sweep or comparison, which has checked their inputs."""
    sources = {origin_of(run).source for run in runs}
    return len(sources) == 1 and None not in sources


def _differ_in_result(one: History, other: History) -> bool:
    if one.mode != "simulated" or one.description.seed != other.description.seed:
        return False
    ends = [
        [(r.loss, r.parameter_norm, r.samples) for r in run.metrics[-1:]] for run in (one, other)
    ]
    return all(ends) and not np.allclose(ends[0], ends[1], rtol=1e-6, atol=0, equal_nan=True)


def _record_of(run: History) -> InputRecord | None:
    return getattr(run, "inputs", None)  # Only a `Run` has one.


def _versions_of(run: History) -> Mapping[str, str]:
    return getattr(run, "_versions", {})


def _shapes_of(run: History) -> list[tuple[int, ...]]:
    layout = getattr(run, "layout", None)
    return [] if layout is None else list(map(tuple, layout.shapes))
