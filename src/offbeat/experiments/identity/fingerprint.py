"""Summarize a problem's data and what its model computes, which may depend on any file."""

from __future__ import annotations

import copy
import logging
import math
import warnings
from collections.abc import Sequence

import torch
from torch import Tensor

from ...problems import Problem
from ...problems.batch import call_model, leaves
from ...problems.datasets import private_copy
from ...problems.preloading import Preloaded
from ...problems.samples import Samples
from ...problems.seeding import GlobalRandomState
from ...problems.widening import widening
from ...python_state.instances import leaving_no_state
from ...util.devices import using_threads
from ...util.torch_private import unwrap_compiled
from .digest import Digester

MAX_BATCH_SIZE = 8
MAX_HASHED_BYTES = 16 << 20
"""Of a larger split, a sample of this size is hashed."""
TOLERANCE = 1e-3
"""The relative difference that another processor's rounding may cause."""

_log = logging.getLogger(__name__)


def fingerprint(problem: Problem) -> list[float]:
    """Return numbers that identify a problem, or none if it fails or ignores the seed."""
    try:
        with using_threads(1), warnings.catch_warnings(action="ignore"), torch.no_grad():
            with GlobalRandomState(0).active():
                data = problem.data()
            train = private_copy(data.train)
            numbers = _measure_model(problem, train)
            if not are_close(numbers, _measure_model(problem, train)):
                return []
            return [*numbers, *map(_checksum, (data.train, data.validation, data.test))]
    except Exception as error:  # The user's code may raise anything; each run reports it.
        _log.info("cannot run %s: %s", type(problem).__name__, error)
        return []


def are_close(one: Sequence[float], other: Sequence[float], tolerance: float = TOLERANCE) -> bool:
    """Compare fingerprints: integers exactly, and other numbers up to rounding."""
    return len(one) == len(other) and all(
        a == b if isinstance(a, int) else math.isclose(a, b, rel_tol=tolerance, abs_tol=1e-7)
        for a, b in zip(one, other, strict=True)
    )


def _measure_model(problem: Problem, train: Samples) -> list[float]:
    """Return the size and norm of a seeded model, and its outputs and loss on one minibatch.

    There is no backward pass, because a process cannot fork once autograd has started its threads.
    """
    with GlobalRandomState(0).active(), leaving_no_state(problem, None, torch.device("cpu")):
        # Copy the model, since a factory may reuse layers whose buffers `forward` updates.
        model = copy.deepcopy(unwrap_compiled(problem.model())).train()
        inputs, targets = next(train.batches(min(problem._pass_size, MAX_BATCH_SIZE)))
        if (augment := problem.data().augment) is not None:
            inputs, targets = augment(inputs, targets)
        outputs = call_model(model, inputs)
        try:
            loss = problem.loss(outputs, targets)  # Saved fingerprints must stay comparable.
        except RuntimeError:
            loss = widening(problem.loss, model)(outputs, targets)
    parameters = list(model.parameters())
    measured = [parameters, inputs, targets]
    if all(p.element_size() > 2 for p in parameters):  # Half precision rounds too coarsely.
        measured += [outputs, loss]
    return [sum(p.numel() for p in parameters if p.requires_grad), *map(_norm, measured)]


def _norm(value: object) -> float:
    """Return the L2 norm of nested tensors, or -1 if it is not finite, which JSON cannot store."""
    tensors = (leaf for leaf in leaves(value) if isinstance(leaf, Tensor))
    norm = math.sqrt(sum(float(tensor.float().square().sum()) for tensor in tensors))
    return norm if math.isfinite(norm) else -1.0


def _checksum(split: Samples) -> int:
    """Return a checksum of a split that the user has in memory, and the length of any other."""
    is_copy = isinstance(getattr(split, "dataset", None), Preloaded)
    if is_copy or not (split.is_one_tensor and len(split)):
        return len(split)
    size = len(split) * sum(tensor.nbytes for tensor in split.batch(torch.arange(1)))
    rows = torch.arange(0, len(split), 1 + size // MAX_HASHED_BYTES)
    return Digester().digest(split.batch(rows))
