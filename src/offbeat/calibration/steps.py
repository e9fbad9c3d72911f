"""Time the training steps of one worker while all others train too, for `offbeat calibrate`."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable
from statistics import fmean, median
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..compression import Compressor
from ..core.suspensions import GradientRequest
from ..problems import call_model
from ..problems.batch import Batch
from ..problems.supervised import penalty_of
from ..problems.widening import widening
from ..tensors.parameters import trained_parameters
from ..tensors.vectors import mix
from ..training.experiment_setup import ExperimentSetup
from .group import Group, clock

WARM_UP_STEPS = 2
MIN_STEPS, MAX_STEPS = 3, 2000
MAX_TRAFFIC = 256 << 20
"""The most bytes to all-reduce during a step."""


class StepTimes(NamedTuple):
    """Seconds per phase. `gradient` covers loading the batch, forward and backward."""

    gradient: float
    backward: float
    optimizer: float


class Trainer:
    """A plain PyTorch training loop over one worker's shard."""

    def __init__(self, setup: ExperimentSetup, rank: int) -> None:
        self._setup, self._rank = setup, rank
        self._optimizer = setup.make_optimizer(trained_parameters(setup.module))
        self._parameters = list(setup.module.parameters())
        self._node: Any = None  # The requests in `step` are never awaited, so they need no node.
        self._step_numbers = itertools.count()

    def step(self) -> StepTimes:
        setup, device = self._setup, self._setup.initial.device
        # Build the request that a worker would make, only so that `setup.job` selects its batch.
        number = next(self._step_numbers)
        request = GradientRequest(self._node, setup.initial, None, None, number, (), 0)
        start = clock(device)
        job = setup.job(self._rank, request)
        passes = list(setup.passes(job.indices, job.seed))
        for part in passes[:-1]:
            (self._loss(setup.loader.read(*part)) / len(passes)).backward()
        loss = self._loss(job.batch or setup.loader.read(*passes[-1])) / len(passes)
        forward_end = clock(device)
        loss.backward()
        for parameter in self._parameters:
            if parameter.grad is not None and parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_dense()  # Runs use dense gradients too.
        backward_end = clock(device)
        self._optimizer.step()
        self._optimizer.zero_grad()
        end = clock(device)
        return StepTimes(backward_end - start, backward_end - forward_end, end - backward_end)

    def _loss(self, batch: Batch) -> Tensor:
        setup, (inputs, targets) = self._setup, batch
        loss = widening(setup.problem.loss, setup.module)(call_model(setup.module, inputs), targets)
        penalty = penalty_of(setup.problem)
        return loss if penalty is None else loss + penalty(setup.module)

    def time_averaging(self) -> float:
        """Return the seconds to copy the model for sending and to average it with another."""
        vector = self._setup.initial
        start = clock(vector.device)
        mix(vector, 0.5, vector * 0.5)
        return clock(vector.device) - start


def measure_steps(
    group: Group, setup: ExperimentSetup, bandwidth: float, seconds: float
) -> tuple[list[float], dict[str, float]]:
    """Return this worker's gradient times, and its other costs by `Cluster` field.

    Steps alternate between an idle network and a background all-reduce. The difference is the
    compute time that communication takes away.

    Args:
        bandwidth: the slowest link's bytes per second, or 0 for a single worker.
    """
    trainer = Trainer(setup, group.rank)
    warm_step = [trainer.step() for _ in range(WARM_UP_STEPS)][-1]
    # The bytes that a rank receives in a ring all-reduce, per byte of the tensor.
    received_per_byte = 2 * (group.size - 1) / group.size
    # Size the all-reduce to take 80% of a gradient's time, so that all of its cost is observed.
    traffic_bytes = min(
        MAX_TRAFFIC, 0.8 * group.mean(warm_step.gradient) * bandwidth / (received_per_byte or 1)
    )
    traffic = torch.zeros(int(traffic_bytes) // 4, dtype=torch.float32, device=group.device)
    steps: list[StepTimes] = []
    averaging_seconds: list[float] = []
    traffic_delays: list[float] = []
    start = time.monotonic()
    # Compare the mean elapsed time, so that all ranks stop after the same step.
    while len(steps) < MAX_STEPS and (
        group.mean(time.monotonic() - start) < seconds or len(steps) < MIN_STEPS
    ):
        steps.append(trainer.step())
        averaging_seconds.append(trainer.time_averaging())  # Between steps, caches are cold.
        if len(traffic):
            group.barrier()
            with group.all_reduce_in_background(traffic):
                traffic_delays.append(trainer.step().gradient - steps[-1].gradient)
    times = [step.gradient for step in steps]
    costs = {
        "backward": sum(step.backward for step in steps) / sum(times),
        "optimizer_seconds": fmean(step.optimizer for step in steps),
        "average_seconds": median(averaging_seconds),
    }
    if traffic_delays:
        models_received = received_per_byte * traffic.nbytes / setup.initial.nbytes
        costs["transfer_seconds"] = median(traffic_delays) / models_received
    return times, costs


def measure_compression(setup: ExperimentSetup, compressor: Compressor) -> dict[str, float]:
    """Return the seconds to compress and decompress the whole model, by `Cluster` field."""
    vector, layout, rng = torch.randn_like(setup.initial), setup.layout, random.Random(0)

    def median_seconds(work: Callable[[], object]) -> float:
        timestamps = [clock(vector.device)]
        for _ in range(WARM_UP_STEPS + MIN_STEPS):
            work()
            timestamps.append(clock(vector.device))
        return median(end - start for start, end in itertools.pairwise(timestamps))

    compressed = compressor.compress(vector, layout, rng)
    return {
        "compress_seconds": median_seconds(lambda: compressor.compress(vector, layout, rng)),
        "decompress_seconds": median_seconds(lambda: compressor.decompress(compressed, layout)),
    }
