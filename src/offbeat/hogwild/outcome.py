"""Results of a Hogwild! run: progress and collision statistics, and the files that store them.

An edge is one term of the objective, and a vertex is a coordinate of the parameters x or a block of
them. `save` writes a list of outcomes as JSON. The per-vertex arrays of outcome k go to a separate
file, under keys such as `lost_k`.
"""

from __future__ import annotations

import functools
import json
import math
import platform
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray

from ..charts.model import Table
from ..migrations.format import FormatError
from ..migrations.reports import HOGWILD
from ..system.cores import available_cores
from ..util.files import write_text
from ..util.replacing import replacing_results
from .hypergraph import Sparsity
from .schemes import Settings

JSON_FILE, ARRAYS_FILE = "hogwild.json", "collisions.npz"


@dataclass(frozen=True, kw_only=True)
class Epoch:
    """Metrics after an epoch. The first entry of a run is the state before training.

    Args:
        seconds: cumulative training time, measured or virtual, excluding evaluation.
        objective: f(x).
        errors: other metrics, keyed by name.
    """

    seconds: float
    objective: float
    errors: dict[str, float]


@dataclass(frozen=True, kw_only=True, eq=False)
class Collisions:
    """Statistics of conflicting updates to x over a run.

    Args:
        updates: number of updates per vertex; (vertices,) int64.
        collided: updates for which another worker wrote the vertex after it was read; (vertices,)
            int64.
        lost: updates overwritten by another worker; (vertices,) int64. Exact in simulation; with
            threads, estimated from counters incremented alongside x.
        mean_lag: mean staleness: the number of updates by other workers during one update.
        max_lag: maximum staleness.
        gradient_collision_rate: fraction of the nonzero gradients that collided in at least one
            vertex. None if it was not recorded.
    """

    updates: NDArray[np.int64]
    collided: NDArray[np.int64]
    lost: NDArray[np.int64]
    mean_lag: float
    max_lag: int
    gradient_collision_rate: float | None = None

    @property
    def collision_rate(self) -> float:
        """Fraction of the vertices' updates that collided."""
        return float(self.collided.sum() / max(self.updates.sum(), 1))

    @property
    def loss_rate(self) -> float:
        """Fraction of the vertices' updates that were lost."""
        return float(self.lost.sum() / max(self.updates.sum(), 1))


@dataclass(frozen=True, kw_only=True, eq=False)
class Outcome:
    """The result of training a problem with one scheme.

    Args:
        problem: the problem's name and settings, as text.
        settings: the run's settings, including the step size used.
        simulated: whether workers and time were simulated.
        edges: number of edges, |E|.
        width: number of coordinates per vertex.
        sparsity: the problem's sparsity statistics.
        optimum: the optimal objective, if known.
        epochs: metrics before training and after each epoch.
        x: final parameters, shape (d,).
        collisions: collision statistics, or None if not recorded.
        machine: processor and core count of a threaded run.
        notes: caveats about the results.
    """

    problem: str
    settings: Settings
    simulated: bool
    edges: int
    width: int
    sparsity: Sparsity
    optimum: float | None
    epochs: list[Epoch]
    x: NDArray[Any]
    collisions: Collisions | None = None
    machine: str = ""
    notes: list[str] = field(default_factory=list[str])

    def _repr_html_(self) -> str:
        values = {"seconds": self.seconds, "objective": self.objective, **self.errors}
        rows = [[name, f"{value:.4g}"] for name, value in values.items()]
        return Table(self.label, ["", "final"], rows, self.problem).html(self.notes)

    @property
    def seconds(self) -> float:
        return self.epochs[-1].seconds

    @property
    def objective(self) -> float:
        return self.epochs[-1].objective

    @property
    def errors(self) -> dict[str, float]:
        return self.epochs[-1].errors

    @property
    def label(self) -> str:
        """A short description of the run, such as "hogwild, 2 threads"."""
        kind = "simulated worker" if self.simulated else "thread"
        settings = self.settings
        plural = "" if settings.workers == 1 else "s"
        parts = [settings.scheme, f"{settings.workers} {kind}{plural}"]
        if settings.clusters is not None:
            parts.append(f"{settings.clusters} clusters")
        if settings.adds == "atomic":
            parts.append("atomic")
        if settings.delay:
            parts.append(f"{settings.delay * 1e6:g} us")
        return ", ".join(parts)


_PLAIN_FIELDS = ("problem", "simulated", "edges", "width", "optimum", "machine", "notes")
_COLLISION_SCALARS = ("mean_lag", "max_lag", "gradient_collision_rate")
_COLLISION_ARRAYS = ("updates", "collided", "lost")


def _to_json(outcome: Outcome) -> dict[str, Any]:
    """Return an outcome as JSON-compatible data, without x and the per-vertex arrays."""
    data = {name: getattr(outcome, name) for name in _PLAIN_FIELDS}
    scalars = None
    if outcome.collisions is not None:
        scalars = {name: getattr(outcome.collisions, name) for name in _COLLISION_SCALARS}
    data |= {
        "settings": asdict(outcome.settings),
        "sparsity": asdict(outcome.sparsity),
        "epochs": [asdict(epoch) for epoch in outcome.epochs],
        "collisions": scalars,
    }
    return _without_non_finite(data)


def _without_non_finite(data: Any) -> Any:
    """Replace infinities and NaN, which JSON cannot represent, with None."""
    if isinstance(data, dict):
        return {name: _without_non_finite(value) for name, value in data.items()}
    if isinstance(data, list):
        return [_without_non_finite(value) for value in data]
    if isinstance(data, float) and not math.isfinite(data):
        return None
    return data


def _from_json(data: dict[str, Any], arrays: dict[str, Any]) -> Outcome:
    collisions = data["collisions"]
    return Outcome(
        **{name: data[name] for name in _PLAIN_FIELDS},
        settings=Settings(**data["settings"]),
        sparsity=Sparsity(**data["sparsity"]),
        epochs=[Epoch(**epoch) for epoch in data["epochs"]],
        x=np.empty(0),
        collisions=None if collisions is None else Collisions(**collisions, **arrays),
    )


def save(outcomes: list[Outcome], directory: Path | str) -> None:
    """Write hogwild.json and collisions.npz to an existing directory.

    Earlier outcomes there move to `earlier/N`.
    """
    arrays = {
        f"{name}_{k}": getattr(outcome.collisions, name)
        for k, outcome in enumerate(outcomes)
        for name in _COLLISION_ARRAYS
        if outcome.collisions is not None
    }
    saved = [HOGWILD.entry() | _to_json(outcome) for outcome in outcomes]
    with replacing_results(Path(directory), [JSON_FILE]) as draft:
        np.savez_compressed(draft / ARRAYS_FILE, **arrays)
        write_text(draft / JSON_FILE, json.dumps(saved, indent=1))


def load(directory: Path | str) -> list[Outcome]:
    """Load saved outcomes, without their parameters x.

    Raises:
        ValueError: if the files are missing or corrupt.
    """
    directory = Path(directory)
    path = directory / JSON_FILE
    try:
        written: Any = json.loads(path.read_text(encoding="utf-8"))
        if not isinstance(written, list) or not written:
            raise ValueError("expected a list of outcomes")
        for data in written:
            HOGWILD.read(data, path)
        with np.load(directory / ARRAYS_FILE) as arrays:
            outcomes = list[Outcome]()
            for k, data in enumerate(written):
                names = _COLLISION_ARRAYS if data["collisions"] is not None else ()
                outcomes.append(_from_json(data, {name: arrays[f"{name}_{k}"] for name in names}))
            return outcomes
    except FormatError:
        raise
    except (OSError, EOFError, ValueError, KeyError, TypeError, BadZipFile) as error:
        raise ValueError(f"{path} is not a valid `offbeat hogwild` result: {error}") from error


@functools.cache
def machine() -> str:
    """Describe this machine's processor and the number of cores available to this process."""
    name = platform.processor() or platform.machine()
    with suppress(OSError), open("/proc/cpuinfo", encoding="utf-8") as info:
        models = [line.partition(":")[2].strip() for line in info if "model name" in line]
        name = models[0] if models else name
    cores = available_cores()
    plural = "" if cores == 1 else "s"
    return f"{name}, {cores} core{plural}"
