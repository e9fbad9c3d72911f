"""Print the real time of a gradient. It is measured after training, so it affects no result."""

from __future__ import annotations

import time
from contextlib import suppress

import torch

from ..cluster import Cluster
from ..cluster.speeds import mean_seconds
from ..cluster.units import format_seconds
from ..experiments.experiment import Experiment
from ..problems import CSV, CausalLM, ImageFolder, Problem, call_model
from ..problems.batch import to_device
from ..problems.datasets import private_copy
from ..problems.own import is_own_problem
from ..problems.widening import widening
from ..python_state.instances import leaving_no_state
from ..tensors.fast_paths import gradients
from ..training.determinism import seeded
from ..training.models import Models
from ..util.devices import using_threads
from ..util.notices import for_caller, say

DEFAULT_SECONDS = mean_seconds(Cluster.compute)
_is_due = True
"""Whether this process may still print the notice."""


def dismiss_gradient_time() -> None:
    """Turn the notice off, because the user has seen it or has chosen a time."""
    global _is_due
    _is_due = False


def note_gradient_time(experiments: list[Experiment], *, has_directory: bool = False) -> None:
    """Print the real time of a gradient once, if a user's problem was timed with the default.

    A full batch is not measured, since it may not fit in memory at once.
    """
    own = [each for each in experiments if _is_from_user(each.problem) and not each.full_batch]
    times = {mean_seconds(each.cluster.compute) for each in own if not each.cluster.computes}
    if not _is_due or times != {DEFAULT_SECONDS}:
        return
    dismiss_gradient_time()
    # The finished runs must not be lost, for example if only a Ray cluster has their device.
    with suppress(Exception, KeyboardInterrupt):
        seconds = float(f"{_measure(own[0]):.2g}")
        setting = for_caller(
            f"Cluster(compute=offbeat.cluster.Lognormal(seconds={seconds:g}))",
            f"--cluster.compute.seconds {seconds:g}",
        )
        say(
            f"simulated times assume the default of {format_seconds(DEFAULT_SECONDS)} per "
            f"gradient, and a minibatch gradient of your model took {format_seconds(seconds)} "
            f"on this machine (batch size {own[0].batch_size}); to use that, pass {setting}"
            + (", which needs a new directory" if has_directory else "")
        )


def _is_from_user(problem: Problem) -> bool:
    """Return whether the user wrote the problem, or supplied its data or pretrained model."""
    return is_own_problem(problem) or isinstance(problem, CSV | ImageFolder | CausalLM)


def _measure(experiment: Experiment) -> float:
    """Return the shortest of a few forward and backward passes in plain PyTorch, in seconds."""
    problem, device, times = experiment.problem, torch.device(experiment.device), list[float]()
    # Use the run's threads. On busy cores, more of them can be a hundred times slower.
    with seeded(0, device), torch.enable_grad(), using_threads(experiment.threads):
        module = Models(problem, experiment.seed, device, threads=experiment.threads).make(
            plain=True
        )
        parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
        size = min(experiment.batch_size, problem._pass_size)
        batch = next(private_copy(problem.data().train).batches(size))
        inputs, targets = to_device(batch, experiment.device)
        while len(times) < 2 or (len(times) < 10 and sum(times) < 0.2):  # The first pass warms up.
            with leaving_no_state(problem, module, device):
                began = time.perf_counter()
                gradients(
                    widening(problem.loss, module)(call_model(module, inputs), targets), parameters
                )
                if device.type != "cpu":
                    torch.accelerator.synchronize(device)
                times.append(time.perf_counter() - began)
    return min(times) * experiment.batch_size / size
