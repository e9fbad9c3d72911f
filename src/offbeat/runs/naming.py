"""Group runs that differ only in their seed, and name each group by its distinctive settings.

Reports and comparisons use these names in legends and tables. For example, six runs with two
learning rates and three seeds become two groups, "AsyncSGD, lr 0.1" and "AsyncSGD, lr 0.01".
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ..experiments.config_diff import (
    COMPUTATION_SETTINGS,
    format_setting,
    is_within,
    settings,
    without_folders,
)
from ..experiments.description import config_label, default_of
from ..util.labels import label
from ..util.long_lists import ShortLists
from .edits import ORDER_NOTE, comparable_settings, split_at_edits, stage_names
from .outcome import History

LR_SETTING, SLOW_SETTING = "optimizer.lr", "cluster.slow"
NOT_IN_NAMES = ("mode", "seed", *COMPUTATION_SETTINGS, "problem.arguments")
"""Settings left out of names: they only affect how a run is computed, or are added separately."""
MODE_SUFFIXES = {"processes": "real", "loop": "real", "replay": "replay", "predicted": "predicted"}
"""The suffix that each mode adds to a group's name."""
MAX_SETTINGS_IN_NAME = 4

_SETTING_LABELS = {LR_SETTING: "learning rate", "cluster.compute.seconds": "seconds per gradient"}
_DISPLAY_LABELS = {SLOW_SETTING: "worker speeds", "schedule.epochs": "schedule's epochs"}
"""Labels that differ from those in `value_key`."""
_REAL_SETTINGS = ("workers", "faults", "all_reduce")
"""The fields of a cluster that affect every real run."""
_INJECTED_SETTINGS = ("compute", "computes", "slow", "balance_batches")
"""Those that affect it only with `inject`."""
_FUNCTION = re.compile(r"<function (?:\S*\.)?(\S+) at 0x\w+>")
"""How a config names a local function."""
_BETWEEN_OPTIONS = re.compile(r" (?=--?[a-zA-Z]|[\w.]+=)")


@dataclass(frozen=True)
class Group:
    """Runs that differ only in their seed.

    Args:
        members: the indices of the group's runs among the given runs.
        values: the settings that differ between groups with the same problem, as text.
        problem: a key that is equal for groups that are shown together.
        version: such as "version 2", if other runs have these settings but cannot be its seeds.
            A stage of a live run has its progress instead, such as "after 2 epochs".
        notes: why there are several versions.
    """

    name: str
    problem: str
    members: list[int]
    values: dict[str, str]
    version: str = ""
    notes: Sequence[str] = ()


def group_runs(
    runs: Sequence[History],
    labels: Sequence[str] | None = None,
    *,
    ignored: Collection[str] = (),
    tuned: Collection[str] = (),
    by_problem: bool = True,
    are_named: bool = False,
) -> list[Group]:
    """Return the groups in the order of their first runs. Their names need not be distinct.

    Runs that `split_at_edits` separates form numbered groups, unless they have `stage_names`.

    Args:
        labels: a base name for each run, to which distinguishing settings are appended. Default:
            the label of its method.
        ignored: other settings that may differ within a group.
        tuned: settings that were selected for each group, and so do not define it.
        by_problem: whether each problem is shown separately, so that names need not mention it.
        are_named: whether the user chose the `labels`, so that variables may differ under one.
    """
    labels = labels or [run.description.label for run in runs]
    flats = comparable_settings(runs, tuned)

    def alike(indices: Iterable[int], free: Collection[str]) -> list[list[int]]:
        by_settings: dict[str, list[int]] = {}
        for k in indices:
            compared = {n: v for n, v in flats[k].items() if n not in ("seed", *ignored, *free)}
            key = json.dumps([labels[k], compared], sort_keys=True, default=str)
            by_settings.setdefault(key, []).append(k)
        return list(by_settings.values())

    experiments: list[list[int]] = []
    for members in alike(range(len(runs)), COMPUTATION_SETTINGS):
        # If a seed is repeated with another backend or device, those are what is being compared.
        repeats_seed = len({runs[k].description.seed for k in members}) < len(members)
        experiments += alike(members, ()) if repeats_seed else [members]
    problems: dict[str, list[list[int]]] = {}
    for members in experiments:
        problem = problem_key(runs[members[0]], flats[members[0]]) if by_problem else ""
        problems.setdefault(problem, []).append(members)
    groups: list[Group] = []
    for problem, index_lists in problems.items():
        firsts = [runs[members[0]] for members in index_lists]
        shown = [without_folders(flats[members[0]]) for members in index_lists]
        base_names = [labels[members[0]] for members in index_lists]
        names, values = _name_groups(firsts, shown, base_names, tuned)
        for run, name, members, varied in zip(firsts, names, index_lists, values, strict=True):
            versions, notes = split_at_edits(runs, members, is_named=are_named)
            stages = stage_names(runs, versions) if notes == [ORDER_NOTE] else []
            notes = [] if stages else notes
            for number, indices in enumerate(versions, 1):
                version = f"version {number}" if len(versions) > 1 else ""
                version = stages[number - 1] if stages else version
                title = _with_mode(f"{name}, {version}" if version else name, run.mode)
                edited = {"progress" if stages else "code": version} if version else {}
                groups.append(Group(title, problem, indices, varied | edited, version, notes))
    return sorted(groups, key=lambda group: group.members[0])


def _with_mode(name: str, mode: str) -> str:
    """Add a mode's suffix to a name, as in "SGD (real)" or "SGD (balanced, real)"."""
    if mode not in MODE_SUFFIXES:
        return name
    has_remark = re.search(r" \([a-z]+\)$", name)
    return (f"{name[:-1]}, " if has_remark else f"{name} (") + f"{MODE_SUFFIXES[mode]})"


def settings_of(run: History) -> dict[str, Any]:
    """Return a run's mode and its settings by their dotted names."""
    return {"mode": run.mode} | settings(run.description.config)


def problem_key(run: History, comparable: Mapping[str, Any] | None = None) -> str:
    """Return a key that is equal for runs with the same problem and evaluation split.

    `comparable` is the run's entry of `comparable_settings`, if copies should count as equal.
    """
    # Runs with different script arguments or batch sizes still count as one problem.
    flat = {n: v for n, v in (comparable or settings_of(run)).items() if is_within(n, "problem")}
    flat.pop("problem.arguments" if run.description.is_script else "problem.batch_size", None)
    flat["data_version"] = run.description.config.get("data_version")
    return json.dumps([run.description.evaluate_on, flat], default=str)


def setting_label(name: str) -> str:
    """Return a setting's name in words, such as "batch size" for "problem.batch_size"."""
    return _DISPLAY_LABELS.get(name) or _short_name(name)


def _short_name(name: str) -> str:
    return _SETTING_LABELS.get(name) or name.rpartition(".")[2].replace("_", " ")


def value_key(name: str, text: str) -> str:
    """Return a setting with its value as written, such as "batch size 64", "lr 0.1" or "Ring".

    The folders of a comparison are named after this, so it must not change.
    """
    is_name = name == "method" or _is_class_label(text)
    return text if is_name else f"{'lr' if name == LR_SETTING else _short_name(name)} {text}"


def value_label(name: str, text: str) -> str:
    """Like `value_key`, but with mappings in words."""
    words = value_words(name, text)
    if words == text and name in _DISPLAY_LABELS:
        return f"{setting_label(name)} {text}"
    return value_key(name, text) if words == text else words


def value_words(name: str, text: str) -> str:
    """Put a value into words if it is empty or has a mapping, and otherwise return its text."""
    if text in ("", "{}", "[]"):
        return "no slow workers" if name == SLOW_SETTING else f"no {setting_label(name)}"
    if name == SLOW_SETTING and (pairs := re.findall(r"(\d+)\W*: *([\d.e+-]+)", text)):
        ranks, factors = [rank for rank, _ in pairs], [f"{float(f):g}\u00d7" for _, f in pairs]
        subject = f"worker {ranks[0]} is" if len(ranks) == 1 else f"workers {', '.join(ranks)} are"
        return f"{subject} {', '.join(factors if len({*factors}) > 1 else factors[:1])} slower"
    if not text.startswith(("{", "[{")):
        return text
    # For example, "[{kind: crash, rank: 1}]" becomes "faults: kind crash, rank 1".
    entries = re.sub(r"}, *(?={)", "; ", text).removeprefix("[").removesuffix("]")
    return f"{setting_label(name)}: {re.sub('[{}:]', '', entries)}"


def without_replaced(setting: str, text: str, replaced: Collection[str]) -> str:
    """Return the text of a setting's value without the arguments that `replaced` overrides.

    With "optimizer.lr", the optimizer "SGD(lr=0.01, momentum=0.9)" becomes "SGD(momentum=0.9)".
    """
    is_affected = any(name.startswith(f"{setting}.") for name in replaced)
    if not (is_affected and (call := re.fullmatch(r"([^(]+)\((.*)\)", text))):
        return text
    arguments: list[str] = []
    for part in re.split(r", *(?=\w+=)", call[2]):
        is_nested = arguments and arguments[-1].count("(") > arguments[-1].count(")")
        arguments.append(f"{arguments.pop()}, {part}" if is_nested else part)
    kept = [
        key + equals + without_replaced(f"{setting}.{key}", value, replaced)
        for key, equals, value in (argument.partition("=") for argument in arguments)
        if f"{setting}.{key}" not in replaced
    ]
    return f"{call[1]}({', '.join(kept)})" if kept else call[1]


def _is_class_label(text: str) -> bool:
    """Return whether a value looks like "Ring" or "SGD(momentum=0.9)"."""
    return re.fullmatch(r"(?!True$|False$)[A-Z]\w*(\(.*\))?", text) is not None


def _name_groups(
    runs: Sequence[History],
    flats: Sequence[Mapping[str, Any]],
    labels: Sequence[str],
    tuned: Collection[str],
) -> tuple[list[str], list[dict[str, str]]]:
    """Return the name and the `values` of each group, given its first run and its settings.

    A name has the settings that differ between runs of the same method. `values` has those that
    differ between any runs, and the method if that differs too.
    """
    one_category = [""] * len(runs)
    values = _differences(flats, one_category, tuned)
    methods = _labels_with_defaults(runs, labels, flats)
    within_method = _differences(flats, methods, tuned)
    names = list(map(_join_name, methods, within_method))
    has_custom_labels = list(labels) != [run.description.label for run in runs]
    if has_custom_labels or len({run.description.method for run in runs}) > 1:
        others = _differences(flats, one_category, [*tuned, "method"])
        values = [
            {"method": name} | varied | {k: v for k, v in own.items() if k.startswith("method.")}
            for name, varied, own in zip(methods, others, within_method, strict=True)
        ]
    elif all(any(map(_is_class_label, varied.values())) for varied in values):
        # The groups share a method and differ in a class, so "Ring" and "Complete" are enough.
        names = [_join_name("", varied) for varied in values]
    short = ShortLists(text for k, name in enumerate(names) for text in (name, *values[k].values()))
    values = [{name: short(text) for name, text in varied.items()} for varied in values]
    return _append_script_arguments(list(map(short, names)), flats), values


def _join_name(first: str, values: Mapping[str, str]) -> str:
    """Join `first` and the first few settings into a name, such as "DPSGD, Ring, lr 0.1"."""
    classes_first = sorted(values, key=lambda name: not _is_class_label(values[name]))
    phrases = [value_label(name, values[name]) for name in classes_first if values[name]]
    return ", ".join(filter(None, [first, *phrases[:MAX_SETTINGS_IN_NAME]]))


def _differences(
    flats: Sequence[Mapping[str, Any]], categories: Sequence[str], hidden: Collection[str]
) -> list[dict[str, str]]:
    """Return, for each run, the settings in which it differs from other runs of its category.

    `flats` has each run's settings by dotted name, and `categories` a key for each run, such as its
    method. Settings under `hidden` are left out.

    A class's arguments are compared only between runs that use that class. Non-default numbers that
    those runs share are appended to the class name, as in "SGD(momentum=0.9)".
    """
    names = dict.fromkeys(name for flat in flats for name in flat)
    names = [n for n in names if not any(is_within(n, field) for field in (*NOT_IN_NAMES, *hidden))]
    # Values are comparable if they have the same key. A run's row has (name, key, value) triples.
    values_seen: dict[object, set[str]] = defaultdict(set)
    rows: list[list[tuple[str, object, str]]] = []
    for flat, category in zip(flats, categories, strict=True):
        row: list[tuple[str, object, str]] = []
        for name in names:
            # The classes that the setting belongs to, such as SGD for "optimizer.momentum".
            owners = repr([flat.get(name[: dot.start()]) for dot in re.finditer(r"\.", name)])
            key, text = (name, category, owners), _value_text(flat, name)
            if not _takes_effect(flat, name):
                if name != SLOW_SETTING:
                    continue
                text = ""  # It still differs from the runs that have slow workers.
            values_seen[key].add(text)
            row.append((name, key, text))
        rows.append(row)
    # Keep the settings that have more than one value among comparable runs.
    differences = [
        {name: text for name, key, text in row if len(values_seen[key]) > 1} for row in rows
    ]
    for flat, varied in zip(flats, differences, strict=True):
        shared = [name for name in names if name not in varied and name != LR_SETTING]
        _append_shared_arguments(varied, flat, shared)
    return differences


def _takes_effect(flat: Mapping[str, Any], name: str) -> bool:
    """Return False for a setting that runs of this mode ignore."""
    owner, *fields = name.split(".")
    if flat.get("mode") not in ("processes", "replay"):
        return name != "inject"
    used = _REAL_SETTINGS + (_INJECTED_SETTINGS if flat.get("inject") else ())
    return owner != "cluster" or fields[0] in used


def _append_shared_arguments(
    varied: dict[str, str], flat: Mapping[str, Any], shared: Sequence[str]
) -> None:
    """Extend each class name in `varied` by its non-default numbers among the `shared` settings."""
    for owner in (name for name, text in varied.items() if _is_class_label(text)):
        changed = [
            f"{name.rpartition('.')[2]}={label(flat[name])}"
            for name in shared
            if name.rpartition(".")[0] == owner and _is_non_default_number(flat, name)
        ]
        if changed:
            varied[owner] += f"({', '.join(changed)})"


def _is_non_default_number(flat: Mapping[str, Any], name: str) -> bool:
    value = flat.get(name)
    return isinstance(value, int | float) and value != default_of(flat, name)


def _value_text(flat: Mapping[str, Any], name: str) -> str:
    """Return a setting's value or else its default, or "" if it has neither."""
    value = flat[name] if name in flat else default_of(flat, name)
    if value is None or value in ("", [], {}):
        return ""
    if isinstance(value, str) and (function := _FUNCTION.fullmatch(value)):
        return function[1]
    return format_setting({name: value}, name) if isinstance(value, str) else config_label(value)


def _labels_with_defaults(
    runs: Sequence[History], labels: Sequence[str], flats: Sequence[Mapping[str, Any]]
) -> list[str]:
    """Add to each method's label the default values that other runs of that method change.

    Beside "LocalSGD(local_steps=4)", a plain "LocalSGD" thus shows its own `local_steps` too.
    """
    extended: list[str] = []
    custom = {text for run, text in zip(runs, labels, strict=True) if text != run.description.label}
    differences = _differences(flats, [run.description.method for run in runs], ())
    for text, varied in zip(labels, differences, strict=True):
        name, _, arguments = text.removesuffix(")").partition("(")
        missing: list[str] = []
        if text not in custom:  # Leave a custom label as it is.
            for setting, value in varied.items():
                key = setting.removeprefix("method.")
                is_method_argument = key != setting and key.isidentifier()
                if is_method_argument and value and not re.search(rf"\b{key}=", arguments):
                    missing.append(f"{key}={value}")
        extended.append(
            f"{name}({', '.join(filter(None, [arguments, *missing]))})" if missing else text
        )
    return extended


def _append_script_arguments(names: Sequence[str], flats: Sequence[Mapping[str, Any]]) -> list[str]:
    """Append the script arguments that differ between runs that would otherwise share a name."""
    options = [_BETWEEN_OPTIONS.split(str(flat.get("problem.arguments", ""))) for flat in flats]
    extended: list[str] = []
    for name, run_options in zip(names, options, strict=True):
        peers = [each for each, other in zip(options, names, strict=True) if other == name]
        varied = [text for text in run_options if text and any(text not in each for each in peers)]
        extended.append(", ".join([name, *varied[:MAX_SETTINGS_IN_NAME]]))
    return extended
