"""The generalization gap of the runs that releases up to 0.15 saved, which recorded no penalty."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from .metrics import GAP, PENALTY
from .parsing.config_file import Config, read_settings

RECORDS_PENALTY = "records_penalty"
"""A key of run.json that the runs of those releases lack."""


def earlier_gap(config: Config, columns: Mapping[str, float]) -> dict[str, float]:
    """Return the gap as a column of such a run's evaluation, or {} if it can be derived."""
    if GAP in columns:
        return {}
    problem = config["problem"]
    arguments = problem.get("init_args", {}) if isinstance(problem, dict) else {}
    # Only `Supervised` applies a penalty, which is saved as a name, a `repr` or a class.
    if "model_factory" in arguments and isinstance(arguments.get("penalty"), str | dict):
        return {GAP: math.nan}
    # A column with the name of the penalty is the user's own metric.
    return {GAP: columns["loss"] - columns["train_loss"]} if PENALTY in columns else {}


def cell_gap(folder: Path, columns: Mapping[str, float]) -> dict[str, float]:
    """Like `earlier_gap`, for a sweep's cell of any release, which need not be readable."""
    with suppress(KeyError, OSError, TypeError, ValueError):
        if RECORDS_PENALTY not in json.loads((folder / "run.json").read_bytes()):
            return earlier_gap(read_settings(folder / "experiment.yaml"), columns)
    return {}
