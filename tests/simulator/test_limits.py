"""Cases in which the simulator raises or stops, instead of hanging or giving a wrong result."""

from __future__ import annotations

import functools
import math
import multiprocessing
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from offbeat import Budget, Cluster, Method, Node, problems, run, simulate
from offbeat.cli.main import main
from offbeat.methods import METHODS, SGD, AsyncSGD
from offbeat.problems import Digits, Split
from offbeat.runs.run import Metrics, load_run
from offbeat.tensors.parameters import Layout, PiecewiseVector, SparseVector, Values
from offbeat.training.divergence import (
    MAX_SLICES,
    MIN_SLICE_ELEMENTS,
    Diverged,
    divergence_error,
    require_finite,
)
from offbeat.training.gradient_backends import PendingGradient
from tests.support.experiments import NEVER


def network(*layers: nn.Module) -> problems.Supervised:
    data = Digits().data()
    return problems.Supervised(
        model_factory=functools.partial(_network, layers),
        train=Split(data.train.inputs[:64], data.train.targets[:64]),
        test=Split(data.test.inputs[:32], data.test.targets[:32]),
        loss_function=F.cross_entropy,
        batch_size=4,
    )


def _network(layers: tuple[nn.Module, ...]) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 8), *layers, nn.Linear(8, 10))


@dataclass(frozen=True, kw_only=True)
class Pulsing(Method):
    """Has a background role that sleeps in an endless loop."""

    synchronous: ClassVar[bool] = False
    background: ClassVar[tuple[str, ...]] = ("pulse",)

    async def step(self, node: Node) -> None:
        gradient = await node.gradient()
        node.apply(gradient)

    async def pulse(self, node: Node) -> None:
        await node.sleep(0.01)


@dataclass(frozen=True, kw_only=True)
class Sleeping(Method):
    synchronous = False

    async def step(self, node: Node) -> None:
        await node.sleep(0.01)


@dataclass(frozen=True, kw_only=True)
class Lopsided(Method):
    """Worker 0 finishes; the others await collectives that it never joins."""

    synchronous: ClassVar[bool] = True

    async def step(self, node: Node) -> None:
        await node.gradient()
        if node.rank > 0:
            await node.barrier()


def test_sample_budget_ends_a_run_with_a_sleeping_background_role():
    run = simulate(Pulsing(), cluster=Cluster(workers=2), budget=Budget(samples=640))
    assert run.stop == "samples"
    assert run.metrics[-1].samples == 640


def test_method_that_only_sleeps_fails_unless_the_budget_has_seconds():
    run = simulate(Sleeping(), cluster=Cluster(workers=2), budget=Budget(samples=640))
    assert run.error is not None
    assert "so the sample budget will never be reached; set budget.seconds" in run.error
    seconds = simulate(Sleeping(), cluster=Cluster(workers=2), budget=Budget(seconds=1.0))
    assert seconds.stop == "seconds"


def test_synchronous_method_with_some_stuck_workers_is_a_deadlock():
    run = simulate(Lopsided(), cluster=Cluster(workers=3), budget=Budget(samples=960))
    assert run.error is not None
    assert run.error.startswith("deadlock at ")
    assert "node 1 (worker) is waiting for all_reduce(group of 3)" in run.error


class Dropping(nn.Module):
    """Functional dropout, which inspecting the layers does not reveal."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return F.dropout(x, 0.5)


def test_dropout_is_reproducible_and_preserves_the_global_generator():
    for layer in (nn.Dropout(0.5), Dropping()):
        planned = functools.partial(
            simulate, SGD(), network(layer), cluster=Cluster(workers=2), budget=Budget(samples=160)
        )
        torch.manual_seed(3)
        before = torch.get_rng_state()
        first = planned(evaluator="serial")
        assert torch.equal(torch.get_rng_state(), before)
        torch.manual_seed(4)
        assert torch.equal(planned(evaluator="serial").vector, first.vector)


def test_vmap_rejects_dropout_and_names_an_alternative():
    with pytest.raises(ValueError, match=r"evaluator vmap is not reproducible .*; use ser"):
        simulate(SGD(), network(Dropping()), cluster=Cluster(workers=2), evaluator="vmap")


class Rooted(nn.Module):
    """Has a finite loss but a non-finite gradient, since sqrt(|x|) is evaluated at zero."""

    def __init__(self) -> None:
        super().__init__()
        self.start = nn.Parameter(torch.zeros(10))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.start.abs().sqrt() + 0.0 * x.sum()


def rooted() -> problems.Supervised:
    data = network().data()
    return problems.Supervised(
        model_factory=Rooted,
        train=data.train,
        test=data.test,
        loss_function=lambda outputs, targets: outputs.square().mean(),
        batch_size=4,
    )


@pytest.mark.parametrize("evaluator", ["serial", "vmap", "pool"])
def test_non_finite_gradient_ends_the_run_despite_a_finite_loss(evaluator: str):
    run = simulate(
        SGD(), rooted(), cluster=Cluster(workers=1), budget=Budget(samples=40), evaluator=evaluator
    )
    assert run.error is not None
    text = "diverged: worker 0 had loss 0 and a non-finite gradient at gradient 0, "
    assert run.error.startswith(text)
    assert run.error.endswith("; check the model, the loss and the data")
    assert run.stop == "error"
    assert len(run.metrics) == 1


def job(vector: Values, loss: float = 0.0) -> PendingGradient:
    made = PendingGradient(torch.zeros(2), torch.zeros(1), 0)
    made.vector, made.loss = vector, loss
    return made


def test_finiteness_check_accepts_large_values_and_rejects_inf_and_nan():
    require_finite(job(torch.tensor([3e38, 3e38])), 0, 0, 0.0)
    indices = torch.tensor([0, 1])
    for values in ([float("inf"), float("-inf")], [float("nan"), 1.0]):
        held = torch.tensor(values)
        for vector in (held, SparseVector(size=5, indices=indices, values=held)):
            with pytest.raises(Diverged, match="worker 3 had loss 0 and a non-finite gradient"):
                require_finite(job(vector), 3, 0, 0.0)
    without_labels = job(torch.zeros(2), float("nan"))
    require_finite(without_labels, 3, 7, 0.5, parameters=torch.ones(2))
    with pytest.raises(Diverged, match=r"worker 3 had loss nan at gradient 7, 0\.5 s into"):
        require_finite(without_labels, 3, 7, 0.5, parameters=torch.tensor([1, float("inf")]))


def test_finiteness_check_covers_one_slice_of_a_large_gradient_per_step():
    shapes = ((2 * MIN_SLICE_ELEMENTS, 3), (5,), (MAX_SLICES, MIN_SLICE_ELEMENTS))
    layout = Layout(("a", "b", "c"), shapes)
    for size in (MIN_SLICE_ELEMENTS + 1, layout.size):
        for place in (0, MIN_SLICE_ELEMENTS, size // 2, size - 1):
            vector = torch.zeros(size)
            vector[place] = float("nan")
            kept: list[torch.Tensor | PiecewiseVector] = [vector]
            if size == layout.size:
                pieces = layout.views(vector)
                kept.append(
                    PiecewiseVector(layout=layout, tensors=pieces, new=lambda: torch.empty(0))
                )
            found = [[step for step in range(2 * MAX_SLICES) if diverges(v, step)] for v in kept]
            turns = -(-size // max(MIN_SLICE_ELEMENTS, -(-size // MAX_SLICES)))
            assert 1 < turns <= MAX_SLICES
            assert all(steps == found[0] for steps in found)
            assert len(found[0]) in (2 * MAX_SLICES // turns, 2 * MAX_SLICES // turns + 1)
            assert found[0][0] < turns


def test_empty_gradient_is_finite():
    assert not diverges(torch.empty(0), 3)


def diverges(vector: torch.Tensor | PiecewiseVector, step: int) -> bool:
    try:
        require_finite(job(vector), 0, step, 0.0)
    except Diverged:
        return True
    return False


def row(loss: float) -> Metrics:
    return Metrics(
        seconds=1.0, samples=1000, steps=1, loss=loss, accuracy=0.1, consensus=0.0, bytes=0
    )


def test_non_finite_or_huge_final_loss_is_divergence():
    assert divergence_error([]) is None
    assert divergence_error([row(2.3), row(float("nan")), row(2.2e4)]) is None
    assert divergence_error([row(1e-9), row(0.5)]) is None, "however good the start was"
    text = "diverged: after 1,000 samples the loss is {}, compared with 2.3 at the start; "
    for loss, shown in ((float("nan"), "nan"), (float("inf"), "inf"), (2.4e4, "2.4e+04")):
        said = divergence_error([row(2.3), row(loss)])
        assert said is not None
        assert said.startswith(text.format(shown))


def test_overflow_in_the_last_step_is_reported_and_keeps_the_metrics():
    # There is only one step, so no later gradient reveals the overflow.
    optimizer = functools.partial(torch.optim.SGD, lr=1e38)
    for method in (SGD(), AsyncSGD()):
        run = simulate(
            method, network(), cluster=Cluster(workers=1), optimizer=optimizer,
            budget=Budget(samples=4),
        )  # fmt: skip
        assert run.error is not None
        assert run.error.startswith("diverged: after 4 samples the loss is nan")
        assert run.stop == "error"
        assert math.isnan(run.metrics[-1].loss)
        assert math.isfinite(run.metrics[0].loss)


@pytest.mark.parametrize(
    ("command", "rate"), [("simulate", "1e6"), ("simulate", "1e30"), ("run", "1e6")]
)
def test_huge_learning_rate_prints_one_error_and_saves_a_loadable_run(
    command: str, rate: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    out = tmp_path / "out"
    options = ["--method", "AsyncSGD", "--optimizer.lr", rate, "--budget.samples", "3000"]
    assert main([command, *options, "--cluster.workers", "2", "--out", str(out)]) == 1
    lines = capsys.readouterr().err.strip().splitlines()
    assert len(lines) == 1
    assert lines[0].startswith("offbeat: diverged: ")
    assert lines[0].endswith(f"lower the learning rate; partial results are in {out}")
    stored = load_run(out)
    assert stored.stop == "error"
    assert stored.error is not None
    assert stored.error in lines[0]
    assert len(stored.metrics) > 1


class Reading(nn.Module):
    """A GRU that reads each digit row by row."""

    def __init__(self) -> None:
        super().__init__()
        self.cell = nn.GRU(8, 6, batch_first=True)
        self.out = nn.Linear(6, 10)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.out(self.cell(x.unflatten(1, (8, 8)))[0][:, -1])


def test_gru_on_the_thread_pool_matches_serial_bitwise():
    data = Digits().data()
    problem = problems.Supervised(
        model_factory=Reading,
        train=data.train,
        test=data.test,
        loss_function=F.cross_entropy,
        batch_size=8,
    )
    planned = functools.partial(
        simulate,
        AsyncSGD(),
        problem,
        cluster=Cluster(workers=4),
        budget=Budget(samples=480),
        evaluate_every=NEVER,
    )
    run = planned()
    assert run.resolved["evaluator"] == "pool"
    assert run.metrics[-1].loss < run.metrics[0].loss
    assert torch.equal(planned(evaluator="serial").vector, run.vector)


@pytest.mark.parametrize("carry_out", [simulate, run])
def test_missing_device_is_named_in_the_error(carry_out):
    with pytest.raises(ValueError, match="device 'cuda:7' cannot be used"):
        carry_out(SGD(), cluster=Cluster(workers=1), device="cuda:7")
    assert not multiprocessing.active_children()


def test_simulation_with_device_cpu_returns_a_cpu_model():
    named = simulate(SGD(), cluster=Cluster(workers=1), budget=Budget(samples=160), device="cpu")
    assert named.vector.device.type == "cpu"
    assert named.error is None


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
@pytest.mark.parametrize("name", list(METHODS))
def test_every_method_trains_on_a_gpu(name: str):
    run = simulate(METHODS[name](), budget=Budget(samples=16_000), device="cuda")
    assert run.error is None
    assert run.vector.is_cuda
    assert run.metrics[-1].loss < run.metrics[0].loss
