"""Detect that a run's code or data has changed, by evaluating its final model again."""

from __future__ import annotations

import math
from functools import partial

import torch
from torch import nn

from ..experiments.saved import experiment_for_model, has_given_problem
from ..problems.evaluation import main_metrics, split_metrics
from ..problems.problem import Problem
from ..problems.samples import Samples, Split
from ..problems.seeding import GlobalRandomState
from ..problems.supervised import penalty_of
from ..runs.run import Run
from ..simulator.other_releases import differing_loss
from ..training.evaluation import training_sample
from ..util.notices import Note, NoteKind
from .objective import AnalysisWarning, accelerators_of, seeded_generators

TOLERANCE = 1e-3
"""The relative change of a loss that counts as rounding."""
COARSE_TOLERANCE = 3e-2
"""The same for 16-bit models, and for accelerators, which may round their operands as much."""
CHANGED = "the code or data has changed since the run"


class ChangedProblemWarning(AnalysisWarning):
    """A run's final model no longer has the loss that the run recorded."""


def mean_loss(
    problem: Problem,
    model: nn.Module,
    samples: Samples,
    size: int,
    seed: int,
    train: bool,
    *,
    at_once: bool = False,
) -> float:
    """Return the loss in batches of `size`, with the problem's penalty if `train` is set.

    With `at_once`, the loss function is called once, on the outputs of all batches.
    """
    with (
        torch.no_grad(),
        seeded_generators(seed, accelerators_of(model)),
        GlobalRandomState(seed).active(),
    ):
        if at_once:
            loss = split_metrics(problem, model, samples, size, {"loss": problem.loss})["loss"]
        else:
            loss = main_metrics(problem, model, samples, size)["loss"]
        penalty = penalty_of(problem) if train else None
        return loss if penalty is None else loss + float(penalty(model))


def describe_change(run: Run, model: nn.Module, device: str) -> str | None:
    """Return a warning if the run's final `model`, in eval mode, misses a recorded loss."""
    if run.error or not run.metrics:  # A failed run may not have evaluated its last model.
        return None
    experiment = experiment_for_model(run)
    data = experiment.problem.data()
    is_on_cpu = all(torch.device(each).type == "cpu" for each in (device, experiment.device))
    is_precise = is_on_cpu and all(parameter.itemsize >= 4 for parameter in model.parameters())
    tolerance = TOLERANCE if is_precise else COARSE_TOLERANCE
    for column, name, samples in (
        ("loss", experiment.evaluate_on, getattr(data, experiment.evaluate_on)),
        ("train_loss", "training", training_sample(experiment, data)),
    ):
        initial, recorded = run.metrics[0][column], run.metrics[-1][column]
        if not samples or not math.isfinite(recorded):
            continue
        # A loss near zero is mostly rounding, so the initial loss gives a smallest scale.
        allowed = tolerance * max(abs(recorded), 1e-3 * abs(initial))
        problem = experiment.problem
        arguments = problem, model, samples.to(device), problem._pass_size
        evaluate = partial(mean_loss, *arguments, train=column == "train_loss")
        misses: list[str] = []
        # A saved run may have recorded one loss for a whole `Split`.
        for at_once in (False, True) if isinstance(samples, Split) else (False,):
            try:
                found = differing_loss(partial(evaluate, at_once=at_once), recorded, allowed)
            except (IndexError, RuntimeError, ValueError) as error:
                reason = str(error).partition("\n")[0]
                misses.append(f"cannot check whether the run's {name} loss has changed: {reason}")
                continue
            if found is None:
                break
            advice = "restore them, pass the original to analyze(..., problem=...), or train again"
            if has_given_problem(run):
                advice = "the given problem must have the model and data that this run trained"
            fact = (
                f"{CHANGED}: its final model now has {name} loss {found:.5g}, but it recorded "
                f"{recorded:.5g}"
            )
            misses.append(Note(f"{fact}; {advice}", NoteKind.CHANGED_PROBLEM))
        else:
            return misses[0]
    return None
