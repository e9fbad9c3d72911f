"""The changes of one instance can be undone, stored, and given to another instance."""

import logging
import subprocess
import threading

import pytest
import torch
from torch import nn

from offbeat.encoding import decode, encode
from offbeat.python_state.baseline import Baseline
from offbeat.python_state.packing import pack, storage_problem, unpack

from .gains import GAINS

X = torch.linspace(0, 1, 6).view(2, 3)


class WeightDrop(nn.Module):
    """It replaces a weight of a recurrent layer, which keeps weak references to its weights."""

    def __init__(self):
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.layer = nn.GRU(3, 3)
        self.raw, self.step = self.layer.weight_hh_l0, 0
        del self.layer.weight_hh_l0

    def forward(self, x):
        self.step += 1
        self.layer.weight_hh_l0 = self.raw / self.step
        return self.layer(x)[0]


@pytest.mark.parametrize("make", [*GAINS, WeightDrop])
def test_another_instance_continues_from_stored_changes(make):
    reference, first, second = make(), make(), make()
    expected = [reference(X) for _ in range(5)]
    baseline = Baseline({"model": first})
    for _ in range(4):
        first(X)
    packed = pack(baseline.undo(), baseline.paths)
    assert storage_problem(packed) is None
    assert not baseline.changes()
    assert torch.equal(first(X), expected[0])
    other = Baseline({"model": second})
    other.put(unpack(decode(encode(packed)), other.objects))
    assert torch.equal(second(X), expected[4])


def test_weights_are_not_copied():
    model = nn.Sequential(nn.Linear(9, 9), nn.Linear(9, 9).requires_grad_(False), nn.BatchNorm1d(9))
    model.register_buffer("quantized", torch.zeros(1 << 17, dtype=torch.uint8))
    activities = [torch.profiler.ProfilerActivity.CPU]
    with torch.profiler.profile(activities=activities, acc_events=True) as profile:
        Baseline({"model": model}).undo()
    assert "aten::clone" not in {event.name for event in profile.events()}


def test_loggers_and_threads_stay_shared():
    model = nn.Identity()
    model.logger, model.thread = logging.Logger("own"), threading.Thread()
    baseline = Baseline({"model": model})
    model.logger.setLevel(logging.ERROR)
    model.thread.name = "renamed"
    assert not baseline.changes()


def test_stored_data_cannot_create_an_object_of_any_class(capsys):
    empty = ("mapping", "#0", "dict", [], [])
    name = f"subprocess:{subprocess.Popen.__name__}"
    assert not unpack([("model", "x", ("record", "#1", name, empty, empty))], {"model": None})
    assert "model.x has its initial value" in capsys.readouterr().err
