"""`offbeat simulate --method METHOD`"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ...api import simulate_experiment
from ...experiments.experiment import Experiment
from ...experiments.runs import Run
from ...runtime.training.world import Progress
from ..directories import claimed, output_directory
from ..training import checked, parse_experiment, summarize, train_and_save, training_parser


def simulate(options: Sequence[str]) -> int:
    """Run `offbeat simulate` and return its exit code."""
    parsed, experiment = parse_experiment(training_parser("simulate"), options)
    checked(experiment)
    name = type(experiment.method).__name__
    with output_directory(parsed.out, name) as directory, claimed(directory):
        result = train_and_save(_execute, experiment, directory, parsed.log)
    return summarize("simulate", result, directory, plots=parsed.plots)


def _execute(experiment: Experiment, progress: Progress | None, directory: Path | None) -> Run:
    return simulate_experiment(experiment, progress)
