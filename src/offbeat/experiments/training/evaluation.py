"""Compute a run's metrics, such as its loss and accuracy, from a flat vector of parameters."""

from __future__ import annotations

import inspect
import math
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from itertools import islice

import torch
from torch import Tensor, nn

from ...problems import Data, DatasetSplit, Samples, Split, call_model
from ...problems.batch import Batch
from ...problems.evaluation import evaluate_model, mean_metrics
from ...problems.seeding import GlobalRandomState
from ...tensors.batch_norm import (
    MAX_ESTIMATION_SAMPLES,
    average_statistics,
    estimation_batches,
    updated_layers,
)
from ..experiment import Experiment
from ..metrics import COLUMNS
from .determinism import fork_generators
from .evaluation_size import fastest_batch_size
from .gradient_backends import EvaluationBuffer, seed_generators
from .validation import require_evaluable

MAX_TRAIN_SAMPLES = 1024
"""The default limit on the samples used for the training loss."""
CHECKED_EVALUATIONS = 2
"""The number of evaluations that are checked for dependence on the batch size.

One is not enough: the initial model may give every sample the same loss, which hides wrong weights.
"""
_NORM_BLOCK_ELEMENTS = 1 << 18


class Evaluation:
    """Computes metrics with its own copy of the model, without affecting training.

    A note is appended to `notes` if the metrics turn out to depend on the batch size.
    """

    def __init__(
        self,
        experiment: Experiment,
        module: nn.Module,
        data: Data,
        initial: Tensor,
        notes: list[str],
    ) -> None:
        self._problem = problem = experiment.problem
        self._seed = experiment.seed
        self._initial = initial
        self._train = data.train
        self._split: Samples = getattr(data, experiment.evaluate_on)
        if not len(self._split):
            raise ValueError(
                f"{type(problem).__name__}: the {experiment.evaluate_on} split is empty"
            )
        with self._seeded_without_grad(), _eval_mode(module):
            require_evaluable(problem, module, data)
            self._batch_size = fastest_batch_size(problem, module, self._split)
        self._buffer = EvaluationBuffer(module)
        self._notes = notes
        self._checks_left = CHECKED_EVALUATIONS
        # The training loss is computed on a fixed sample of `count` training examples.
        count = experiment.evaluate_train
        if count is None:
            count = len(self._split)
            if self._split is not data.train:
                count = max(min(count, MAX_TRAIN_SAMPLES), problem.batch_size)
        self._train_sample = data.train.sample(count) if count else None
        # A problem may give its optimal parameters, as a tensor or a method without arguments.
        optimum = getattr(problem, "optimum", None)
        if callable(optimum) and not inspect.signature(optimum).parameters:
            optimum = optimum()
        self._optimum = None
        if isinstance(optimum, Tensor) and optimum.numel() == initial.numel():
            self._optimum = optimum.flatten().to(initial.device)

    def held_out(self, vector: Tensor) -> dict[str, float]:
        """Return the problem's metrics on the evaluated split."""
        with self._model_with(vector) as module, _eval_mode(module):
            return evaluate_model(self._problem, module, self._split, self._batch_size)

    def columns(self, vector: Tensor) -> dict[str, float]:
        """Return every column of a metrics row that depends only on the parameters (d,)."""
        problem, sample = self._problem, self._train_sample
        # Passing a list of notes turns on the check for dependence on the batch size.
        new_notes = list[str]() if self._checks_left else None
        with self._model_with(vector) as module, _eval_mode(module):
            held_out = evaluate_model(
                problem, module, self._split, self._batch_size, notes=new_notes
            )
            train = held_out if sample is self._split else {}  # Do not evaluate it twice.
            if sample is not None and not train:
                train = self._train_means(module, new_notes)
        if new_notes is not None:
            self._notes += new_notes[:1]
            self._checks_left = 0 if new_notes else self._checks_left - 1
        optimum = self._optimum
        columns = {
            "train_loss": train.get("loss", math.nan),
            "train_accuracy": train.get("accuracy", math.nan),
            "loss": held_out.pop("loss"),
            "accuracy": held_out.pop("accuracy", math.nan),
            "parameter_norm": _distance(vector, vector.new_zeros(()).expand_as(vector)),
            "distance_from_start": _distance(vector, self._initial),
            "distance_to_optimum": math.nan if optimum is None else _distance(vector, optimum),
        }
        return columns | {f"problem_{k}" if k in COLUMNS else k: v for k, v in held_out.items()}

    @property
    def train_samples(self) -> int:
        """The number of samples on which the training loss is computed."""
        return 0 if self._train_sample is None else len(self._train_sample)

    def train_loss(self, vector: Tensor) -> float:
        """Return the column `train_loss` alone."""
        with self._model_with(vector) as module, _eval_mode(module):
            return self._train_means(module)["loss"]

    def _train_means(self, module: nn.Module, notes: list[str] | None = None) -> dict[str, float]:
        problem, sample = self._problem, self._train_sample
        assert sample is not None
        # The size was chosen for the evaluated split, whose samples may be read in another way.
        is_alike = isinstance(sample, Split) or (
            isinstance(sample, DatasetSplit)
            and isinstance(self._split, DatasetSplit)
            and sample.is_uniform(problem.batch_size)
        )
        size = self._batch_size if is_alike else problem.batch_size
        return mean_metrics(problem, module, sample, size, notes=notes)

    def buffers(self, vector: Tensor) -> dict[str, Tensor]:
        """Return the state_dict entries other than the trainable parameters."""
        with self._model_with(vector) as module:
            state, trained = module.state_dict(), self._buffer.layout.names
            return {name: state[name].clone() for name in state if name not in trained}

    @contextmanager
    def _seeded_without_grad(self) -> Generator[None]:
        """Disable autograd and seed the global generators, restoring them afterwards."""
        device = self._initial.device
        with (
            fork_generators(device),
            GlobalRandomState(self._seed).active(),
            torch.no_grad(),
        ):
            seed_generators(self._seed, device)
            yield

    @contextmanager
    def _model_with(self, vector: Tensor) -> Generator[nn.Module]:
        """Yield the model in training mode with these parameters and re-estimated batch norm."""
        module = self._buffer.module
        self._buffer.load(vector)
        with self._seeded_without_grad():
            if layers := updated_layers(module):
                with average_statistics(layers):
                    for inputs, _ in self._statistics_batches():
                        call_model(module, inputs)
            yield module
        self._buffer.release()

    def _statistics_batches(self) -> Iterator[Batch]:
        """Return the training batches from which batch norm statistics are re-estimated."""
        train, size = self._train, self._problem.batch_size
        if isinstance(train, Split):
            return map(train.batch, estimation_batches(torch.arange(len(train))))
        count = max(1, min(MAX_ESTIMATION_SAMPLES, len(train)) // size)
        if train.sequential:
            return islice(train.batches(size), count)
        return map(train.batch, torch.randperm(len(train))[: count * size].split(size))


@contextmanager
def _eval_mode(module: nn.Module) -> Generator[None]:
    """Enter eval mode for one evaluation only, as a layer may cache its weights on entering it."""
    module.eval()
    try:
        yield
    finally:
        module.train()


def _distance(one: Tensor, other: Tensor) -> float:
    """Return the Euclidean distance, computed in blocks to avoid a model-sized temporary."""
    dtype = torch.promote_types(one.dtype, torch.float32)
    # Use larger blocks on an accelerator, where each `item()` waits for the device.
    block = _NORM_BLOCK_ELEMENTS if other.is_cpu else 64 * _NORM_BLOCK_ELEMENTS
    blocks = zip(one.split(block), other.split(block), strict=True)
    return math.hypot(*(torch.dist(a.to(b.device, dtype), b.to(dtype)).item() for a, b in blocks))
