"""Group runs that differ only in their seed, and name each group by its distinctive settings."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ..util.labels import label
from .config_diff import settings, shown, within, without_folders
from .description import config_label, default_of
from .outcome import History

RATE = "optimizer.lr"
UNNAMED = ("seed", "evaluator", "threads", "device", "fuse_conv", "problem.arguments")
"""Settings left out of names: they only affect how a run is computed, or are added separately."""
MARKS = {"processes": "real", "loop": "real", "replay": "replay", "predicted": "predicted"}
"""The suffix that each mode adds to a group's name."""
TOLD = 4
"""The maximum number of settings in a name."""

_WORDS = {RATE: "learning rate", "cluster.compute.seconds": "seconds per gradient"}
_BETWEEN_OPTIONS = re.compile(r" (?=--?[a-zA-Z]|[\w.]+=)")


@dataclass(frozen=True)
class Group:
    """Runs that differ only in their seed.

    Args:
        members: the indices of the group's runs among the given runs.
        values: the settings that differ between groups with the same problem, as text.
        problem: a key that is equal for groups that are shown together.
    """

    name: str
    problem: str
    members: list[int]
    values: dict[str, str]


def group_runs(
    runs: Sequence[History],
    labels: Sequence[str] | None = None,
    *,
    ignored: Collection[str] = (),
    tuned: Collection[str] = (),
    by_problem: bool = True,
) -> list[Group]:
    """Return the groups in the order of their first runs. Their names need not be distinct.

    Args:
        labels: a base name for each run, to which distinguishing settings are appended. Default:
            the label of its method.
        ignored: other settings that may differ within a group.
        tuned: settings that were selected for each group, and so do not define it.
        by_problem: whether each problem is shown separately, so that names need not mention it.
    """
    labels = labels or [run.description.label for run in runs]
    found: dict[str, list[int]] = {}
    for k, run in enumerate(runs):
        own = {n: v for n, v in settings_of(run).items() if n not in ("seed", *ignored)}
        found.setdefault(json.dumps([labels[k], own], sort_keys=True, default=str), []).append(k)
    problems: dict[str, list[list[int]]] = {}
    for members in found.values():
        problems.setdefault(problem_key(runs[members[0]]) * by_problem, []).append(members)
    groups: list[Group] = []
    for problem, some in problems.items():
        firsts = [runs[members[0]] for members in some]
        names, values = _names(firsts, [labels[members[0]] for members in some], tuned)
        for run, name, members, own in zip(firsts, names, some, values, strict=True):
            mark = MARKS.get(run.mode)
            groups.append(Group(f"{name} ({mark})" if mark else name, problem, members, own))
    return sorted(groups, key=lambda group: group.members[0])


def settings_of(run: History) -> dict[str, Any]:
    """Return a run's mode and its settings by their dotted names."""
    return {"mode": run.mode} | settings(run.description.config)


def problem_key(run: History) -> str:
    """Return a key that is equal for runs with the same problem and evaluation split."""
    flat = settings({"problem": run.description.config.get("problem")})
    flat.pop("problem.arguments" if run.description.is_script else "problem.batch_size", None)
    flat["data_version"] = run.description.config.get("data_version")
    return json.dumps([run.description.evaluate_on, flat], default=str)


def setting_label(name: str) -> str:
    """Return a setting's name in words, such as "batch size" for "problem.batch_size"."""
    return _WORDS.get(name) or name.rpartition(".")[2].replace("_", " ")


def value_label(name: str, text: str) -> str:
    """Return a setting's value in words, such as "batch size 64", "lr 0.1" or "Ring"."""
    is_name = name == "method" or _is_class(text)
    return text if is_name else f"{'lr' if name == RATE else setting_label(name)} {text}"


def _is_class(text: str) -> bool:
    return re.fullmatch(r"(?!True$|False$)[A-Z]\w*(\(.*\))?", text) is not None


def _names(
    runs: Sequence[History], labels: Sequence[str], tuned: Collection[str]
) -> tuple[list[str], list[dict[str, str]]]:
    """Return the name and the `values` of each group, given its first run."""
    flats = [settings(without_folders(run.description.config)) for run in runs]
    values = _differences(flats, [""] * len(runs), tuned)
    methods = _with_defaults(runs, labels, flats)
    names = list(map(_joined, methods, _differences(flats, methods, tuned)))
    has_own_names = list(labels) != [run.description.label for run in runs]
    if has_own_names or len({run.description.method for run in runs}) > 1:
        others = _differences(flats, [""] * len(runs), [*tuned, "method"])
        values = [{"method": name} | own for name, own in zip(methods, others, strict=True)]
    elif all(any(map(_is_class, own.values())) for own in values):
        # "Ring" and "Complete" are clear without their method, which captions name.
        names = [_joined("", own) for own in values]
    return _with_arguments(names, flats), values


def _joined(first: str, values: Mapping[str, str]) -> str:
    classes_first = sorted(values.items(), key=lambda item: not _is_class(item[1]))
    told = [value_label(name, text) for name, text in classes_first if text]
    return ", ".join(filter(None, [first, *told[:TOLD]]))


def _differences(
    flats: Sequence[Mapping[str, Any]], kinds: Sequence[str], hidden: Collection[str]
) -> list[dict[str, str]]:
    """Return, for each run, the settings in which it differs from other runs of the same kind.

    A class's arguments are compared only between runs that use that class. Non-default numbers that
    those runs share are appended to the class name, as in "SGD(momentum=0.9)".
    """
    names = dict.fromkeys(name for flat in flats for name in flat)
    names = [n for n in names if not any(within(n, field) for field in (*UNNAMED, *hidden))]
    seen: dict[object, set[str]] = defaultdict(set)
    rows: list[dict[tuple[str, str, str], str]] = []
    for flat, kind in zip(flats, kinds, strict=True):
        rows.append({})
        for name in names:
            owners = repr([flat.get(name[: dot.start()]) for dot in re.finditer(r"\.", name)])
            text = rows[-1][name, kind, owners] = _text(flat, name)
            seen[name, kind, owners].add(text)
    found = [{key[0]: text for key, text in row.items() if len(seen[key]) > 1} for row in rows]
    for flat, own in zip(flats, found, strict=True):
        shared = [name for name in names if name not in own and name != RATE]
        for owner in (name for name, text in own.items() if _is_class(text)):
            changed = [
                f"{name.rpartition('.')[2]}={label(value)}"
                for name in shared
                if name.rpartition(".")[0] == owner
                if isinstance(value := flat.get(name), int | float)
                and value != default_of(flat, name)
            ]
            own[owner] += f"({', '.join(changed)})" * bool(changed)
    return found


def _text(flat: Mapping[str, Any], name: str) -> str:
    """Return a setting's value or else its default, or "" if it has neither."""
    value = flat[name] if name in flat else default_of(flat, name)
    if value is None or value in ("", [], {}):
        return ""
    return shown({name: value}, name) if isinstance(value, str) else config_label(value)


def _with_defaults(
    runs: Sequence[History], labels: Sequence[str], flats: Sequence[Mapping[str, Any]]
) -> list[str]:
    """Add to each method's label the default values that other runs of that method change."""
    found: list[str] = []
    apart = _differences(flats, [run.description.method for run in runs], ())
    for run, text, own in zip(runs, labels, apart, strict=True):
        name, _, given = text.removesuffix(")").partition("(")
        missing = [
            f"{key}={value}"
            for setting, value in own.items()
            if (key := setting.removeprefix("method.")) != setting and key.isidentifier()
            if value and not re.search(rf"\b{key}=", given) and text == run.description.label
        ]
        found.append(f"{name}({', '.join(filter(None, [given, *missing]))})" if missing else text)
    return found


def _with_arguments(names: Sequence[str], flats: Sequence[Mapping[str, Any]]) -> list[str]:
    """Append the script arguments that differ between runs that would otherwise share a name."""
    options = [_BETWEEN_OPTIONS.split(str(flat.get("problem.arguments", ""))) for flat in flats]
    found: list[str] = []
    for name, own in zip(names, options, strict=True):
        peers = [each for each, other in zip(options, names, strict=True) if other == name]
        told = [text for text in own if text and any(text not in each for each in peers)]
        found.append(", ".join([name, *told[:TOLD]]))
    return found
