"""Time the training steps of one worker while all others train too, for `offbeat calibrate`."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable
from statistics import fmean, median
from typing import Any, NamedTuple

import torch

from ..compression import Compressor
from ..core.suspensions import GradientRequest
from ..experiments.training.experiment_setup import ExperimentSetup
from ..problems import call_model
from ..tensors.parameters import trained_parameters
from ..tensors.vectors import mix
from .group import Group, clock

WARM_UP = 2
MIN_STEPS, MAX_STEPS = 3, 2000
MAX_TRAFFIC = 256 << 20
"""The most bytes to all-reduce during a step."""


class Step(NamedTuple):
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
        self._node: Any = None  # Requests only select batches and are never awaited.
        self._count = itertools.count()

    def step(self) -> Step:
        setup, device = self._setup, self._setup.initial.device
        request = GradientRequest(self._node, setup.initial, None, None, next(self._count), (), 0)
        start = clock(device)
        job = setup.job(self._rank, request)
        inputs, targets = job.batch or setup.data.train.batch(job.indices)
        loss = setup.problem.loss(call_model(setup.module, inputs), targets)
        forward = clock(device)
        loss.backward()
        for parameter in self._parameters:
            if parameter.grad is not None and parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_dense()  # Runs use dense gradients too.
        backward = clock(device)
        self._optimizer.step()
        self._optimizer.zero_grad()
        return Step(backward - start, backward - forward, clock(device) - backward)

    def average(self) -> float:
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
    warm_step = [trainer.step() for _ in range(WARM_UP)][-1]
    # The bytes that a rank receives in a ring all-reduce, per byte of the tensor.
    received_per_byte = 2 * (group.size - 1) / group.size
    # The all-reduce should end within the gradient, so that all of its cost is observed.
    traffic_bytes = min(
        MAX_TRAFFIC, 0.8 * group.mean(warm_step.gradient) * bandwidth / (received_per_byte or 1)
    )
    traffic = torch.zeros(int(traffic_bytes) // 4, dtype=torch.float32, device=group.device)
    steps: list[Step] = []
    averages: list[float] = []
    delays: list[float] = []
    start = time.monotonic()
    # Compare the mean elapsed time, so that all ranks stop after the same step.
    while len(steps) < MAX_STEPS and (
        group.mean(time.monotonic() - start) < seconds or len(steps) < MIN_STEPS
    ):
        steps.append(trainer.step())
        averages.append(trainer.average())  # Between steps, when the caches are cold.
        if len(traffic):
            group.barrier()
            with group.reducing(traffic):
                delays.append(trainer.step().gradient - steps[-1].gradient)
    times = [step.gradient for step in steps]
    costs = {
        "backward": sum(step.backward for step in steps) / sum(times),
        "optimizer_seconds": fmean(step.optimizer for step in steps),
        "average_seconds": median(averages),
    }
    if delays:
        models_received = received_per_byte * traffic.nbytes / setup.initial.nbytes
        costs["transfer_seconds"] = median(delays) / models_received
    return times, costs


def measure_compression(setup: ExperimentSetup, compressor: Compressor) -> dict[str, float]:
    """Return the seconds to compress and decompress the whole model, by `Cluster` field."""
    vector, layout, rng = torch.randn_like(setup.initial), setup.layout, random.Random(0)

    def timed(work: Callable[[], object]) -> float:
        marks = [clock(vector.device)]
        for _ in range(WARM_UP + MIN_STEPS):
            work()
            marks.append(clock(vector.device))
        return median(end - start for start, end in itertools.pairwise(marks))

    compressed = compressor.compress(vector, layout, rng)
    return {
        "compress_seconds": timed(lambda: compressor.compress(vector, layout, rng)),
        "decompress_seconds": timed(lambda: compressor.decompress(compressed, layout)),
    }
