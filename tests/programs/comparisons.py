"""Assertions that two results agree. Each message begins with a short name of the difference."""

import math
import operator

import numpy as np
import torch

from .calls import simulate


def distance(one, other):
    return float((one.double() - other.double()).abs().max())


def epsilon(program):
    return torch.finfo(getattr(torch, program.dtype)).eps


def assert_same(run, other, rows=slice(None), columns=None):
    """Assert that two runs are bitwise identical."""
    endings = [(each.stop, each.error) for each in (run, other)]
    assert endings[0] == endings[1], f"stop: {endings}"
    gap = distance(run.vector, other.vector)
    assert torch.equal(run.vector, other.vector), f"parameters: differ by {gap:.2g}"
    for name, buffer in run.buffers.items():
        equal = torch.equal if torch.is_tensor(buffer) else operator.eq
        assert equal(buffer, other.buffers[name]), f"buffers: {name} differs"
    assert len(run.metrics[rows]) == len(other.metrics[rows]), "rows: their number differs"
    for ours, theirs in zip(run.metrics[rows], other.metrics[rows], strict=True):
        for name in columns or ours.as_dict():
            are_nan = math.isnan(ours[name]) and math.isnan(theirs[name])
            assert ours[name] == theirs[name] or are_nan, f"{name}: {ours[name]}, {theirs[name]}"


def assert_close(program, run, vector, loss=None):
    """Allow a few rounding errors, or 20 times the effect of one in the initial weights."""

    def gaps(vector, loss):
        of_loss = 0 if loss is None else abs(run.metrics[-1].loss - loss)
        return np.array([distance(run.vector, vector), of_loss])

    found = gaps(vector, loss)
    allowed = np.full(2, (4 if program.dtype == "bfloat16" else 30) * epsilon(program))
    for nudge in range(1, 9):
        if (found <= allowed).all():
            return
        nudged = simulate(program.but(nudge=nudge), method=run.experiment.method)
        allowed = np.maximum(allowed, 20 * gaps(nudged.vector, nudged.metrics[-1].loss))
    assert (found <= allowed).all(), f"rounding: parameters and loss differ by {found} > {allowed}"


def assert_close_runs(program, run, other):
    """Assert that two runs have the same events, and results that differ only by rounding."""
    assert run.error == other.error, f"stop: {run.error}, {other.error}"
    if program.budget == "train_loss" and program.dtype == "bfloat16":
        return  # Rounding decides where it stops.
    if program.method == "SparseAsyncSGD" and "bn" in program.model:
        return  # Rounding decides which biases are sent, and so the times.
    events = [[(m.samples, m.steps, m.seconds) for m in each.metrics] for each in (run, other)]
    if program.method == "SparseAsyncSGD" and program.dtype == "bfloat16":
        # An entry that rounds to zero is not sent, which shortens its message by a few bytes.
        assert len(events[0]) == len(events[1]), f"events: {events}"
        assert np.allclose(events[0], events[1], rtol=1e-4, atol=0), f"events: {events}"
    else:
        assert events[0] == events[1], f"events: {events}"
    assert_close(program, run, other.vector, other.metrics[-1].loss)
