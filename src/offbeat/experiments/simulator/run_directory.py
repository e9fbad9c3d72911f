"""Simulate in a run directory, whose metrics.csv and checkpoints are written during training.

`offbeat.simulate` and the `simulate` command use this. A run's *inputs* are the user's files, code
and data, which must be unchanged for a finished run to be reused.
"""

from __future__ import annotations

import json
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from ..experiment import Experiment
from ..inputs import Inputs, changed_inputs, inputs_of, say_unverified
from ..locks import lock_run_directory
from ..parsing.config_file import read_settings
from ..runs import Metrics, MetricsFile, Run, load_run
from ..training.checkpoint import checkpoints, require_same
from ..training.experiment_setup import Progress
from .checkpoints import Checkpointing
from .simulation import Simulation

INPUTS_FILE = "inputs.json"
"""The checksums of a checkpointed run's inputs, which outlast its checkpoints."""


@contextmanager
def open_checkpointing(
    directory: Path | None, every: float | None, *, resume: object
) -> Generator[Checkpointing | None]:
    """Lock the directory, and yield the `Checkpointing` that `simulate`'s arguments ask for.

    `every` is the interval in seconds. Yields None if there is nothing to save or to resume.
    """
    if not isinstance(resume, bool):
        raise ValueError(f"resume is {resume!r}; pass resume=True and directory={resume!r}")
    if every is None and not resume:
        yield None
        return
    if directory is None:
        raise ValueError("checkpoint and resume need a run directory; pass directory=...")
    from_scratch = None if every is None else Checkpointing(directory, every)
    directory.mkdir(parents=True, exist_ok=True)
    with lock_run_directory(directory):
        if not checkpoints(directory):
            yield from_scratch
        elif resume:
            yield Checkpointing.resuming(directory, every)
        else:
            raise ValueError(
                f"{directory} has checkpoints of an unfinished run; pass resume=True to continue "
                "it, or choose another directory"
            )


def simulate_in(
    experiment: Experiment,
    progress: Progress | None,
    directory: Path | None,
    checkpointing: Checkpointing | None = None,
) -> Run:
    """Simulate an experiment. The caller saves the run, and then calls `clean_up`."""
    is_resumed = checkpointing is not None and checkpointing.resumed is not None
    # Write metrics.csv during training only if that overwrites no other saved run.
    may_write = directory is not None and (is_resumed or not (directory / "run.json").exists())
    file = MetricsFile(directory) if directory and may_write else None

    def report(row: Metrics) -> None:
        if file is not None:
            file.update(simulation.metrics)
        if progress is not None:
            progress(row)

    simulation = Simulation(experiment, report)
    try:
        run = simulation.run(checkpointing and checkpointing.drive)
    except ValueError:
        if file is not None and not checkpoints(file.path.parent):
            file.path.unlink(missing_ok=True)  # Invalid input leaves nothing behind.
        raise
    run.notes += checkpointing.notes if checkpointing else []
    if directory is not None:
        _record_inputs(directory, checkpointing.inputs if checkpointing else {})
    return run


def clean_up(run: Run, checkpointing: Checkpointing | None) -> None:
    """Delete the checkpoints of a saved run that reached its end."""
    if checkpointing is not None and run.stop not in ("interrupted", "error"):
        checkpointing.remove()


def finished_run(directory: Path, experiment: Experiment | None = None) -> Run | None:
    """Return the run in `directory` if there is nothing left to resume.

    Raises:
        ValueError: if it cannot be read, or is a run of another experiment or of other inputs.
    """
    if checkpoints(directory) or not (directory / "run.json").is_file():
        return None
    run = load_run(directory)
    if run.stop == "interrupted" or run.mode != "simulated":
        return None
    if experiment is not None:
        saved = read_settings(directory / "experiment.yaml")
        if experiment.evaluator == "auto":
            saved["evaluator"] = "auto"  # The run saved the backend that "auto" selected.
        experiment = experiment.with_data_version(saved.get("data_version"))
        require_same(saved, experiment, "saved run", directory)
        _require_same_inputs(directory, inputs_of([experiment]))
        run.experiment = experiment
    return run


def _record_inputs(directory: Path, inputs: Inputs) -> None:
    with suppress(OSError):  # `Run.save` reports a directory that cannot be written.
        (directory / INPUTS_FILE).unlink(missing_ok=True)
        if inputs:
            (directory / INPUTS_FILE).write_text(json.dumps(inputs), encoding="utf-8")


def _require_same_inputs(directory: Path, inputs: Inputs) -> None:
    try:
        saved = dict(json.loads((directory / INPUTS_FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        say_unverified(directory, inputs)
        return
    if change := changed_inputs(saved, inputs):
        raise ValueError(
            f"{directory} contains a run from before {change}; choose another directory"
        )
