"""Functions of a saved run that measures can call. Their results are cached with the cell.

A probe takes the run and the arguments written in the study file. It returns a number, or a
dictionary of numbers that a measure reads as `probe().key`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from ..analysis.runs import sharpness
from ..experiments.runs import Run
from ..topology.spectra import contraction


def spectral_gap(run: Run) -> float:
    """Return the per-round spectral gap of the method's topology, or NaN if it has none."""
    topology = getattr(run.experiment.method, "topology", None)
    if topology is None:
        return math.nan
    return 1 - contraction(topology, run.experiment.cluster.workers)


PROBES: dict[str, Callable[..., Any]] = {
    "sharpness": sharpness,
    "spectral_gap": spectral_gap,
}
