"""Describe the set-up of runs in words, for captions and reports.

An example is "Problem: Digits. Cluster: 4 simulated workers, 10 ms per gradient (random times)."
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import PurePath
from statistics import fmean
from typing import Any

from ..cluster import Cluster
from ..cluster.units import format_bandwidth, format_seconds
from ..experiments.config_diff import format_setting, is_within, settings, without_folders
from ..experiments.description import (
    BUILTIN_PREFIXES,
    Description,
    changed_arguments,
    config_label,
    config_name,
)
from ..util.credentials import hide_credentials
from ..util.long_lists import ShortLists
from .naming import LR_SETTING, value_label, without_replaced

_LIMITS = {
    "epochs": ("number of epochs", "{:,.10g} epochs"),
    "samples": ("number of samples", "{:,.10g} samples"),
    "seconds": ("time", "{:,.10g} seconds"),
    "accuracy": ("accuracy", "accuracy {:g}"),
    "train_loss": ("training loss", "training loss {:g}"),
}
"""For each limit of a budget, its name in words and the format of its value."""
_SPREADS = {
    "Normal": ["deviation"],
    "Lognormal": ["sigma"],
    "Stalling": ["sigma", "probability"],
    "Exponential": ["seconds"],
    "Pareto": ["seconds"],
}
"""The random distributions of compute times. Each is constant only if these settings are 0."""
_GENERIC_NAME = re.compile(r"(make|build|create|get|load)?_?(problem|model)?")
"""Function names that say nothing about a problem, which is then named after its file."""
_UNNAMED_SETTINGS = ("batch_size", "path", "data_dir", "encoding")
"""Settings of a problem that a caption gives elsewhere, or that only locate and decode its data."""
_BANDWIDTH = re.compile(r"cluster\.((backbone\.)?bandwidth|access\.\d+\.(up|down))")
_TIME = re.compile(r"cluster\.((backbone\.|access\.\d+\.)?latency|server_work|compute\.deviation)")
"""The times whose names do not already say "seconds"."""


def legend_label(setting: str, text: str) -> str:
    """Like `value_label`, but with the unit of a bandwidth or time, as in "latency 50 ms"."""
    return value_label(setting, with_unit(setting, text))


def with_unit(setting: str, text: str) -> str:
    """Return a value with its unit if it is a bandwidth or time, and otherwise unchanged."""
    if re.fullmatch(r"\d*\.?\d+(e[+-]?\d+)?", text):
        number = float(text)
        if _BANDWIDTH.fullmatch(setting):
            text = format_bandwidth(number, digits=12)  # Rounding could merge two series.
        elif _TIME.fullmatch(setting):
            text = f"{number:.12g} s" if number >= 1 else f"{1e3 * number:.12g} ms"
    return text


def with_units(name: str, values: Mapping[str, str]) -> str:
    """Return a group's name with the `legend_label` of each of its `values`."""
    for setting, text in values.items():
        plain, shown = value_label(setting, text), legend_label(setting, text)
        if shown != plain:
            name = re.sub(rf"(?<=, ){re.escape(plain)}(?=$|, | \()", shown, name)
    return name


def cluster_values(run: Description) -> dict[str, str]:
    """Return the settings of a run's cluster as they appear in names."""
    return {n: config_label(v) for n, v in settings({"cluster": run.config["cluster"]}).items()}


def problem_name(about: Description) -> str:
    """Return the name that the user gave a problem: that of its function, file or model."""
    flat = settings({"problem": about.config.get("problem") or about.problem})
    if about.problem in ("CSV", "ImageFolder") and config_name(flat["problem"]) == about.problem:
        return PurePath(str(flat.get("problem.path", ""))).name or about.problem
    for key in ("problem", "problem.model_factory"):
        path = str(flat.get(key, ""))
        name = config_name(path)
        if name and _GENERIC_NAME.fullmatch(name):
            source = path.removesuffix(name).rstrip(".:")  # A file or a module.
            if source not in ("", "__main__"):
                return PurePath(source).name
        if name.isidentifier() and name != "Supervised":
            return name
    return about.problem


def setup_text(
    runs: Sequence[tuple[Description, str]],
    swept: Collection[str] = (),
    labels: Collection[str] = (),
) -> str:
    """Name the problem, cluster, partition, budget and delay of runs, each given with its mode.

    Args:
        swept: the names of the settings that a sweep varies, such as "cluster.workers". Their
            values are left out. The method is added, since a sweep's tables omit it.
        labels: the labels of the runs in the table or plot. If all runs use one method and a label
            does not name it, the method is added.
    """
    methods = {run.method for run, _ in runs}
    labels_omit_method = len(methods) == 1 and any(min(methods) not in name for name in labels)
    # If the method's settings vary, name only its class.
    method_labels = {run.label for run, _ in runs}
    method_varies = len(method_labels) > 1 or any(name.startswith("method.") for name in swept)
    method_texts = [run.method if method_varies else run.label for run, _ in runs]
    parts = {
        "method": method_texts if swept or labels_omit_method else [],
        "problem": _problem_texts([run for run, _ in runs], swept),
        "cluster": _cluster_texts(runs, swept),
        "partition": [_partition_text(run) for run, _ in runs],
        "budget": [_budget_text(run, swept) for run, _ in runs],
        "delay": [_delay_text([run for run, _ in runs], swept)],
    }
    # Leave out what is swept, unless it is only one setting of a part that has others.
    for name in swept:
        if not name.startswith(("problem.", "method.", "budget.", "cluster.")):
            parts.pop(name.partition(".")[0], None)
    prose = {name: " or ".join(filter(None, dict.fromkeys(texts))) for name, texts in parts.items()}
    return _short(" ".join(f"{name.capitalize()}: {text}." for name, text in prose.items() if text))


def _problem_texts(runs: Sequence[Description], swept: Collection[str]) -> list[str]:
    """Name each problem, with the changed settings of a built-in one that all its runs share."""
    shared: dict[str, dict[str, Any]] = {}
    for run in runs:
        is_own = run.problem in ("Supervised", "Objective")
        changed = {} if is_own else changed_arguments(run.config.get("problem"))
        name = problem_name(run)
        shared[name] = {k: v for k, v in shared.get(name, changed).items() if changed.get(k) == v}
    texts: list[str] = []
    for name, arguments in shared.items():
        shown = ", ".join(
            f"{key}={PurePath(value).name if _is_path(key, value) else config_label(value)}"
            for key, value in hide_credentials(arguments).items()
            if key not in _UNNAMED_SETTINGS and f"problem.{key}" not in swept
        )
        texts.append(f"{name} ({shown})" if shown else name)
    return texts


def _is_path(name: str, value: object) -> bool:
    return isinstance(value, str) and (name in ("test", "text") or PurePath(value).is_absolute())


def component_text(run: Description, name: str, replaced: Collection[str]) -> str:
    """Return a setting such as "optimizer" with its arguments, except defaults and `replaced`."""
    config = without_folders(hide_credentials(run.config.get(name) or ""))
    text = run.label if name == "method" else config_label(config)
    return _without_addresses(without_replaced(name, text, replaced))


def training_text(runs: Sequence[Description], swept: Collection[str] = ()) -> str:
    """Name the optimizer, batch size and schedule of runs, without the `swept` settings."""
    replaced = [LR_SETTING, *swept]
    runs = [run for run in runs if not run.is_script]
    sizes = ["full" if run.config.get("full_batch") else run.batch_size for run in runs]
    parts = {
        ("Optimizer", "optimizer"): [component_text(run, "optimizer", replaced) for run in runs],
        ("Batch size per worker", "problem.batch_size"): [str(size) for size in sizes if size],
        ("Schedule", "schedule"): [component_text(run, "schedule", replaced) for run in runs],
    }
    sentences = (
        f"{title}: {' or '.join(dict.fromkeys(texts))}."
        for (title, name), texts in parts.items()
        if any(texts) and name not in swept
    )
    return _short(" ".join(sentences))


def _short(text: str) -> str:
    return ShortLists([text])(text)


def methods_text(rows: Sequence[tuple[str, Description, Collection[str]]]) -> str:
    """Name the method that rows share if their names are of something else, or return "".

    A row is given by its name, one of its runs, and the settings that are shown elsewhere.
    """
    rows = [row for row in rows if not row[1].is_script]
    classes = {run.method for _, run, _ in rows}
    names = {name for name, _, _ in rows}
    if len(classes) != 1 or len(names) == 1 or all(n.startswith(min(classes)) for n in names):
        return ""
    texts = {
        without_replaced("method", run.label, [*shown, *_settings_in(name, run)])
        for name, run, shown in rows
    }
    return _short(_without_addresses(f"Method: {min(texts if len(texts) == 1 else classes)}."))


def _settings_in(name: str, run: Description) -> list[str]:
    """Return the method's settings whose values are a part of a name, as in "Ring, delay 2"."""
    flat = settings({"method": run.config["method"]})
    return [key for key in flat if value_label(key, format_setting(flat, key)) in name.split(", ")]


def _without_addresses(text: str) -> str:
    return re.sub(r"<function (?:\S*\.)?(\S+) at 0x\w+>| at 0x\w+", r"\1", text)


def rates_text(runs: Sequence[Description]) -> str:
    """List the learning rates of each optimizer, as in "0.1 to 0.4 for SGD", or return ""."""
    if not all(math.isfinite(run.learning_rate) for run in runs):
        return ""
    rates: dict[str, list[float]] = {}
    for run in runs:
        rates.setdefault(config_name(run.config["optimizer"]), []).append(run.learning_rate)
    phrases: list[str] = []
    for name, own in rates.items():
        ends = dict.fromkeys([f"{min(own):g}", f"{max(own):g}"])
        phrases.append(f"{' to '.join(ends)} for {name}")
    return ", ".join(phrases)


def gradient_text(run: Description) -> str:
    """Return the mean simulated time of a gradient at normal speed, as in "10 ms per gradient"."""
    seconds = settings(run.config["cluster"]).get("compute.seconds")
    if run.config["cluster"].get("computes") or not isinstance(seconds, int | float | list):
        return "custom times per gradient"
    mean = fmean(seconds) if isinstance(seconds, list) else seconds
    return f"{format_seconds(mean)} per gradient"


def _cluster_texts(runs: Sequence[tuple[Description, str]], swept: Collection[str]) -> list[str]:
    """Describe the clusters, and those that differ only in their number of workers together."""
    alike: dict[tuple[str, bool], list[Description]] = {}
    for run, mode in runs:
        simulated = mode == "simulated"
        alike.setdefault((_cluster_text(run, simulated, swept, [2]), simulated), []).append(run)
    texts: list[str] = []
    for (_, simulated), members in alike.items():
        counts = sorted({run.workers for run in members})
        texts.append(
            _cluster_text(max(members, key=lambda run: run.servers), simulated, swept, counts)
        )
    return texts


def _cluster_text(
    run: Description, simulated: bool, swept: Collection[str], counts: Sequence[int]
) -> str:
    """Describe a cluster with any of `counts` workers.

    Real runs ignore its links, and its compute times unless injected.
    """
    cluster = {
        key: value
        for key, value in run.config["cluster"].items()
        if not any(is_within(name, f"cluster.{key}") for name in swept)
    }
    *smaller, largest = map(str, counts)
    count = " or ".join(filter(None, [", ".join(smaller), largest])) if "workers" in cluster else ""
    noun = "worker" if count == "1" else "workers"
    kind = " simulated" if simulated else " real" if swept else ""
    parts = [f"{count}{kind} {noun}".lstrip()]
    factors = sorted(float(f) for f in (cluster.get("slow") or {}).values() if f != 1)
    if factors and (simulated or run.config.get("inject")):
        span = " to ".join(dict.fromkeys(f"{f:g}" for f in (factors[0], factors[-1])))
        parts[0] += f" ({len(factors)} of them {span} times slower)"
    shows_time = simulated or (swept and run.config.get("inject") and "inject" not in swept)
    time_settings = {"cluster.compute", "cluster.compute.seconds", "cluster.computes"}
    is_random = shows_time and _has_random_times(run, swept)
    if shows_time and time_settings.isdisjoint(swept):
        parts.append(gradient_text(run) + (" (random times)" if is_random else ""))
    elif is_random:
        parts.append("random gradient times")
    if simulated:
        has_links = count != "1" or run.servers > 0
        if isinstance(bandwidth := cluster.get("bandwidth"), int | float) and has_links:
            parts.append(f"{format_bandwidth(bandwidth)} links")
        latency = cluster.get("latency")
        if isinstance(latency, int | float) and latency != Cluster.latency and has_links:
            parts.append(f"{format_seconds(latency)} latency")
        extras = {
            "computes": "unequal compute times",
            "access": "unequal links",
            "sites": "several sites",
            "outages": "link outages",
        }
        parts += [text for key, text in extras.items() if cluster.get(key)]
    if faults := len(cluster.get("faults") or ()):
        parts.append("1 fault" if faults == 1 else f"{faults} faults")
    return ", ".join(parts)


def _has_random_times(run: Description, swept: Collection[str]) -> bool:
    """Return whether a built-in distribution draws gradient times, whatever the swept values."""
    names = {*swept} - {"cluster.compute.seconds"}
    if any(is_within(name, f"cluster.{key}") for name in names for key in ("compute", "computes")):
        return False
    cluster = run.config["cluster"]
    own = cluster.get("computes") or {}
    shared = [cluster.get("compute")] if len(own) < run.workers else []
    for compute in (*shared, *own.values()):
        flat = settings({"compute": compute})
        if str(flat["compute"]).startswith(BUILTIN_PREFIXES):
            spreads = _SPREADS.get(config_name(compute), ())
            if any(flat.get(f"compute.{name}") != 0 for name in spreads):
                return True
    return False


def _delay_text(runs: Sequence[Description], swept: Collection[str]) -> str:
    """Describe a delay that all runs share. Otherwise, the names of the rows have it."""
    delays = {run.config.get("delay", 0) for run in runs}
    deviations = {run.config.get("delay_std", 0) for run in runs}
    if len(delays) != 1:
        return ""
    (delay,) = delays
    text = "1 step" if delay == 1 else f"{delay} steps"
    if len(deviations) == 1 and any(deviations) and "delay_std" not in swept:
        return f"{text}, standard deviation {min(deviations):g}"
    return text if delay else ""


def _partition_text(description: Description) -> str:
    partition = description.config.get("partition")
    return config_label(partition) if partition else ""


def _budget_text(description: Description, swept: Collection[str]) -> str:
    budget = description.config.get("budget") or {}
    limits = [
        f"the swept {noun}" if f"budget.{name}" in swept else template.format(budget[name])
        for name, (noun, template) in _LIMITS.items()
        if budget.get(name)
    ]
    text = re.sub(r"^1 epochs", "1 epoch", " or ".join(limits))
    return f"{text}, whichever comes first" if len(limits) > 1 else text
