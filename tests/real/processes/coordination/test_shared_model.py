"""Workers of a replicated method on one machine share the parameters, and each updates a shard."""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import ClassVar
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from offbeat.cluster import Fault
from offbeat.core.messages import message
from offbeat.core.node import Node
from offbeat.experiments.experiment import Budget
from offbeat.methods import AllReduceSGD, LocalSGD, RingAllReduceSGD
from offbeat.optim import LARS
from offbeat.problems import Digits
from offbeat.simulator.simulation import Simulation
from offbeat.tensors import flat_optimizer
from offbeat.tensors.flat_optimizer import ELEMENTWISE_OPTIMIZERS, ParameterOptimizer
from offbeat.tensors.flat_optimizer import can_step_in_slices as steps_alike
from offbeat.tensors.parameters import CUT_MULTIPLE, Layout
from offbeat.training.checkpoint import latest_checkpoint
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.util.errors import RunError
from tests.support.large_runs import Large, experiment
from tests.support.real_runs import assert_replays, nothing_left_behind
from tests.support.runtime import may_share, run_processes

pytestmark = pytest.mark.slow

__all__ = ["nothing_left_behind"]


# When parameters are shared


def test_large_model_of_a_replicated_method_is_eligible_for_parameter_sharing():
    assert may_share(ExperimentSetup(experiment()))


@pytest.mark.parametrize(
    "other",
    [
        {"workers": 1},
        {"method": RingAllReduceSGD()},
        {"method": LocalSGD()},
        {"problem": Digits(batch_size=8)},  # Small.
        {"problem": Large(width=220), "workers": 4},  # Small enough to be stepped as one tensor.
        {"optimizer": functools.partial(LARS, lr=0.1)},  # Not elementwise.
        {"optimizer": "fused", "threads": 2},
        {"all_reduce": "direct"},
    ],
    ids=str,
)
def test_ineligible_experiments_do_not_share_parameters(other):
    assert not may_share(ExperimentSetup(experiment(**other)))


def clipping(parameters):
    """An optimizer that clips the norm of all gradients before each step."""
    optimizer = torch.optim.SGD(parameters, lr=0.1)
    optimizer.register_step_pre_hook(
        lambda self, args, kwargs: nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1.0)
    )
    return optimizer


def test_optimizer_with_hooks_prevents_parameter_sharing():
    assert not may_share(ExperimentSetup(experiment(optimizer=clipping)))


# Sharded optimizers

SETTINGS = {
    "SGD": [
        {},
        {"momentum": 0.9, "nesterov": True, "foreach": False},
        {"momentum": 0.9, "fused": True},
    ],
    "Adam": [{}, {"amsgrad": True}, {"fused": True, "weight_decay": 0.1}],
    "AdamW": [{}, {"fused": True}, {"foreach": True}],
    "Adagrad": [{}, {"fused": True}],
    "RMSprop": [{}, {"momentum": 0.9, "centered": True}],
}  # fmt: skip
shapes = st.lists(st.lists(st.integers(1, 23), max_size=2).map(tuple), min_size=1, max_size=6).map(
    lambda s: Layout(tuple(f"p{i}" for i in range(len(s))), tuple(s))
)


@given(shapes, st.integers(1, 9))
def test_even_spans_cover_the_vector_and_cut_tensors_at_aligned_offsets(layout: Layout, parts: int):
    spans = layout.even_spans(parts)
    assert [spans[0].start, spans[-1].stop] == [0, layout.size]
    assert all(a.stop == b.start for a, b in pairwise(spans))
    for number, span in enumerate(spans):
        goal = layout.size * number // parts
        assert goal - CUT_MULTIPLE < span.start <= goal
        inside = [s.start for s in layout.spans if s.start <= span.start < s.stop]
        assert all((span.start - start) % CUT_MULTIPLE == 0 for start in inside)


@pytest.mark.parametrize("kind", ELEMENTWISE_OPTIMIZERS, ids=lambda kind: kind.__name__)
@settings(max_examples=25)
@given(
    layout=shapes,
    parts=st.integers(2, 5),
    before=st.integers(0, 2),
    dtype=st.sampled_from([torch.float32, torch.float64, torch.bfloat16]),
    data=st.data(),
)
def test_stepping_shards_equals_stepping_the_whole_vector(kind, layout, parts, before, dtype, data):
    chosen = data.draw(st.sampled_from(SETTINGS.get(kind.__name__, [{}])))
    generator = torch.Generator().manual_seed(0)

    def draw():
        return torch.randn(layout.size, generator=generator, dtype=dtype)

    start = draw()
    whole, *others = [start.clone() for _ in range(parts + 1)]
    # Treat the model as large, as shared ones are.
    with mock.patch.object(flat_optimizer, "COPIED", -1):
        optimizers = [
            ParameterOptimizer(
                x, layout, lambda named: kind([p for _, p in named], lr=0.1, **chosen)
            )
            for x in (whole, *others)
        ]
    # Fused bfloat16 kernels round the last few elements differently from the rest.
    not_alike = dtype is torch.bfloat16 and "fused" in chosen
    assert steps_alike(optimizers[0].inner, threads=1) != not_alike
    if not_alike:
        return
    spans = layout.even_spans(parts)
    for step in range(before + 3):
        gradient, scale = draw(), 0.5 ** (step % 2)
        optimizers[0].step(gradient, scale)
        for optimizer, span in zip(optimizers[1:], spans, strict=True):
            if step == before:
                optimizer.keep(span)
            optimizer.step(gradient if optimizer.part is None else gradient[span], scale)
    for x, span in zip(others, spans, strict=True):
        assert torch.equal(x[span], whole[span])
    # The shards' optimizer states do not overlap.
    kept = [sum(p.numel() for p in optimizer.inner.state) for optimizer in optimizers]
    assert sum(kept[1:]) == kept[0]


def test_sharded_optimizer_updates_only_its_shard():
    layout = Layout(("a", "b"), ((100, 2), (70,)))
    x = torch.zeros(270)
    optimizer = ParameterOptimizer(
        x, layout, lambda named: torch.optim.SGD([p for _, p in named], lr=1.0)
    )
    optimizer.keep(slice(64, 128))
    optimizer.step(torch.ones(64))
    assert x.nonzero().view(-1).tolist() == list(range(64, 128))


# Runs


@pytest.mark.parametrize(("optimizer", "workers"), [("fused", 3), ("AdamW", 2)])
def test_run_with_a_shared_model_equals_the_simulated_one_and_replays(
    optimizer: str, workers: int, tmp_path: Path
):
    same = experiment(workers=workers, optimizer=optimizer, steps=6, threads=1)
    assert may_share(ExperimentSetup(same))
    run = run_processes(same, tmp_path)
    assert run.error is None
    assert torch.equal(run.vector, Simulation(same).run().vector)
    assert_replays(run, tmp_path)
    # No worker sent its shard of the mean, which the others would have had to apply.
    d = ExperimentSetup(same).layout.size
    sizes = run.trace.messages["bytes"]
    assert sizes.max() < 1.01 * 4 * d / workers
    assert (sizes < 100).mean() == 0.5


def halving(parameters):
    """An optimizer with a hook that halves the gradients in place before each step."""
    optimizer = torch.optim.SGD(list(parameters), lr=0.05)
    optimizer.register_step_pre_hook(
        lambda sgd, *_: [p.grad.mul_(0.5) for g in sgd.param_groups for p in g["params"]] and None
    )
    return optimizer


def test_optimizer_hook_can_modify_the_mean_gradient_in_place():
    same = experiment(workers=3, optimizer=halving, steps=6, threads=1)
    assert not may_share(ExperimentSetup(same))
    run = run_processes(same)
    assert run.error is None
    assert torch.equal(run.vector, Simulation(same).run().vector)


@dataclass(frozen=True, kw_only=True)
class JudgedByOne(AllReduceSGD):
    """Evaluates one worker's snapshot, since two snapshots may be taken a step apart."""

    def model(self, nodes):
        return nodes[0].parameters


def test_evaluation_snapshots_never_mix_two_steps():
    """Each snapshot holds the parameters between two steps, although peers update them too."""
    steps, per_step = 100, 2 * 8
    every = experiment(JudgedByOne(), steps=steps, evaluate_every=per_step, threads=1)
    losses = {row.loss for row in Simulation(every).run().metrics}
    assert len(losses) == steps + 1
    run = run_processes(every)
    assert run.error is None
    assert len(run.metrics) > 5
    assert {row.loss for row in run.metrics} <= losses


def test_checkpoint_resumes_with_and_without_shared_parameters(tmp_path: Path):
    whole = run_processes(experiment(optimizer="AdamW", steps=40))
    first = run_processes(experiment(optimizer="AdamW", steps=20), tmp_path, checkpoint_every=0.003)
    assert first.error is None
    checkpoint, notes = latest_checkpoint(tmp_path)
    assert not notes
    # Workers that do not share their parameters resume from the same files.
    for all_reduce in ("ring", "whole-ring"):
        same = experiment(optimizer="AdamW", steps=40, all_reduce=all_reduce)
        assert may_share(ExperimentSetup(same)) == (all_reduce == "ring")
        run = run_processes(same, tmp_path / all_reduce, resume=checkpoint)
        assert run.error is None
        if all_reduce == "ring":
            assert torch.equal(run.vector, whole.vector)
            assert_replays(run, tmp_path / all_reduce)
        assert math.isclose(run.metrics[-1].loss, whole.metrics[-1].loss, rel_tol=1e-4)


@pytest.mark.parametrize("optimizer", ["AdamW", "momentum"])
def test_resuming_without_taking_a_step_keeps_the_checkpoint_intact(optimizer: str, tmp_path: Path):
    """Its workers hold the restored state, and have not stepped since."""
    same = experiment(optimizer=optimizer, steps=4, threads=1)
    first = run_processes(same, tmp_path, checkpoint_every=60.0)
    for _ in range(2):
        checkpoint, notes = latest_checkpoint(tmp_path)
        assert not notes
        again = run_processes(same, tmp_path, checkpoint_every=60.0, resume=checkpoint)
        assert again.error is None
        assert torch.equal(again.vector, first.vector)
    further = experiment(optimizer=optimizer, steps=6, threads=1)
    run = run_processes(further, resume=latest_checkpoint(tmp_path)[0])
    assert torch.equal(run.vector, Simulation(further).run().vector)


def test_killed_worker_is_restarted_with_the_same_result(tmp_path: Path):
    whole = run_processes(experiment(steps=150))
    crash = Fault(kind="crash", rank=1, at=0.1)
    run = run_processes(experiment(steps=150, faults=(crash,)), tmp_path, checkpoint_every=0.03)
    assert run.error is None
    assert any("was killed by SIGKILL" in note for note in run.notes)
    assert torch.equal(run.vector, whole.vector)


def test_without_checkpoints_a_killed_worker_ends_the_run():
    crash = Fault(kind="crash", rank=1, at=0.3)
    with pytest.raises(RunError, match="worker 1 is gone"):
        raise RunError(run_processes(experiment(steps=4000, faults=(crash,))).error)


def test_time_budget_stops_all_workers_at_the_same_step():
    run = run_processes(
        experiment(workers=3, budget=Budget(seconds=0.7), evaluate_every=1, threads=1)
    )
    assert run.error is None
    steps = run.trace.steps
    assert len({(steps["node"] == rank).sum() for rank in range(3)}) == 1


# Methods that wrongly declare `replicated`


@dataclass(frozen=True, kw_only=True)
class Mistaken(AllReduceSGD):
    """Declares `replicated`, but applies its own gradient without averaging."""

    replicated: ClassVar[bool] = True

    async def step(self, node: Node) -> None:
        node.apply(await node.gradient())


def test_overriding_step_resets_the_replicated_flag():
    class Own(AllReduceSGD):
        async def step(self, node: Node) -> None:
            node.apply(await node.gradient())

    class Settled(Own):
        pass

    class Mixin:
        async def step(self, node: Node) -> None:
            node.apply(await node.gradient())

    class Mixed(Mixin, AllReduceSGD):
        pass

    class Sworn(Mixin, AllReduceSGD):
        replicated: ClassVar[bool] = True

    assert JudgedByOne.replicated
    assert not Own.replicated
    assert not Settled.replicated
    assert not Mixed.replicated
    assert Sworn.replicated


@dataclass(frozen=True, kw_only=True)
class Hasty(AllReduceSGD):
    """Requests the next gradient while the previous step is still in progress."""

    replicated: ClassVar[bool] = True

    async def step(self, node: Node) -> None:
        step = node.start(node.apply_mean(await node.gradient()))
        await node.sleep(0.0)
        await node.gradient()
        await step


@pytest.mark.parametrize(
    ("method", "text"),
    [
        (Mistaken(), "changes only one worker's parameters"),
        (Hasty(), "during node.apply_mean"),
    ],
)
def test_method_that_violates_replication_fails_in_simulated_and_real_runs(method, text):
    for run in (lambda e: Simulation(e).run(), run_processes):
        found = None
        try:
            found = run(experiment(method)).error
        except RunError as error:
            found = str(error)
        assert found is not None
        assert f"{type(method).__name__} on node" in found
        assert text in found
        assert "\n" not in found


@dataclass(frozen=True, kw_only=True)
class Halting(AllReduceSGD):
    """In round 5, worker 1 sleeps until after the run is over."""

    replicated: ClassVar[bool] = True

    async def step(self, node: Node) -> None:
        if node.rank == 1 and node.round == 5:
            await node.sleep(60.0)
        await super().step(node)


def test_run_ends_without_waiting_for_the_snapshot_of_a_blocked_worker():
    """Worker 0 is asked for a snapshot during a step that worker 1 never takes."""
    budget = Budget(seconds=1.0)
    run = run_processes(experiment(Halting(), budget=budget, evaluate_every=1, threads=1))
    assert run.error is None
    assert run.stop == "seconds"
    assert len(run.trace.steps) == 2 * 5


@message
class Word:
    number: int


@dataclass(frozen=True, kw_only=True)
class Waiting(AllReduceSGD):
    """In round 20, worker 1 awaits a message that is never sent."""

    replicated: ClassVar[bool] = True

    async def step(self, node: Node) -> None:
        if node.rank == 1 and node.round == 20:
            await node.recv(Word)
        await super().step(node)


def test_deadlock_is_detected_while_a_snapshot_is_pending():
    run = run_processes(experiment(Waiting(), steps=4000, evaluate_every=1, threads=1))
    assert run.error is not None
    assert "deadlock" in run.error
