"""Run directories of jobs that train the user's own script.

`distribute` and `offbeat launch` record such a job as a `Run` without a model, so that reports and
comparisons can read it like any other run. The four strings below are notes for that `Run`.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

import torch
from torch.optim import Optimizer

from ..core.method import Method
from ..core.trace import Trace
from ..experiments.description import SCRIPT_SPLIT, Description
from ..experiments.saved import SavedExperiment
from ..experiments.serialization import to_config
from ..tensors.parameters import Layout
from ..util.credentials import hide_in_command
from ..util.earlier import keep_earlier
from ..util.labels import label
from ..util.notices import Note, NoteKind
from .files import RUN_FILES
from .locks import lock_run_directory
from .run import UNFINISHED, Metrics, Run, load_run

RUNNING_NOTE = "the job is still running or was killed"
RESUMED_NOTE = Note(
    "the script resumed from a checkpoint, and steps count from there", NoteKind.RESUMED
)
CONTINUED_NOTE = (
    "the job resumed from a checkpoint at {:,.1f} s. The curves include the earlier attempts, with "
    "the steps that were lost and repeated; the timeline and the waiting times cover the last one"
)
ESTIMATED_LOSS_NOTE = Note(
    "the training loss is an estimate for the consensus; worker_loss is the measured one",
    NoteKind.ESTIMATED_LOSS,
)
_JOB_FILES = ("run.json", *RUN_FILES, "workers.csv", "tensorboard", "wandb")


def script_run(method: Method, optimizer: Optimizer, workers: int, *, has_resumed: bool) -> Run:
    """Describe the job that this process belongs to, as a run without results."""
    groups = optimizer.param_groups
    parameters = [p for group in groups for p in group["params"] if p.requires_grad]
    # A scheduler keeps the script's learning rate in `initial_lr`, or `OneCycleLR` in `max_lr`.
    rates = (groups[0][key] for key in ("max_lr", "initial_lr", "lr") if key in groups[0])
    rate = float(next(rates, None) or math.nan)
    script, *arguments = sys.argv or ["script"]
    config = {
        "method": to_config(method),
        "problem": {"script": script, "arguments": " ".join(hide_in_command(arguments))},
        "optimizer": {"name": type(optimizer).__name__, "lr": rate},
        "cluster": {"workers": workers},
        "seed": 0,
        "evaluate_on": SCRIPT_SPLIT,
    }
    description = Description(
        config=config,
        label=label(method),
        family=method.family,
        problem=Path(script).name,
        workers=workers,
        servers=0,
        colocated=False,
        learning_rate=rate,
        seed=0,
        evaluate_on=SCRIPT_SPLIT,
    )
    shapes = tuple(tuple(parameter.shape) for parameter in parameters)
    return Run(
        experiment=SavedExperiment(Path("experiment.yaml"), description),
        mode="loop",
        metrics=[],
        trace=Trace(),
        vector=torch.empty(0, dtype=parameters[0].dtype if parameters else None),
        layout=Layout(tuple(map(str, range(len(shapes)))), shapes),
        seconds=0.0,
        stop=UNFINISHED,
        notes=[RUNNING_NOTE, RESUMED_NOTE] if has_resumed else [RUNNING_NOTE],
    )


def require_recordable(folder: Path) -> None:
    """Create a directory, and raise ValueError if a script's job cannot be recorded in it."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ValueError(f"cannot write to {folder}: {error.strerror}; choose another") from None
    if (folder / "run.json").exists() and not load_run(folder).description.is_script:
        raise ValueError(f"{folder} holds a run of another command; choose another directory")


@contextmanager
def script_directory(folder: Path) -> Generator[Path | None]:
    """Lock a directory, and move any earlier job's record to earlier/N. Yield that path or None."""
    require_recordable(folder)
    with lock_run_directory(folder):
        yield keep_earlier(folder, [folder / name for name in _JOB_FILES])


def earlier_metrics(folder: Path | None, run: Run) -> list[Metrics]:
    """Return the metrics recorded in `folder` if they are from the same script and method."""
    with suppress(ValueError):  # The earlier job may have been killed before its first save.
        if folder is not None:
            current, earlier = run.description, load_run(folder)
            saved = earlier.description
            if saved.problem == current.problem and saved.label == current.label:
                return earlier.metrics
    return []
