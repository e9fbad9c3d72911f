"""Five places say what a field of `Experiment` affects. A new field needs a decision in each."""

from dataclasses import fields, replace
from functools import partial

import pytest
import torch

from offbeat import Budget, Cluster, Experiment
from offbeat.cluster import Fault
from offbeat.compare.earlier import _MENTIONED
from offbeat.experiments.config_diff import COMPUTATION_SETTINGS
from offbeat.methods import AllReduceSGD, PowerSGD
from offbeat.problems import AllData, LeastSquares
from offbeat.replicas.grouping import _is_eligible
from offbeat.schedule import TorchSchedule
from offbeat.simulator.building import default_parts
from offbeat.simulator.equal_workers import has_equal_workers
from offbeat.training.checkpoint import _FIXED_SETTINGS

PLACES = {
    "fixed": "must it stay on resuming? _FIXED_SETTINGS in training/checkpoint.py",
    "tuning": "does the best learning rate depend on it? _MENTIONED in compare/earlier.py",
    "rounding": "may seeds differ in it? COMPUTATION_SETTINGS in experiments/config_diff.py",
    "replicas": "does the value rule out replicas? _is_eligible in replicas/grouping.py",
    "sharing": "does the value make the workers of all-reduce differ? has_equal_workers in "
    "simulator/equal_workers.py",
}
CRASH = Cluster(workers=4, faults=(Fault(kind="crash", rank=1, at=1),))
SCHEDULER = TorchSchedule(partial(torch.optim.lr_scheduler.StepLR, step_size=1), every="epoch")
Y, N = True, False
# Each field has a value that is not the default, and an answer for each place, in order.
ANSWERS = {
    "method": (PowerSGD(), Y, Y, N, Y, Y),
    "problem": (LeastSquares(), Y, Y, N, N, N),
    "cluster": (CRASH, Y, N, N, N, Y),  # Only its number of workers is fixed.
    "optimizer": (lambda parameters: torch.optim.SGD(parameters), Y, Y, N, Y, Y),
    "budget": (Budget(samples=1000, accuracy=0.9), N, N, N, Y, N),
    "schedule": (SCHEDULER, N, Y, N, Y, N),
    "partition": (AllData(), Y, N, N, N, N),
    "seed": (1, Y, N, N, N, N),
    "evaluate_every": (100, N, N, N, N, N),
    "evaluate_on": ("validation", N, N, N, N, N),
    "evaluator": ("serial", N, N, Y, Y, N),
    "threads": (2, N, N, Y, N, N),
    "device": ("cuda", Y, N, Y, N, N),
    "inject": (True, N, N, N, N, N),
    "evaluate_train": (0, N, N, N, N, N),
    "evaluate_in_step": (False, N, N, N, N, N),
    "full_batch": (True, Y, N, N, Y, N),
    "delay": (2, Y, Y, N, N, N),
    "delay_std": (1.0, Y, Y, N, N, N),
    "fuse_conv": (False, N, N, Y, N, N),
    "data_version": (2, Y, N, N, N, N),
    "clip_norm": (1.0, Y, Y, N, Y, N),
    "clip_mean": (True, Y, Y, N, Y, N),  # It requires `clip_norm`.
    "plain": (True, N, N, N, Y, N),
    "track": (["lr"], N, N, Y, Y, N),
    "_evaluations": ("all", N, N, N, N, N),
    "_is_saved": (True, N, N, N, N, N),
    "_has_latest_data": (True, N, N, N, N, N),
    "_ignores_gpu": (True, N, N, N, N, N),
}


@pytest.mark.parametrize("name", [field.name for field in fields(Experiment)])
def test_every_field_is_classified_in_each_place(name):
    questions = "".join(f"\n- {question}" for question in PLACES.values())
    assert name in ANSWERS, f"Decide for {name}, and add the answers to ANSWERS:{questions}"
    value, *answers = ANSWERS[name]
    base = Experiment(**default_parts() | {"method": AllReduceSGD()})
    assert _is_eligible(base)
    assert has_equal_workers(base)
    changed = replace(base, **{"clip_norm": 1.0 if name == "clip_mean" else None, name: value})
    assert {
        "fixed": name in {setting.partition(".")[0] for setting in _FIXED_SETTINGS},
        "tuning": name in _MENTIONED,
        "rounding": name in COMPUTATION_SETTINGS,
        "replicas": not _is_eligible(changed),
        "sharing": not has_equal_workers(changed),
    } == dict(zip(PLACES, answers, strict=True)), questions
