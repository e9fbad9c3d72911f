"""Estimate the time and memory of a study before it runs, by timing a few short runs.

Runs with the same speed-related settings are of one kind. A few kinds are timed in each part (grid)
of the study, and the other kinds borrow the speed of the most similar one.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from dataclasses import dataclass

from ...simulator.isolation import outside_callers_modes
from ..cells import Planner
from ..runners import runner_named
from ..runners.base import Speed
from ..schema import Settings, Study
from ..tuning import Search, plan_searches
from ..validation import example_cells, locate_errors
from .own_problem import for_own_problem

Kind = frozenset[tuple[str, str]]
"""Pairs of a setting and its value, so that `len(a ^ b)` measures how much two kinds differ."""

TIMED_KINDS_PER_PART = 3
_SPEED_SETTINGS = ("problem", "method", "workers", "full_batch", "evaluat", "threads", "device")


@dataclass(frozen=True)
class Cost:
    """The estimate for one part. It omits `tune.extend` trials and analyses of the final model.

    Args:
        seconds: the time of all runs in one process, if each uses its whole budget.
        memory: the peak bytes of one process, or NaN if the platform does not report it.
    """

    seconds: float
    memory: float


@dataclass(frozen=True)
class _Runs:
    """`count` runs that differ only in optimizer and seed. `replicas` can share a simulation."""

    settings: Settings
    count: int
    replicas: int

    @property
    def kind(self) -> Kind:
        """The settings that determine the time per sample."""
        items = self.settings.items()
        relevant = {(k, str(v)) for k, v in items if k.startswith(_SPEED_SETTINGS)}
        ignored = ("problem.seed", "evaluate_every")
        replicas = ("", str(self.replicas))  # Sharing a simulation changes the speed too.
        return frozenset({(k, v) for k, v in relevant if k not in ignored} | {replicas})


@outside_callers_modes()
def estimate_cost(study: Study, *, replicas: bool = True) -> dict[str, Cost]:
    """Estimate each part's cost by briefly timing its most common kinds of run.

    Other runs get the speed of the most similar one that was timed.
    """
    study = for_own_problem(study)
    planner = Planner(study)
    speeds: dict[tuple[str, Kind], Speed] = {}
    costs: dict[str, Cost] = {}
    for name, part in study.parts.items():
        runner = runner_named(part.runner)
        with locate_errors(study, f"parts.{name}"):
            planned = _planned_runs(planner, name, replicas)
            run_counts = Counter[Kind]()
            for runs in planned:
                run_counts[runs.kind] += runs.count
            timed_kinds = _kinds_to_time(run_counts)
            for runs in planned:
                if runs.kind in timed_kinds and (part.runner, runs.kind) not in speeds:
                    speeds[part.runner, runs.kind] = runner.speed(runs.settings, runs.replicas)
            seconds = max_trace_bytes = 0.0
            for runs in planned:
                nearest = min(timed_kinds, key=lambda kind: len(kind ^ runs.kind))
                run_seconds, trace_bytes = runner.cost(runs.settings, speeds[part.runner, nearest])
                seconds += runs.count * run_seconds
                max_trace_bytes = max(max_trace_bytes, trace_bytes)
        costs[name] = Cost(seconds, _peak_memory_bytes() + max_trace_bytes)
    return costs


def _planned_runs(planner: Planner, name: str, replicas: bool) -> list[_Runs]:
    """Return a part's tuning runs and reported runs, grouped by their non-optimizer settings."""
    cells, seeds = example_cells(planner, name), len(planner.study.seeds_of(name))
    planned = [
        _Runs(
            planner.cell(name, search.point, 0, search.example).settings,
            search.planned * len(search.seeds),
            _count_replicas(search) if replicas else 1,
        )
        for search in plan_searches(planner, name)
        if search.size
    ]
    groups: dict[str, list[Settings]] = {}
    for cell in cells:
        shared = {k: v for k, v in cell.settings.items() if not k.startswith("optimizer.")}
        groups.setdefault(repr(shared), []).append(cell.settings)
    for group in groups.values():
        count = len(set(map(repr, group)))  # Points with equal settings run only once.
        planned.append(_Runs(group[0], count * seeds, count if replicas else 1))
    return planned


def _count_replicas(search: Search) -> int:
    """Return how many of a search's trials can share one simulation."""
    lists = (
        v for k, v in search.space.items() if k.startswith("optimizer.") and isinstance(v, list)
    )
    return 1 if search.samples else math.prod(map(len, lists))


def _kinds_to_time(counts: Counter[Kind]) -> list[Kind]:
    """Select the most common kind, then those that are common and unlike the ones selected."""
    chosen = [counts.most_common(1)[0][0]]
    while len(chosen) < min(TIMED_KINDS_PER_PART, len(counts)):
        chosen.append(max(counts, key=lambda k: counts[k] * min(len(k ^ c) for c in chosen)))
    return chosen


def _peak_memory_bytes() -> float:
    if sys.platform == "win32":
        import psutil

        return psutil.Process().memory_info().peak_wset
    try:
        import resource
    except ImportError:
        return math.nan
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else 1024 * peak
