"""Check that a run which another release saved can stand beside the runs of this one."""

from __future__ import annotations

import math
from collections.abc import Iterable
from pathlib import Path

import torch

from ...migrations.runs import is_from_other_release
from ...problems.evaluation import evaluate_model
from ...util.devices import using_threads
from ..earlier_runs import read_record
from ..experiment import Experiment
from ..identity.inputs import distinct_parts
from ..identity.reachable import keeping_generators
from ..python_state.instances import leaving_no_state
from ..run_files import read_run
from ..runs import Run
from ..training.determinism import seeded
from .isolation import outside_callers_modes
from .probe import HALF_ROUNDING, ROUNDING


def failed_under_other_release(folder: Path) -> bool:
    """Return whether a saved run failed, perhaps through a fault that this release lacks."""
    record = read_record(folder)
    return bool(record.get("error")) and is_from_other_release(record)


def has_model_of_other_release(folder: Path) -> bool:
    """Return whether a folder has a run that another release finished without an error."""
    record = read_record(folder)
    return bool(record) and not record.get("error") and is_from_other_release(record)


def changed_model(runs: Iterable[tuple[Path, Experiment]]) -> str | None:
    """Apply `changed_metric` to one model of another release for each problem of these runs."""
    by_problem: dict[int, tuple[Path, Experiment]] = {}
    for folder, experiment in runs:
        if id(experiment.problem) not in by_problem and has_model_of_other_release(folder):
            by_problem[id(experiment.problem)] = folder, experiment
    problems = distinct_parts({"problem": each.problem} for _, each in by_problem.values())
    changes = (changed_metric(*by_problem[id(problem)]) for _, problem in problems)
    return next(filter(None, changes), None)


def changed_metric(folder: Path, experiment: Experiment) -> str | None:
    """Evaluate a saved model again, and describe a final metric that it no longer gives.

    Raises:
        ValueError: if the model cannot be evaluated.
    """
    try:
        run = Run(**read_run(folder, with_trace=False))
    except ValueError:  # A damaged run trains again anyway.
        return None
    try:
        metrics = _final_metrics(run, experiment)
    except Exception as error:  # The user's code may raise anything.
        raise ValueError(
            f"cannot check the model in {folder} ({type(error).__name__}: {error}); restore the "
            "code and data that trained it, or choose another directory"
        ) from error
    is_precise = run.vector.itemsize >= 4 and torch.device(experiment.device).type == "cpu"
    tolerance = ROUNDING if is_precise else HALF_ROUNDING
    first = run.metrics[0].as_dict()
    for name, saved in run.metrics[-1].as_dict().items():
        now = metrics.get(name, saved)
        # A metric that has fallen to almost zero consists of rounding.
        floor = 1e-3 * tolerance * abs(first[name]) if math.isfinite(first[name]) else 0.0
        if math.isfinite(saved) and not math.isclose(now, saved, rel_tol=tolerance, abs_tol=floor):
            return f"the model in {folder} now has {name} {now:.5g} instead of {saved:.5g}"
    return None


@outside_callers_modes()
def _final_metrics(run: Run, experiment: Experiment) -> dict[str, float]:
    problem = experiment.problem
    device = torch.device(experiment.device)
    size = run.description.batch_size  # A comparison may have tuned it.
    run.experiment = experiment
    with (
        keeping_generators(experiment),
        using_threads(experiment.threads),
        leaving_no_state(problem, None, device, run._python_state),
    ):
        models = run._models(device)
        model = models.trained(run.state_dict, run._frozen, python_state=run._python_state)
        samples = getattr(problem.data(), experiment.evaluate_on).to(device)
        with seeded(experiment.seed, device):
            return evaluate_model(
                problem, model, samples, None if size == problem.batch_size else size
            )
