"""A chart of the distribution of staleness."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from ...charts.model import Chart, Mark, Panel, Series
from ...core.senders import NO_WORKER
from ...results.reading.rankings import Ranking
from ...runs.run import Run

Values = NDArray[np.int64]
MAX_MARKED_VALUES = 30
"""With more values of staleness, only some have a marker."""
MAX_WORKERS = 32
"""The lines of more workers could not be told apart, so they become one."""


def staleness_chart(ranking: Ranking) -> Chart:
    """Return the share of each value of `Run.staleness`: by worker for one run, or else by group.

    Raises:
        ValueError: if no run has recorded a step.
    """
    runs, groups = ranking.table.runs, ranking.groups
    by_name = {name: [run.staleness for run in seeds] for name, seeds in groups.items()}
    if len(runs) == 1 and runs[0].description.workers <= MAX_WORKERS:
        by_name = _by_worker(runs[0]) or by_name
    series = [_distribution(name, seeds) for name, seeds in by_name.items() if any(map(len, seeds))]
    if not series:
        raise ValueError(
            "these runs have no staleness, since their traces have no steps; a method records one "
            "with node.apply, or with node.load(x, node.version + 1, taken_at=...)"
        )
    panel = Panel(y="share of applied gradients", series=series, percent=True)
    kind = "line" if len(panel.positions) <= MAX_MARKED_VALUES else "curve"
    return Chart(
        kind=kind,
        x="staleness (steps)",
        panels=[panel],
        discrete=True,
        title="Distribution of staleness",
        caption=f"{ranking.table.setup} {ranking.table.seeds_note}".strip(),
    )


def _by_worker(run: Run) -> dict[str, list[Values]]:
    """Return each worker's values, or nothing if no step has a worker."""
    workers = run.trace._step_workers()["worker"][run.trace.model_updates(run.description.workers)]
    staleness, is_known = run.staleness, workers != NO_WORKER
    own = {f"worker {k}": [staleness[workers == k]] for k in np.unique(workers[is_known])}
    return own and own | {"no single worker": [staleness[~is_known]]}


def _distribution(name: str, seeds: Sequence[Values]) -> Series:
    seeds = [np.sort(values) for values in seeds if len(values)]
    present = np.unique(np.concatenate(seeds))
    # Add the neighbors, so that a line falls to zero between values that are far apart.
    positions = np.unique([present - 1, present, present + 1]) if len(present) > 1 else present
    positions = positions[positions >= min(0, present[0])]
    shares = [
        (values.searchsorted(positions, "right") - values.searchsorted(positions)) / len(values)
        for values in seeds
    ]
    pairs = zip(positions.tolist(), np.transpose(shares).tolist(), strict=True)
    return Series(name, [Mark(position, of_seeds) for position, of_seeds in pairs])
