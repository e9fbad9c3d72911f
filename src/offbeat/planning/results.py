"""The results of planning, and the rule by which a plan recommends a method.

A `Plan` has one `Row` per method. The baseline is all-reduce SGD, which stands for DDP. The tuned
method is Streaming DiLoCo with the settings that `search` chose.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..cluster import Cluster
from ..textio.csv_output import write_rows
from ..util.replacing import replacing_results
from .bottlenecks import CAUSES
from .deployment import Deployment, is_baseline
from .loss import LossEstimate
from .prediction import Prediction

if TYPE_CHECKING:
    from pandas import DataFrame

TIE_FRACTION = 0.05
"""Step times within this fraction of the shortest count as a tie."""
MIN_GAIN = 0.2
"""The gain in throughput below which a method without a loss estimate is not worth its risk."""
BALANCED_SUFFIX = " (balanced)"
"""The suffix of the name of a row with balanced batches, where slow workers get fewer samples."""
_PREDICTION_COLUMNS = (
    "step_seconds",
    "throughput",
    "utilization",
    "bytes_per_step",
    "staleness_mean",
    "staleness_max",
    "slowest_step_seconds",
)


@dataclass(frozen=True)
class Suggestion:
    """The smallest value of a setting that reaches the target utilization.

    Args:
        setting: "local_steps", "overlap", or "bandwidth" of the slowest link in bytes per second.
        value: The smallest sufficient value, or the largest one tried if not `reached`.
        prediction: The prediction with that value.
        reached: Whether the target utilization is reached.
    """

    setting: str
    value: float
    prediction: Prediction
    reached: bool


@dataclass(frozen=True, kw_only=True)
class Row:
    """One method of a plan.

    Args:
        name: The method's display name.
        deployment: What was simulated, with the `command` and `code` that run it.
        prediction: Step time, utilization, traffic and staleness.
        memory_bytes: The peak memory of one GPU, with temporaries but without activations.
        bucketed_step_seconds: The same as the predicted step time, which includes buckets.
        step_range: The step time with nominal links and no overheads, and with half the predicted
            bandwidth and twice the overheads. None for a measured network.
        is_tuned: Whether the search chose the method's settings.
        breakdown: Seconds per step, by cause.
        bottleneck: The cause that limits throughput.
        suggestions: Settings that reach the target utilization.
        seconds_to_target: The time to the target on the proxy problem, if it was reached.
        learning_rate: The learning rate used on the proxy problem.
        loss: The estimated loss gap to DDP, or None if no published or benchmark runs apply.
    """

    name: str
    deployment: Deployment = field(repr=False)
    prediction: Prediction
    memory_bytes: float
    bucketed_step_seconds: float
    step_range: tuple[float, float] | None = None
    is_tuned: bool = False
    breakdown: Mapping[str, float]
    bottleneck: str
    suggestions: Sequence[Suggestion] = ()
    seconds_to_target: float | None = None
    learning_rate: float | None = None
    loss: LossEstimate | None = None

    @property
    def is_baseline(self) -> bool:
        """Whether the method takes the same steps as DDP."""
        return is_baseline(self.deployment.method)

    @property
    def seconds_to_loss(self) -> float | None:
        """The expected time to make the progress of one DDP step."""
        return None if self.loss is None else self.loss.steps_factor * self.prediction.step_seconds

    @property
    def title(self) -> str:
        """The name for tables, which omits the many settings of a tuned method."""
        tuned = f"Tuned {type(self.deployment.method).__name__}"
        suffix = BALANCED_SUFFIX if self.prediction.is_balanced else ""
        return tuned + suffix if self.is_tuned else self.name


@dataclass(frozen=True, kw_only=True)
class Baseline(Row):
    """DDP's updates on fewer machines. Its step covers the global batch of the whole cluster.

    Args:
        machines: The ranks of the machines that it uses.
        batch_factor: How many times as many samples each of them takes per step.
    """

    machines: tuple[int, ...]
    batch_factor: float


@dataclass(frozen=True, kw_only=True)
class MapCell:
    """The methods' performance on a variation of the cluster.

    Args:
        bandwidth_factor: The multiplier of every link's bandwidth.
        bandwidth: The resulting bandwidth of the slowest link, in bytes per second.
        straggler: The multiplier of the slowest worker's compute time.
        predictions: Predictions by method name, with balanced batches if a worker is slow.
        winner: The name of the method to recommend, as for `Plan.best`.
    """

    bandwidth_factor: float
    bandwidth: float
    straggler: float
    predictions: Mapping[str, Prediction]
    winner: str


def winner(rows: Sequence[Row], predictions: Mapping[str, Prediction], goal: float | None) -> Row:
    """Return the method to recommend. All-reduce SGD is kept if it reaches `goal`.

    `goal` is the target utilization. A method suffices if it reaches `goal`, or if its step time
    is within `MIN_GAIN` of the shortest. The time to DDP's loss decides if some methods have a loss
    estimate, and one of them or DDP suffices. Otherwise the winner is the first method that
    suffices, in this order: all-reduce SGD, the tuned method, and the others from the fastest.
    """
    seconds = {name: prediction.step_seconds for name, prediction in predictions.items()}
    candidates = (row for row in rows if row.name in predictions)
    # Round the times, so that equally fast methods keep their order.
    ranked = sorted(candidates, key=lambda row: float(f"{seconds[row.name]:.6g}"))

    def reaches_goal(row: Row) -> bool:
        return predictions[row.name].utilization >= (goal or math.inf)

    def suffices(row: Row) -> bool:
        return reaches_goal(row) or seconds[row.name] <= (1 + MIN_GAIN) * seconds[ranked[0].name]

    baselines = [row for row in ranked if row.is_baseline]
    estimated = [row for row in ranked if row.loss and not row.is_baseline]
    if not estimated or not any(map(suffices, baselines + estimated)):
        by_preference = [*baselines, *(row for row in ranked if row.is_tuned), *ranked]
        return next(filter(suffices, by_preference))
    if baselines and reaches_goal(baselines[0]):
        return baselines[0]
    # Replace DDP only with a method that beats it even at the pessimistic end of its estimate.
    limit = seconds[baselines[0].name] if baselines else math.inf
    beat_ddp = [r for r in estimated if r.loss and r.loss.steps_range[1] * seconds[r.name] < limit]
    return _first_to_loss(beat_ddp, seconds) or (baselines or ranked)[0]


def _first_to_loss(rows: Sequence[Row], seconds: Mapping[str, float]) -> Row | None:
    """Return the row that is expected to reach DDP's loss first. The tuned method wins a tie."""
    # Times that agree to three significant digits count as a tie.
    times = {r.name: float(f"{r.loss.steps_factor * seconds[r.name]:.3g}") for r in rows if r.loss}
    estimated = (row for row in rows if row.loss)
    return min(estimated, key=lambda row: (times[row.name], not row.is_tuned), default=None)


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Methods ranked for one model and cluster.

    Args:
        cluster: The cluster, with the model size and step time that were planned for.
        rows: The methods, by time to target if there is one, and then by step time.
        failures: The reason why each remaining method cannot run.
        cells: The winner map over bandwidth and straggler severity.
        utilization: The utilization that the search and the suggestions aim for.
        optimizer: The name of the optimizer whose state is counted as memory.
        target: A description of the target and the proxy problem, if one was trained.
        notes: Assumptions and caveats.
        gpu_memory: The memory of each GPU in bytes, if it was given.
        outside_evidence: Why loss estimates do not apply to this job, or None if they do.
        baselines: One machine, and DDP without the slow machines, where those can run. They are
            not among `rows`, so `best`, `command` and `snippet` always use all machines.
    """

    cluster: Cluster = field(repr=False)
    rows: Sequence[Row]
    failures: Mapping[str, str]
    cells: Sequence[MapCell] = field(repr=False)
    utilization: float | None
    optimizer: str
    target: str | None = None
    notes: Sequence[str] = ()
    gpu_memory: float | None = None
    outside_evidence: str | None = None
    baselines: Sequence[Baseline] = ()

    def __repr__(self) -> str:
        return f"Plan(methods={len(self.rows)}, best={self.best.name!r})"

    def __getitem__(self, name: str) -> Row:
        return {row.name: row for row in self.rows}[name]

    @property
    def best(self) -> Row:
        """The recommended method: the first to reach the target, or else the choice of `winner`."""
        if self.rows[0].seconds_to_target is not None:
            return self.rows[0]
        return winner(self.rows, {row.name: row.prediction for row in self.rows}, self.utilization)

    @property
    def sufficient_baseline(self) -> Baseline | None:
        """The baseline that beats `best` or is within 5% of it. One machine wins a tie."""

        def seconds(row: Row) -> float:
            if self.best.seconds_to_target is not None:
                return row.seconds_to_target or math.inf
            return row.seconds_to_loss or row.prediction.step_seconds

        limit = (1 + TIE_FRACTION) * min(map(seconds, [self.best, *self.baselines]))
        return next((row for row in self.baselines if seconds(row) <= limit), None)

    @property
    def balanced_baseline(self) -> Row | None:
        """DDP with balanced batches, if that is faster than plain DDP."""
        return next((r for r in self.rows if r.is_baseline and r.prediction.is_balanced), None)

    @property
    def alternative(self) -> Row | None:
        """The method to weigh against DDP: the recommended one, or else the most promising."""
        if not self.best.is_baseline:
            return self.best
        others = [row for row in self.rows if not row.is_baseline]
        seconds = {row.name: row.prediction.step_seconds for row in others}
        return _first_to_loss(others, seconds) or next(iter(others), None)

    @property
    def snippet(self) -> str:
        """The Python code that runs the recommended method as planned."""
        return self.best.deployment.code

    @property
    def command(self) -> str | None:
        """The shell command for each machine, or None if the job can stay as it is."""
        return self.best.deployment.command

    def records(self) -> list[dict[str, Any]]:
        """Return the rows of plan.csv."""
        records: list[dict[str, Any]] = []
        for row in self.rows:
            suggested = {s.setting: s.value for s in row.suggestions if s.reached}
            proxy = {"seconds_to_target": row.seconds_to_target, "lr": row.learning_rate}
            low, high = row.step_range or (None, None)
            gap_low, gap_high = row.loss.gap_range if row.loss else (None, None)
            records.append(
                {
                    "method": row.name,
                    **{name: getattr(row.prediction, name) for name in _PREDICTION_COLUMNS},
                    "bucketed_step_seconds": row.bucketed_step_seconds,
                    "memory_bytes": row.memory_bytes,
                    "bottleneck": row.bottleneck,
                    **(proxy if self.target else {}),
                    **{f"{cause}_seconds": row.breakdown[cause] for cause in CAUSES},
                    **{
                        f"suggested_{name}": suggested.get(name)
                        for name in ("local_steps", "overlap", "bandwidth")
                    },
                    "step_seconds_low": low,
                    "step_seconds_high": high,
                    "loss_gap": row.loss and row.loss.gap,
                    "loss_gap_low": gap_low,
                    "loss_gap_high": gap_high,
                    "steps_factor": row.loss and row.loss.steps_factor,
                    "seconds_to_loss": row.seconds_to_loss,
                }
            )
        return records

    def to_dataframe(self) -> DataFrame:
        """Return the ranked table, with the columns of plan.csv.

        Most columns are fields of `Prediction` and `Row`. These are the others:

        - `step_seconds_low` and `step_seconds_high` are the ends of `Row.step_range`.
        - `loss_gap`, with `_low` and `_high`, is the estimated gap as a fraction of DDP's loss.
        - `steps_factor` and `seconds_to_loss` are the steps and seconds that equal one DDP step.
        - `suggested_*` is the smallest setting that reaches the target utilization without faults.
        - The remaining `*_seconds` split the time of a step by cause.
        """
        from pandas import DataFrame

        return DataFrame(self.records())

    def save(self, directory: Path | str) -> None:
        """Write plan.csv, and baselines.csv and map.csv if there are baselines and a winner map.

        An earlier plan in the directory moves to `earlier/N`.
        """
        with replacing_results(Path(directory), ["plan.csv", "baselines.csv", "map.csv"]) as draft:
            self._write(draft)

    def _write(self, directory: Path) -> None:
        _write_records(directory / "plan.csv", self.records())
        if self.baselines:
            records = replace(self, rows=self.baselines).records()
            baselines = [
                {"machines": " ".join(map(str, row.machines)), "batch_factor": row.batch_factor}
                | record
                for row, record in zip(self.baselines, records, strict=True)
            ]
            _write_records(directory / "baselines.csv", baselines)
        if self.cells:
            cells = [
                {
                    "bandwidth": cell.bandwidth,
                    "straggler": cell.straggler,
                    "method": name,
                    "step_seconds": prediction.step_seconds,
                    "utilization": prediction.utilization,
                    "winner": cell.winner,
                    "balanced": prediction.is_balanced,
                }
                for cell in self.cells
                for name, prediction in cell.predictions.items()
            ]
            _write_records(directory / "map.csv", cells)


def _write_records(path: Path, records: Sequence[Mapping[str, Any]]) -> None:
    """Write a CSV file whose columns are the keys that all the records share."""
    write_rows(path, records[0], (record.values() for record in records))
