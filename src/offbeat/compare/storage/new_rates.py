"""Let a saved comparison take another grid of learning rates, if that keeps its selections."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ...experiments.config_diff import settings
from ...grid.cell_names import final_folder, final_seeds
from ...grid.manifest import Settings, read_run_config
from ...runs.naming import LR_SETTING
from ..tuning.search import best_rate
from ..tuning.tasks import Plan

FIRST_RATE_KEY = "first_rate"
"""A manifest has this key once its rates have changed."""


def first_rate(manifest: Settings) -> float:
    """Return the first call's lowest rate, under which the optimizer's code is recorded."""
    return manifest.get(FIRST_RATE_KEY, manifest["rates"][0])


def selected_rates(directory: Path, plan: Plan, rows: Iterable[str]) -> list[float]:
    """Return the learning rates of these rows' saved final runs."""
    rates = {_selected_rate(directory, plan, name) for name in rows}
    return sorted(rate for rate in rates if rate is not None)


def _selected_rate(directory: Path, plan: Plan, name: str) -> float | None:
    rates = set[float]()
    for seed in final_seeds(directory, name):
        with suppress(ValueError, KeyError):  # The run is damaged.
            config = read_run_config(final_folder(directory, name, seed))
            rates.add(settings(config)[LR_SETTING])
    # An interruption, or a call with fewer seeds, can leave the runs of an earlier selection.
    tasks = [plan.trial(name, rate, seed) for rate in rates for seed in plan.tuning_seeds.trials]
    trials = (task.load(task.folder) for task in tasks if task.folder)
    return best_rate(filter(None, trials)) or min(rates, default=None)
