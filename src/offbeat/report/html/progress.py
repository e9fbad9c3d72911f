"""Data for the report's training curves."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ...core.trace import FAULT_KINDS
from ...experiments.curves import AXES, FRACTIONS, recorded
from ...experiments.runs import Run
from .arrays import packed

AXIS_LABELS = {"seconds": "time", "samples": "samples", "epoch": "epochs", "bytes": "bytes sent"}
TITLES = {
    "accuracy": "Accuracy",
    "loss": "Loss",
    "perplexity": "Perplexity",
    "bleu": "BLEU",
    "train_loss": "Training loss",
}
DIAGNOSTICS = {
    "train_accuracy": "Training accuracy",
    "consensus": "Consensus distance",
    "parameter_norm": "Parameter norm",
    "distance_from_start": "Distance from start",
    "distance_to_optimum": "Distance to optimum",
}
"""Titles of the metrics that are hidden until selected."""


def progress_view(runs: Sequence[Run], main: str) -> dict[str, Any]:
    """Return the axes and metrics that these runs can be plotted with, `main` first."""
    names = recorded(row for run in runs for row in run.metrics)
    others = sorted((n for n in names if n not in (main, *AXES)), key=lambda n: n in DIAGNOSTICS)
    return {
        "axes": {n: text for n, text in AXIS_LABELS.items() if n != "epoch" or n in names},
        "curves": [
            {
                "name": name,
                "title": (TITLES | DIAGNOSTICS).get(name, name),
                "percent": name in FRACTIONS,
                "shown": name == main or name not in DIAGNOSTICS,
            }
            for name in (main, *others)
        ],
    }


def progress_data(run: Run, metrics: Sequence[str]) -> dict[str, Any]:
    """Return the columns of the axes and metrics, and the position of each fault on them."""
    columns = {
        name: np.array([row.get(name) for row in run.metrics], dtype=float)
        for name in dict.fromkeys([*AXIS_LABELS, *metrics])
    }
    # A diverged model's loss may be infinite; no axis has room for that.
    columns = {n: np.where(np.isfinite(values), values, np.nan) for n, values in columns.items()}
    faults = fault_list(run)
    at = np.array([fault["at"] for fault in faults])
    marks = {
        name: packed(np.interp(at, columns["seconds"], values) if len(values) else at * np.nan)
        for name, values in columns.items()
    }
    return {
        "columns": {name: packed(values) for name, values in columns.items()},
        "faults": marks | {"text": [fault["text"] for fault in faults]},
    }


def fault_list(run: Run) -> list[dict[str, Any]]:
    """Each fault that happened: node, seconds, kind, and a line of text."""
    table = run.trace.faults
    listed: list[dict[str, Any]] = []
    for node, at_ns, kind, factor in table[np.argsort(table["at_ns"], kind="stable")].tolist():
        word = FAULT_KINDS[kind]
        where = node_names(run)[node]
        if word == "slow":
            word = f"{factor:g} times slower" if factor != 1 else "back to normal speed"
        what = f"{where}: {word}"
        listed.append(
            {
                "node": node,
                "at": at_ns / 1e9,
                "kind": FAULT_KINDS[kind],
                "text": f"{what} at {at_ns / 1e9:.3f} s",
            }
        )
    return listed


def node_names(run: Run) -> list[str]:
    """ "worker 0", ..., and the servers after the workers."""
    workers, servers = run.description.workers, run.description.servers
    names = [f"worker {k}" for k in range(workers)]
    if servers == 1:
        return [*names, "server"]
    return [*names, *(f"server {k}" for k in range(servers))]
