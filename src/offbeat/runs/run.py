"""The results of a run. `run_files` has the format in which they are stored."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..charts.model import Table
from ..core.trace import Trace
from ..experiments.class_notes import with_class_notes
from ..experiments.description import Description, describe
from ..experiments.experiment import Experiment
from ..experiments.identity.input_record import InputRecord, part_change, record_code
from ..experiments.identity.variable_record import check_forward
from ..experiments.metrics import Metrics as Metrics
from ..experiments.model_state import refuse_unsavable, unsavable_entry, with_versions
from ..experiments.saved import (
    NO_MODEL_MESSAGE,
    LazyExperiment,
    SavedExperiment,
    experiment_for_model,
    held_experiment,
)
from ..experiments.serialization import safe_message
from ..experiments.stops import Stop
from ..tensors.parameters import Layout
from ..util.notices import Note, kind_of, other_than, say
from .curves import (
    PROGRESS_COLUMNS,
    caveats,
    main_metric,
    metric_label,
    plot_curves,
    recorded_columns,
)
from .directions import declared_directions, is_maximized, require_direction
from .earlier_runs import save_run
from .files import read_run, versions, write_run
from .frozen import NONE_LEFT_OUT, Frozen
from .outcome import (
    EXTERNAL_STOP_LABELS,
    Shortfall,
    artifacts_of,
    off_target_note,
    optimum_note,
    shortfall_of,
    unused_work_note,
)
from .outcome import UNFINISHED as UNFINISHED
from .reaching import time_to_target
from .setting_text import problem_name, setup_text

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from pandas import DataFrame

    from ..python_state.packing import Packed
    from ..training.models import Models


@dataclass(kw_only=True, eq=False)
class Run:
    """The results of a finished run. A failed run keeps its partial results.

    Example:
        import offbeat

        run = offbeat.simulate(offbeat.methods.AsyncSGD(), budget=offbeat.Budget(samples=1000))
        print(run.metrics[-1].accuracy, run.staleness.mean())
        model = run.model()
        run.save("first")
        print(offbeat.load_run("first"))

    Args:
        experiment: the experiment that was run. For a loaded run, the first access imports the code
            that it names; `description` has the settings without importing anything.
        mode: "simulated", "processes", "replay", or "loop" for a script's job.
        metrics: one row per evaluation.
        trace: the timeline of events.
        vector: the final parameters, flattened to (d,).
        layout: parameter names and shapes.
        buffers: the other state_dict entries, such as batch norm statistics or extra state.
        seconds: the time of the last gradient.
        stop: the reason for stopping.
        error: the error message if the run failed.
        traceback: the frames of the user's code that raised `error`, if any. It is not saved.
        notes: warnings and remarks, one line each.
        resolved: the choices made for settings left at "auto", which are saved in their place.
        reasons: why a simulation has its gradient backend ("evaluator"), and how it read a
            `Dataset` ("data").
        fused_conv: whether the model ran with fused convolutions, which round differently.
        summary: which workers were slow and how long the others waited. Set only for a script's
            job, which is a run recorded by `distribute` or `offbeat launch`.
        inputs: checksums of the user's code, variables and tensors, or None if they are unknown.
            Runs whose code or variables differ are not averaged as seeds.
    """

    experiment: LazyExperiment = LazyExperiment()
    mode: str
    metrics: list[Metrics]
    trace: Trace
    vector: Tensor
    layout: Layout
    seconds: float
    stop: Stop
    error: str | None = None
    traceback: str = ""
    notes: list[str] = field(default_factory=list[str])
    buffers: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    resolved: dict[str, Any] = field(default_factory=dict[str, Any])
    reasons: dict[str, str] = field(default_factory=dict[str, str])
    fused_conv: bool = False
    summary: str = ""
    inputs: InputRecord | None = None
    _saved_directions: dict[str, bool] | None = None
    _versions: dict[str, str] = field(default_factory=versions)
    """The versions of the libraries that trained the run."""
    _latest: tuple[str, ...] = ()
    """The metrics from `node.record`. A loaded run has them only in its `description`."""
    _frozen: Frozen = NONE_LEFT_OUT
    _python_state: Packed = field(default_factory=list[Any])
    """What training changed in the model and the loss, such as a counter; see `python_state`."""
    _default_dtype: torch.dtype | None = None
    """PyTorch's default dtype during training. It is not saved."""
    _proof_failure: str | None = None
    """The construct that kept the model, loss or penalty from the fast paths, if any."""
    _problem_raised: bool = False
    """Whether the `error` of a real run is from the user's model or data. It is not saved."""
    _own_paths: Sequence[Path] = ()
    """What the run wrote during training, or resumed from. Its first save does not keep those."""

    def __post_init__(self) -> None:
        if isinstance(experiment := held_experiment(self), Experiment):
            self.inputs = record_code(experiment) if self.inputs is None else self.inputs
            self._default_dtype = self._default_dtype or torch.get_default_dtype()
            if self.error:
                self.error = Note(safe_message(self.error, experiment), kind_of(self.error))
                self.traceback = safe_message(self.traceback, experiment)
        # Give every row the same extra metrics, with NaN where one was not recorded.
        blank = dict.fromkeys((name for row in self.metrics for name in row.extra), math.nan)
        if any(len(row.extra) < len(blank) for row in self.metrics):
            self.metrics = [replace(row, extra={**blank, **row.extra}) for row in self.metrics]
        shortfall = None if self.stop in EXTERNAL_STOP_LABELS else self.shortfall
        note = shortfall.text if shortfall else off_target_note(self)
        artifacts = (artifact.text for artifact in artifacts_of(self))
        derived = filter(None, (*artifacts, note, unused_work_note(self), optimum_note(self)))
        new = other_than(derived, self.notes)
        if new:
            self.notes = [*self.notes, *new]

    @property
    def shortfall(self) -> Shortfall | None:
        """How the run fell short of its goal, or None if it did not or has an `error`.

        A run falls short if it never updated its model, ended before its budget, or missed the
        budget's accuracy or training loss. The result has a short `label` and a `text`.
        """
        return shortfall_of(self)

    @property
    def description(self) -> Description:
        """The experiment's settings as plain data."""
        experiment = held_experiment(self)
        if isinstance(experiment, SavedExperiment):
            return experiment.description
        # The cache is a pair of an experiment and its description, since the field can be replaced.
        cached = vars(self).get("_described")
        if cached is None or cached[0] is not experiment:
            description = replace(describe(experiment), _latest=self._latest)
            cached = vars(self)["_described"] = (experiment, description)
        return cached[1]

    @property
    def parameters(self) -> dict[str, Tensor]:
        """The final model's parameters by name."""
        if self.layout.size and not len(self.vector):
            raise ValueError(NO_MODEL_MESSAGE.format("this run"))
        views = self.layout.views(self.vector)
        return dict(zip(self.layout.names, views, strict=True))

    @property
    def state_dict(self) -> dict[str, Tensor]:
        """The final parameters and buffers, for `module.load_state_dict(run.state_dict)`.

        With `Supervised(save_frozen=False)`, it lacks frozen parameters, so pass `strict=False`.
        """
        return with_versions(self.parameters | self.buffers, self.buffers)

    def model(self) -> torch.nn.Module:
        """Return a new instance of the problem's model with the final state, in eval mode.

        It shares no parameter or buffer with another model, so you may merge adapters into it.
        It is on the device of `vector`. For a loaded run, this imports the code that the run names.
        A warning is printed if that code or the model's `repr` has changed since the run.

        Raises:
            ValueError: if the run has no model, or its problem cannot be rebuilt, or if a variable
                that `forward` reads or a frozen parameter that the run did not save has changed.
        """
        state = self.state_dict
        experiment = experiment_for_model(self)
        models = self._models(self.vector.device)
        module = models.trained(state, self._frozen, python_state=self._python_state, plain=True)
        change = check_forward(self.inputs or {}, module)
        change = part_change(self.inputs, experiment, "problem") or change
        recorded = (self.inputs or {}).get("model", {})
        if any(recorded.get(key, value) != value for key, value in models.checksum.items()):
            change = change or "the factory's layers were changed"
        if change:
            advice = "undo that and call it again, unless a callback did it during the run"
            say(f"this may not be the trained model, since {change}; {advice}")
        return module

    def _models(self, device: torch.device) -> Models:
        """Return a source of models that calls the factory as the run did."""
        from ..training.models import Models  # That package imports this module.

        problem = experiment_for_model(self).problem
        threads = self.description.config.get("threads", 1)
        seed = self.description.seed
        return Models(problem, seed, device, threads=threads, dtype=self._default_dtype)

    @property
    def staleness(self) -> NDArray[np.int64]:
        """The staleness of each applied gradient, in optimizer steps.

        If servers update the model, as in `FedBuff`, the workers' local steps are left out.
        """
        return self.trace.steps["staleness"][self.trace.model_updates(self.description.workers)]

    @property
    def traced(self) -> float:
        """The time in seconds at which the trace ends. Traces of long runs are truncated."""
        return self.seconds if self.trace.until is None else self.trace.until / 1e9

    @property
    def busy(self) -> NDArray[np.float64]:
        """The fraction of time that each worker spent computing, of shape (workers,).

        Measured from the first traced gradient; a resumed run's trace starts at its checkpoint.
        """
        table = self.trace.gradients
        spent = np.zeros(self.description.workers)
        np.add.at(spent, table["node"], (table["end_ns"] - table["start_ns"]) / 1e9)
        seconds = self.traced - table["start_ns"].min(initial=np.iinfo(np.int64).max) / 1e9
        # Rounding can push the ratio above 1.
        return np.minimum(spent / seconds, 1.0) if seconds > 0 else spent

    @property
    def _directions(self) -> dict[str, bool]:
        """The `higher_is_better` of the metrics that declare it. This imports no code."""
        if isinstance(experiment := held_experiment(self), Experiment):
            return declared_directions(experiment.problem)
        return self._saved_directions or {}

    def reached(
        self, accuracy: float, metric: str = "accuracy", *, hold: int = 1
    ) -> Metrics | None:
        """Return the first evaluation at which `metric` is at least as good as the given value.

        Args:
            metric: its direction is its `higher_is_better`, or else follows from its name. If the
                name does not tell, give the direction, as in "max exact_match" or "min drift".
            hold: the number of consecutive evaluations that must be as good, or fewer at the end of
                the run. Comparisons use 3.
        """
        mode, _, name = metric.partition(" ")
        has_mode = mode in ("min", "max")
        metric = name if has_mode else metric
        rows = [row for row in self.metrics if not math.isnan(row[metric])]
        if not has_mode:
            require_direction(metric, self._directions)
            mode = "max" if is_maximized(metric, self._directions) else "min"
        sign = 1 if mode == "max" else -1
        scores = [sign * row[metric] for row in rows]
        index = time_to_target(range(len(rows)), scores, sign * accuracy, hold=hold)
        return None if index is None else rows[int(index)]

    def _repr_html_(self) -> str:
        description, first_and_last = self.description, self.metrics[:1] + self.metrics[-1:]
        names = sorted(recorded_columns(first_and_last), key=lambda name: name in PROGRESS_COLUMNS)
        rows = [
            [metric_label(name, description.evaluate_on)]
            + [_number_text(row.get(name)) for row in first_and_last]
            for name in names
        ]
        setup = setup_text([(description, self.mode)])
        notes = [self.error, *(caveat.text for caveat in caveats(self)), *self.notes]
        return Table(description.label, ["", "initial", "final"], rows, setup).html(notes)

    def __repr__(self) -> str:
        description = self.description
        parts = [
            f"{description.method} on {problem_name(description)}",
            self.mode,
            f"workers={description.workers}",
            f"seconds={self.seconds:.4g}",
        ]
        if self.metrics:
            last = self.metrics[-1]
            parts.append(f"samples={last.samples}")
            names = dict.fromkeys(["loss", main_metric([last])])
            parts += [f"{name}={last[name]:.4g}" for name in names]
        if self.error or self.shortfall:
            parts.append(self.shortfall.label if self.shortfall else f"error={self.error!r}")
        return f"Run({', '.join(parts)})"

    def to_dataframe(self) -> DataFrame:
        """Return one row per evaluation, with the columns of metrics.csv."""
        import pandas

        return pandas.DataFrame([row.as_dict() for row in self.metrics])

    def plot(
        self,
        metric: str | Sequence[str] | None = None,
        *,
        x: str = "seconds",
        ax: Axes | None = None,
    ) -> Axes:
        """Plot training curves with Matplotlib and return the axes.

        Args:
            metric: one or more columns of metrics.csv. Defaults to the first recorded of BLEU,
                perplexity, accuracy and loss.
            x: the horizontal axis: "seconds", "samples", "epoch", "steps" or "bytes".
            ax: the axes to draw on. Defaults to a new figure.
        """
        return plot_curves(
            {self.description.method: [self]}, metric or main_metric(self.metrics), x, ax, {}
        )

    def save(self, directory: Path | str) -> None:
        """Write experiment.yaml, metrics.csv, trace.npz, model.safetensors and run.json.

        Each file is written atomically. run.json is written last and marks a complete directory.
        An earlier run in the directory moves to `earlier/N` once the new files are written, unless
        it is the same run. So do your own files with these names. If another program holds a file
        open for three seconds, the `OSError` names it. The new run is then kept in the folder
        `.unsaved`, which you can delete afterwards. A script's job has no model.

        Raises:
            ValueError: if the model's `state_dict` has a quantized tensor, or an entry that is no
                tensor. Nothing is written then; use `torch.save(run.state_dict, path)`.
        """
        refuse_unsavable(unsavable_entry(self.buffers))
        own = self._own_paths
        self._own_paths = ()  # By the next save, another run may have written those paths.
        save_run(Path(directory), self._write, own)
        self._frozen.advise_on_saving()

    def _write(self, directory: Path) -> None:
        write_run(directory, self, self._directions, self._frozen)


def _number_text(value: float) -> str:
    return f"{value:,.0f}" if 1e3 <= value < 1e15 else f"{value:.4g}"


def load_run(directory: Path | str) -> Run:
    """Load a run saved by `Run.save`, without importing any code that it names.

    It still loads if git has changed its line endings, or a spreadsheet has saved its metrics.csv.

    Raises:
        ValueError: if a file is missing or corrupt, or the directory has a sweep or comparison.
    """
    for kind in ("sweep", "comparison"):
        if Path(directory, f"{kind}.yaml").is_file() and not Path(directory, "run.json").exists():
            raise ValueError(
                f"{directory} holds a {kind}, not one run; read it with offbeat.compare_runs, or "
                "draw it with offbeat.plot"
            )
    run = Run(**read_run(Path(directory)))
    cluster = run.description.config["cluster"]
    if cluster.get("backward"):  # The run may get the call's experiment, which need not state it.
        run.resolved["cluster"] = cluster
    return run


def load_run_of(experiment: Experiment, directory: Path) -> Run:
    """Load a run whose experiment is in memory, so that its code need not be importable."""
    run = load_run(directory)
    run.resolved["evaluator"] = run.description.config["evaluator"]
    run.experiment = experiment
    run.notes = with_class_notes(run.notes, experiment)
    return run
