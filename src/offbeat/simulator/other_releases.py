"""Check that a run which another release saved can stand beside the runs of this one."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean, stdev

import torch
from torch import Tensor, nn

from ..experiments.experiment import Experiment
from ..experiments.identity.reachable import keeping_generators
from ..migrations.runs import is_from_other_release, predates_widening
from ..problems import Samples
from ..problems.batch import are_identical, call_model
from ..problems.evaluation import evaluate_model
from ..problems.joining import copied
from ..problems.supervised import micro_batch_size_of
from ..problems.widening import has_16_bits, widening
from ..python_state.instances import leaving_no_state, loss_in_eval_mode
from ..runs.earlier_runs import read_record
from ..runs.files import read_run
from ..runs.run import Run
from ..training.determinism import seeded
from ..util.devices import using_threads
from .isolation import outside_callers_modes
from .probe import HALF_ROUNDING, ROUNDING

DRAWS = 8
"""The evaluations that measure how much a random loss varies."""
DEVIATIONS = 8
"""The standard deviations by which a random loss may differ from their mean."""


def failed_under_other_release(folder: Path) -> bool:
    """Return whether a saved run failed, perhaps through a fault that this release lacks."""
    record = read_record(folder)
    return bool(record.get("error")) and is_from_other_release(record)


def has_model_of_other_release(folder: Path) -> bool:
    """Return whether a folder has a run that another release finished without an error."""
    record = read_record(folder)
    return bool(record) and not record.get("error") and is_from_other_release(record)


def changed_metric(folder: Path, experiment: Experiment) -> str | None:
    """Evaluate a saved model again, and describe a metric or a loss that has changed since.

    Raises:
        ValueError: if the model cannot be evaluated.
    """
    try:
        run = Run(**read_run(folder, with_trace=False))
    except ValueError:  # A damaged run trains again anyway.
        return None
    size = run.description.batch_size  # A comparison may have tuned it.
    run.experiment = experiment
    evaluate = functools.cache(functools.partial(_final_metrics, run, size))
    try:
        metrics = evaluate(0)
        is_outdated = predates_widening(read_record(folder)) and _is_widened(run)
    except Exception as error:  # The user's code may raise anything.
        raise ValueError(
            f"cannot check the model in {folder} ({type(error).__name__}: {error}); restore the "
            "code and data that trained it, or choose another directory"
        ) from error
    if is_outdated:
        return f"the model in {folder} was trained on a loss in 16 bits, which now has 32"
    is_precise = run.vector.itemsize >= 4 and torch.device(experiment.device).type == "cpu"
    tolerance = ROUNDING if is_precise else HALF_ROUNDING
    initial = run.metrics[0].as_dict()
    for name, saved in run.metrics[-1].as_dict().items():
        if name not in metrics or not math.isfinite(saved):
            continue
        # A metric near zero is mostly rounding, so the initial one gives a smallest scale.
        allowed = tolerance * max(abs(saved), 1e-3 * abs(initial[name]))
        now = differing_loss(lambda draw, name=name: evaluate(draw)[name], saved, allowed)
        # Of a random evaluation, only the loss counts: an accuracy can repeat by chance.
        if now is not None and (name == "loss" or evaluate(1)["loss"] == metrics["loss"]):
            return f"the model in {folder} now has {name} {now:.5g} instead of {saved:.5g}"
    return None


def _final_metrics(run: Run, batch_size: int | None, draw: int) -> dict[str, float]:
    problem = run.experiment.problem
    is_usual = batch_size == problem.batch_size or micro_batch_size_of(problem)
    with _final_model(run, draw) as (model, samples):
        return evaluate_model(problem, model, samples, None if is_usual else batch_size)


@torch.no_grad()
def _is_widened(run: Run) -> bool:
    """Return whether `widening` changes the loss, which may also widen the outputs itself."""
    problem = run.experiment.problem
    with _final_model(run, 0) as (model, samples):
        inputs, targets = next(samples.batches(problem._pass_size))
        outputs = call_model(model, inputs)
        if not has_16_bits(outputs):
            return False
        losses: list[Tensor] = []
        for loss in (problem.loss, widening(problem.loss, model)):
            with seeded(0, torch.device(run.experiment.device)):
                losses.append(loss(*copied((outputs, targets))))
    return not are_identical(*losses)


@contextmanager
def _final_model(run: Run, draw: int) -> Generator[tuple[nn.Module, Samples]]:
    """Yield a run's model and its evaluated samples, in a block that leaves no trace."""
    experiment = run.experiment
    problem = experiment.problem
    device = torch.device(experiment.device)
    with (
        outside_callers_modes(),
        keeping_generators(experiment),
        using_threads(experiment.threads),
        leaving_no_state(problem, None, device, run._python_state),
        loss_in_eval_mode(problem, device),
    ):
        models = run._models(device)
        model = models.trained(run.state_dict, run._frozen, python_state=run._python_state)
        samples = getattr(problem.data(), experiment.evaluate_on).to(device)
        with seeded(experiment.seed + draw, device):
            yield model, samples


def differing_loss(
    evaluate: Callable[[int], float], recorded: float, allowed: float
) -> float | None:
    """Return the mean of `evaluate(seed)`, or None if rounding or chance explains `recorded`."""
    losses: list[float] = []
    for seed in range(DRAWS):
        loss = evaluate(seed)
        if abs(loss - recorded) <= allowed:
            return None
        if not math.isfinite(loss) or losses == [loss]:  # The loss is not random.
            return loss
        losses.append(loss)
    mean = fmean(losses)
    return mean if abs(mean - recorded) > allowed + DEVIATIONS * stdev(losses) else None
