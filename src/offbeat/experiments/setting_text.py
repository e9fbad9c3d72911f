"""Describe the set-up of runs in words, for captions and reports."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Sequence
from pathlib import PurePath

from .config import DEFAULTS
from .config_diff import settings
from .description import Description, config_label, config_name, default_of

_LIMITS = {
    "epochs": ("number of epochs", "{:,.10g} epochs"),
    "samples": ("number of samples", "{:,.10g} samples"),
    "seconds": ("time", "{:,.10g} seconds"),
    "accuracy": ("accuracy", "accuracy {:g}"),
    "train_loss": ("training loss", "training loss {:g}"),
}


def problem_name(about: Description) -> str:
    """Return the name that the user gave a problem: that of its function, data file or model."""
    flat = settings({"problem": about.config.get("problem") or about.problem})
    if about.problem in ("CSV", "ImageFolder") and config_name(flat["problem"]) == about.problem:
        return PurePath(str(flat.get("problem.path", ""))).name or about.problem
    for key in ("problem", "problem.model_factory"):
        name = config_name(str(flat.get(key, "")))
        if name.isidentifier() and name != "Supervised":
            return name
    return about.problem


def setup_text(
    runs: Sequence[tuple[Description, str]],
    swept: Collection[str] = (),
    labels: Collection[str] = (),
) -> str:
    """Name the problem, cluster, partition and budget of runs, each given with its mode.

    Args:
        swept: settings that vary although `runs` does not show it. Their sentences are left out. If
            there are any, the text also names the method, which a sweep's tables omit.
        labels: the names that the reader sees. If they omit the only method, the text names it.
    """
    methods = {about.method for about, _ in runs}
    is_omitted = len(methods) == 1 and any(min(methods) not in name for name in labels)
    is_varied = len({a.label for a, _ in runs}) > 1 or any(n.startswith("method.") for n in swept)
    parts = {
        "method": [
            about.method if is_varied else about.label for about, _ in runs if swept or is_omitted
        ],
        "problem": [problem_name(about) for about, _ in runs],
        "cluster": [_cluster(about, mode == "simulated") for about, mode in runs],
        "partition": [_partition(about) for about, _ in runs],
        "budget": [_budget(about, swept) for about, _ in runs],
    }
    for name in swept:
        if not name.startswith(("problem.", "method.", "budget.")):
            parts.pop("cluster" if name == "workers" else name.partition(".")[0], None)
    known = {name: " or ".join(filter(None, dict.fromkeys(texts))) for name, texts in parts.items()}
    return " ".join(f"{name.capitalize()}: {text}." for name, text in known.items() if text)


def rates_text(runs: Sequence[Description]) -> str:
    """Describe the learning rate of each optimizer, and mark those that are untuned defaults."""
    found: dict[str, None] = {}
    for about in runs:
        name, rate = config_name(about.config["optimizer"]), about.learning_rate
        default = default_of(settings(about.config), "optimizer.lr")
        is_default = rate == (
            DEFAULTS["optimizer"]["init_args"]["lr"] if name == "SGD" else default
        )
        found[f"{rate:g} for {name}" + " (untuned default)" * is_default] = None
    return f"Learning rate: {', '.join(found)}." * all(math.isfinite(a.learning_rate) for a in runs)


def _cluster(about: Description, simulated: bool) -> str:
    """Describe a cluster. Real runs ignore its links, and its compute times unless injected."""
    cluster = about.config["cluster"]
    parts = [f"{about.workers} {'simulated ' * simulated}worker{'s' * (about.workers != 1)}"]
    factors = sorted(float(f) for f in (cluster.get("slow") or {}).values() if f != 1)
    if factors and (simulated or about.config.get("inject")):
        span = " to ".join(dict.fromkeys(f"{f:g}" for f in (factors[0], factors[-1])))
        parts[0] += f" ({len(factors)} of them {span} times slower)"
    if simulated:
        if isinstance(bandwidth := cluster.get("bandwidth"), int | float):
            parts.append(f"{bandwidth / 125e6:.3g} Gbit/s links")
        extras = {
            "computes": "unequal compute times",
            "access": "unequal links",
            "sites": "several sites",
            "outages": "link outages",
        }
        parts += [text for key, text in extras.items() if cluster.get(key)]
    if faults := len(cluster.get("faults") or ()):
        parts.append(f"{faults} fault{'s' * (faults != 1)}")
    return ", ".join(parts)


def _partition(about: Description) -> str:
    partition = about.config.get("partition")
    return config_label(partition) if partition else ""


def _budget(about: Description, swept: Collection[str]) -> str:
    budget = about.config.get("budget") or {}
    limits = [
        f"the swept {metric}" if f"budget.{name}" in swept else form.format(value)
        for name, (metric, form) in _LIMITS.items()
        if (value := budget.get(name))
    ]
    text = re.sub(r"^1 epochs", "1 epoch", " or ".join(limits))
    return text + ", whichever comes first" * (len(limits) > 1)
