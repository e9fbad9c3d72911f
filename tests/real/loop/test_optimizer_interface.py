"""`DistributedOptimizer` with mixed precision, loaders, schedulers, hooks and frozen parameters."""

from __future__ import annotations

import contextlib
import copy
import functools
import os
import threading
import warnings
from pathlib import Path
from typing import Any, ClassVar

import pytest
import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim.optimizer import register_optimizer_step_pre_hook

from offbeat import methods
from offbeat.core.suspensions import Gradient
from offbeat.methods import METHODS, SGD
from offbeat.tensors.parameters import PiecewiseVector
from offbeat.util.errors import RunError
from tests.support.loop_job import flat
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import distribute
from tests.support.runtime import gradients as loop_gradients

SYNCHRONOUS = ("AllReduceSGD", "SyncSGD", "DPSGD", "StochasticGradientPush", "LocalSGD", "SlowMo")
ASYNCHRONOUS = ("AsyncSGD", "ADPSGD")
ALONE = [
    name
    for name, method in METHODS.items()
    if not (method.synchronous or method.chooses_samples or method.shares_parameters)
    and not method.unequal_rounds
]
OVERFLOWS = {3: 1, 6: 0}
"""The rank whose gradients overflow, by step."""
ATTEMPTS = 12


def small() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 2))


def inputs(step: int, rank: int = 0) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1000 * rank + step)
    return torch.randn(4, 6, generator=generator)


def scaler_of() -> GradScaler:
    return GradScaler("cpu", init_scale=1024.0, growth_interval=4)


def attempt(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    scaler: GradScaler,
    step: int,
    rank: int,
    unscale: bool,
) -> None:
    with torch.autocast("cpu", dtype=torch.bfloat16):
        loss = model(inputs(step, rank)).float().square().mean()
    if OVERFLOWS.get(step) == rank:
        loss = loss * float("inf")
    scaler.scale(loss).backward()
    if unscale:
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad(set_to_none=step % 2 == 0)


# Several ranks


def mixed_precision(out: Path) -> None:
    rank, _ = rank_and_size()
    for name in SYNCHRONOUS + ASYNCHRONOUS:
        for unscale in (False, True):
            torch.manual_seed(0)
            model, scaler = small(), scaler_of()
            sgd = torch.optim.SGD(model.parameters(), lr=0.1)
            method, scales = getattr(methods, name)(), []
            options = {"sync_gradients": False} if unscale else {}  # Each rank clips its own.
            with distribute(
                model, sgd, method=method, scaler=scaler, timeout=60, **options
            ) as optimizer:
                for step in range(ATTEMPTS):
                    attempt(model, optimizer, scaler, step, rank, unscale)
                    scales.append(scaler.get_scale())
                steps = optimizer.node.requests - 1
            kept = {"scales": scales, "steps": steps, "final": flat(model)}
            torch.save(kept, out / f"{name}-{unscale}-{rank}.pt")


@pytest.mark.slow
def test_overflow_skips_the_step_on_all_ranks_only_under_synchronous_methods(tmp_path: Path):
    assert_fine(run_ranks(mixed_precision, 2, tmp_path))
    expected = {
        "both": [1024.0] * 3 + [512.0] * 3 + [256.0] * 4 + [512.0] * 2,
        0: [1024.0] * 3 + [2048.0] * 3 + [1024.0] * 4 + [2048.0] * 2,
        1: [1024.0] * 3 + [512.0] * 4 + [1024.0] * 4 + [2048.0],
    }
    for name in SYNCHRONOUS + ASYNCHRONOUS:
        for unscale in (False, True):
            kept = [torch.load(tmp_path / f"{name}-{unscale}-{rank}.pt") for rank in range(2)]
            assert torch.equal(kept[0]["final"], kept[1]["final"]), name
            assert kept[0]["final"].isfinite().all(), name
            for rank in range(2):
                skipped, which = (2, "both") if name in SYNCHRONOUS else (1, rank)
                assert kept[rank]["steps"] == ATTEMPTS - skipped, name
                assert kept[rank]["scales"] == expected[which], f"{name} on rank {rank}"


def overflow_alone(out: Path) -> None:
    """Rank 0 skips more steps than any staleness bound allows. Then all ranks enter `consensus`."""
    rank, _ = rank_and_size()
    for name in ALONE:
        torch.manual_seed(0)
        model, scaler = small(), scaler_of()
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        method = getattr(methods, name)()
        with distribute(model, sgd, method=method, scaler=scaler, timeout=60) as optimizer:
            for step in range(10):
                loss = model(inputs(step, rank)).square().mean()
                scaler.scale(loss * float("inf") if rank == 0 and step < 7 else loss).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
            with optimizer.consensus() as common:
                assert flat(common).isfinite().all(), name


@pytest.mark.slow
def test_consensus_completes_after_one_rank_skips_many_steps(tmp_path: Path):
    assert_fine(run_ranks(overflow_alone, 2, tmp_path))


def step_inside_autocast(out: Path) -> None:
    rank, _ = rank_and_size()
    finals = []
    for inside in (False, True):
        torch.manual_seed(0)
        model = small()
        sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        with distribute(model, sgd, method=methods.PowerSGD(rank=1), timeout=60) as optimizer:
            for step in range(5):
                model(inputs(step, rank)).square().mean().backward()
                with torch.autocast("cpu", dtype=torch.bfloat16, enabled=inside):
                    optimizer.step()
                optimizer.zero_grad()
        finals.append(flat(model))
    assert torch.equal(*finals)


def test_autocast_around_step_does_not_change_the_result(tmp_path: Path):
    assert_fine(run_ranks(step_inside_autocast, 2, tmp_path))


def constants_and_loaders(out: Path) -> None:
    """Frozen parameters and buffers are rank 0's; a loader's workers hold no connection."""
    rank, _ = rank_and_size()
    torch.manual_seed(rank)
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
    nn.init.normal_(model[1].running_mean)
    model[0].requires_grad_(False)
    sgd = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
    with begun(small()):
        pass  # Now the job's store is connected.
    before = sockets()
    with distribute(model, sgd, method=methods.AllReduceSGD(), timeout=60) as optimizer:
        torch.save(model.state_dict(), out / f"start-{rank}.pt")
        own = sockets() - before
        assert own
        data = torch.utils.data.TensorDataset(inputs(0, rank), torch.zeros(4, 2))
        loader = torch.utils.data.DataLoader(
            data, batch_size=2, num_workers=2, worker_init_fn=Reporter(out / f"sockets-{rank}")
        )
        for _ in range(2):
            for x, y in loader:
                model.eval() if rank == 0 else model.train()
                (model(x) - y).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        reported = [path.read_text().split() for path in out.glob(f"sockets-{rank}-*")]
        assert len(reported) >= 2
        for held in reported:
            assert not own & set(held), "a loader's worker holds a connection of its rank"
    torch.save(model.state_dict(), out / f"end-{rank}.pt")


class Reporter:
    """A `worker_init_fn` that writes the open sockets of a loader's worker to a file."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __call__(self, worker: int) -> None:
        path = self.path.with_name(f"{self.path.name}-{worker}-{os.getpid()}")
        path.write_text(" ".join(sockets()))


def sockets() -> set[str]:
    found = set()
    for fd in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{fd}")
        except FileNotFoundError:
            continue  # The descriptor of the listing itself.
        if target.startswith("socket:"):
            found.add(target)
    return found


def test_frozen_tensors_come_from_rank_0_and_loader_workers_inherit_no_sockets(tmp_path: Path):
    assert_fine(run_ranks(constants_and_loaders, 2, tmp_path))
    starts, ends = (
        [torch.load(tmp_path / f"{when}-{rank}.pt") for rank in range(2)]
        for when in ("start", "end")
    )
    for key, value in starts[0].items():
        assert torch.equal(value, starts[1][key]), key
    assert torch.equal(ends[0]["0.weight"], starts[0]["0.weight"]), "frozen weights changed"
    assert torch.equal(ends[0]["2.weight"], ends[1]["2.weight"])
    assert torch.equal(ends[0]["1.running_mean"], starts[0]["1.running_mean"]), "in eval mode"
    assert torch.equal(ends[1]["1.running_mean"], ends[0]["1.running_mean"])
    assert not torch.equal(ends[0]["2.weight"], starts[0]["2.weight"])


# One rank, compared with plain PyTorch


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def twice(train, make=torch.optim.SGD, model=small, **settings) -> None:
    """Assert that `train` gives bitwise identical results with and without `distribute`."""
    finals = []
    for inside in (False, True):
        torch.manual_seed(0)
        module = model()
        optimizer = make(module.parameters(), **settings)
        if inside:
            with distribute(module, optimizer, method=SGD()) as distributed:
                train(module, distributed, optimizer)
        else:
            train(module, optimizer, optimizer)
        finals.append(flat(module))
    assert torch.equal(*finals)
    torch.manual_seed(0)
    assert not torch.equal(finals[0], flat(model())), "it trained"


@pytest.mark.parametrize("unscale", [False, True])
def test_gradscaler_matches_a_plain_loop(unscale: bool):
    def train(model, optimizer, user):
        scaler = scaler_of()
        for step in range(ATTEMPTS):
            attempt(model, optimizer, scaler, step, 0, unscale)
        assert scaler.get_scale() == 2048.0, "once halved, twice doubled"

    twice(train, lr=0.1, momentum=0.9)


def test_step_with_a_closure_matches_a_plain_loop():
    def train(model, optimizer, user):
        for step in range(5):

            def closure(step: int = step) -> torch.Tensor:
                optimizer.zero_grad()
                loss = model(inputs(step)).square().mean()
                loss.backward()
                return loss

            assert optimizer.step(closure).item() > 0

    twice(train, lr=0.1)


@pytest.mark.parametrize("on_wrapped", [False, True])
def test_schedulers_work_on_either_optimizer_and_step_hooks_run(on_wrapped: bool):
    calls = []

    def train(model, optimizer, user):
        scheduled = user if on_wrapped else optimizer
        schedulers = [
            torch.optim.lr_scheduler.OneCycleLR(scheduled, max_lr=0.1, total_steps=20),
            torch.optim.lr_scheduler.ReduceLROnPlateau(scheduled, patience=1),
        ]
        if optimizer is not user:
            optimizer.register_step_post_hook(lambda *_: calls.append("post"))
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            for step in range(12):
                model(inputs(step)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                schedulers[0].step()
                schedulers[1].step(1.0)

    twice(train, torch.optim.AdamW, lr=0.1)
    assert calls == ["post"] * 12


def test_hooks_and_the_profiler_see_only_the_steps_while_they_are_active():
    seen = []
    hook = register_optimizer_step_pre_hook
    model = small()
    user = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, user, method=SGD()) as optimizer:

        def step() -> None:
            model(inputs(0)).square().mean().backward()
            optimizer.step()

        step()
        global_hook = hook(lambda stepped, args, kwargs: seen.append((stepped, args, kwargs)))
        own = optimizer.register_step_pre_hook(lambda *_: seen.append(["own"]))
        step()
        global_hook.remove()
        own.remove()
        # The last call is the method's step of the inner optimizer.
        assert [call[0] for call in seen] == [optimizer, "own", optimizer.node.optimizer.inner]
        assert seen[0][1:] == ((optimizer,), {})
        seen.clear()
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            step()
        step()
        optimizer.register_step_post_hook(lambda *_: seen.append("after"))
        optimizer.step(lambda: model(inputs(1)).square().mean().backward())
    assert seen == ["after"]
    counts = {event.key: event.count for event in profile.key_averages()}
    assert counts["Optimizer.step#DistributedOptimizer.step"] == 1


@pytest.mark.parametrize("fused", [None, True])
@pytest.mark.parametrize(
    "settings",
    [{}, {"momentum": 0.9, "dampening": 0.3}, {"momentum": 0.9, "nesterov": True}],
)
def test_sgd_changes_values_and_version_counters_as_in_a_plain_loop(settings, fused):
    def train(model, optimizer):
        changed = []
        for step in range(4):
            model(inputs(step)).square().mean().backward()
            if step == 2:
                next(model.parameters()).grad = None
            versions = [p._version for p in model.parameters()]
            optimizer.param_groups[0]["lr"] *= 0.7
            optimizer.step()
            optimizer.zero_grad()
            changed += [p._version != v for p, v in zip(model.parameters(), versions, strict=True)]
        return changed, [p.tolist() for p in model.parameters()]

    model, plain = small(), small()
    plain.load_state_dict(model.state_dict())
    user, own = (
        torch.optim.SGD(m.parameters(), lr=0.1, weight_decay=0.1, fused=fused, **settings)
        for m in (model, plain)
    )
    with distribute(model, user, method=SGD()) as optimizer:
        assert train(model, optimizer) == train(plain, own)


def test_scheduler_created_before_distribute_works():
    model = small()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    before = model[0].weight.detach().clone()
    with distribute(model, optimizer, method=SGD()) as distributed:
        model(inputs(0)).square().mean().backward()
        gradient = model[0].weight.grad.clone()
        distributed.step()
        scheduler.step()
    assert optimizer.param_groups[0]["lr"] == 0.05
    torch.testing.assert_close(model[0].weight, before - 0.1 * gradient)


def test_tensor_learning_rate_matches_a_plain_loop():
    def train(model, optimizer, user):
        for step in range(6):
            model(inputs(step)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            user.param_groups[0]["lr"] *= 0.5

    twice(train, lambda parameters: torch.optim.SGD(parameters, lr=torch.tensor(0.5)))


def test_unused_and_frozen_parameters_are_not_updated():
    model = nn.ModuleList([nn.Linear(6, 2), nn.Linear(6, 2), nn.Linear(6, 2)])
    model[2].requires_grad_(False)
    before = [layer.weight.detach().clone() for layer in model]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.5)
    with distribute(model, optimizer, method=SGD()) as distributed:
        model[0](inputs(0)).sum().backward()
        distributed.step()
    assert model[0].weight.grad is not None
    assert torch.equal(model[1].weight, before[1])
    assert torch.equal(model[2].weight, before[2])


def rounds(model, optimizer) -> None:
    for step in range(3):
        model(inputs(step)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("method", [methods.SyncSGD(), methods.LocalSGD()], ids=str)
@pytest.mark.parametrize("after", ["alone", "in a second block"])
@pytest.mark.parametrize("make", [torch.optim.Adam, torch.optim.SGD])
def test_optimizer_state_carries_over_after_the_block(method, after, make):
    settings = {"momentum": 0.9} if make is torch.optim.SGD else {"amsgrad": True}
    finals, states = [], []
    for inside in (False, True):
        torch.manual_seed(0)
        model = small()
        optimizer = make(model.parameters(), lr=0.1, **settings)
        if inside:
            with distribute(model, optimizer, method=method) as distributed:
                rounds(model, distributed)
        else:
            rounds(model, optimizer)
        states.append(copy.deepcopy(optimizer.state_dict()["state"]))
        if inside and after != "alone":
            with distribute(model, optimizer, method=method) as distributed:
                rounds(model, distributed)
        else:
            rounds(model, optimizer)
        finals.append(flat(model))
    assert torch.equal(*finals)
    assert len(states[0]) == len(list(model.parameters()))
    for key, state in states[0].items():
        for name, value in state.items():
            torch.testing.assert_close(states[1][key][name], value, rtol=0, atol=0)


class Counting(torch.optim.Optimizer):
    """SGD with momentum, whose learning rate decays with a step counter in the parameter group.

    It also stores `keeps`, which may be unserializable, in each parameter's state.
    """

    def __init__(self, params, lr: float, keeps: object = None) -> None:
        super().__init__(params, {"lr": lr, "steps": 0})
        self.keeps = keeps

    def step(self, closure=None) -> None:
        for group in self.param_groups:
            group["steps"] += 1
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                state = self.state[parameter]
                state["kept"] = self.keeps
                state["sum"] = 0.5 * state.get("sum", 0.0) + parameter.grad
                parameter.data.sub_(state["sum"], alpha=group["lr"] / group["steps"])


@pytest.mark.parametrize("method", [SGD(), methods.SyncSGD()], ids=str)
@pytest.mark.parametrize("scheduled", [False, True])
def test_counters_in_parameter_groups_survive_a_reload_and_the_end_of_the_block(method, scheduled):
    finals, counts = [], []
    for inside in (False, True):
        torch.manual_seed(0)
        model = small()
        optimizer = Counting(model.parameters(), lr=0.1)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9 if scheduled else 1.0)

        def train(stepped, model=model, schedule=schedule):
            for step in range(4):
                model(inputs(step)).square().mean().backward()
                stepped.step()
                stepped.zero_grad()
                schedule.step()

        if inside:
            with distribute(model, optimizer, method=method) as distributed:
                train(distributed)
                saved = distributed.state_dict()
                distributed.load_state_dict(saved)
                train(distributed)
        else:
            train(optimizer)
            train(optimizer)
        train(optimizer)
        finals.append(flat(model))
        counts.append([group["steps"] for group in optimizer.param_groups])
    assert torch.equal(*finals)
    assert counts == [[12], [12]]


def own_settings(out: Path) -> None:
    """Each rank keeps its hyperparameters, even if the server's rank has different ones."""
    rank, _ = rank_and_size()
    torch.manual_seed(0)
    model = small()
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1 * rank)
    with distribute(model, sgd, method=methods.AsyncSGD(), timeout=60) as optimizer:
        for step in range(4):
            model(inputs(step, rank)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            sgd.param_groups[0]["momentum"] = 0.5 + 0.1 * rank
        before = [{k: v for k, v in group.items() if k != "params"} for group in sgd.param_groups]
    after = [{k: v for k, v in group.items() if k != "params"} for group in sgd.param_groups]
    assert after == before


@pytest.mark.parametrize("size", [1, 2])
def test_each_rank_keeps_its_hyperparameters_after_the_block(size: int, tmp_path: Path):
    assert_fine(run_ranks(own_settings, size, tmp_path))


def unwritable(out: Path) -> None:
    """Unserializable optimizer state stays on the server's rank, and the job still finishes."""
    rank, _ = rank_and_size()
    torch.manual_seed(0)
    model = small()
    optimizer = Counting(model.parameters(), lr=0.1, keeps=threading.Lock())
    with distribute(model, optimizer, method=methods.SyncSGD(), timeout=60) as distributed:
        rounds(model, distributed)
    assert [group["steps"] for group in optimizer.param_groups] == [3]
    assert len(optimizer.state) == (4 if rank == 0 else 0)


def test_unserializable_server_state_is_reported(tmp_path: Path):
    ended = run_ranks(unwritable, 2, tmp_path)
    assert_fine(ended)
    line = "offbeat: rank 0 cannot send its server's optimizer state for 0.weig"
    assert line in ended[0].output
    assert ended[1].output == ""


def memory_of_servers(out: Path) -> None:
    """Train with one server on each rank, and save the optimizer state that each rank ends with."""
    rank, _ = rank_and_size()
    torch.manual_seed(0)
    model = small()
    adam = torch.optim.Adam(model.parameters(), lr=0.1)
    method = methods.SyncSGD(servers=2)
    with distribute(model, adam, method=method, timeout=60) as optimizer:
        for step in range(4):
            model(inputs(step, rank)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    torch.save({"state": adam.state_dict()["state"], "final": flat(model)}, out / f"{rank}.pt")


def test_every_rank_receives_the_optimizer_state_of_all_servers(tmp_path: Path):
    assert_fine(run_ranks(memory_of_servers, 2, tmp_path))
    torch.manual_seed(0)
    model = small()
    adam = torch.optim.Adam(model.parameters(), lr=0.1)
    for step in range(4):
        sum(model(inputs(step, rank)).square().mean() / 2 for rank in range(2)).backward()
        adam.step()
        adam.zero_grad()
    expected = adam.state_dict()["state"]
    for rank in range(2):
        kept = torch.load(tmp_path / f"{rank}.pt")
        torch.testing.assert_close(kept["final"], flat(model), rtol=1e-4, atol=1e-5)
        assert kept["state"].keys() == expected.keys()
        for key, state in expected.items():
            for name, value in state.items():
                torch.testing.assert_close(kept["state"][key][name], value, rtol=1e-4, atol=1e-5)


def test_optimizer_state_of_a_frozen_parameter_is_unchanged():
    model = small()
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    rounds(model, sgd)
    model[0].requires_grad_(False)
    before = sgd.state[model[0].weight]["momentum_buffer"].clone()
    with distribute(model, sgd, method=SGD()) as optimizer:
        rounds(model, optimizer)
    assert torch.equal(sgd.state[model[0].weight]["momentum_buffer"], before)


# Gradient ownership and unsupported uses


class OneLate(SGD):
    """Applies each gradient one step late, when the loop has already reused its tensors."""

    held: ClassVar[list[Gradient]] = []

    async def step(self, node):
        self.held.append(await node.gradient())
        if len(self.held) > 1:
            node.apply(self.held.pop(0))


@pytest.mark.parametrize("large", [False, True])
def test_gradient_kept_by_a_method_is_not_overwritten_by_the_loop(monkeypatch, large):
    if large:
        monkeypatch.setattr(loop_gradients, "COPIED", 0)
    monkeypatch.setattr(OneLate, "held", [])
    model = nn.Linear(3, 1, bias=False)
    nn.init.zeros_(model.weight)
    model.weight.grad = torch.zeros(1, 3)
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    with distribute(model, sgd, method=OneLate()) as optimizer:
        for k in (1.0, 10.0, 100.0):
            model.weight.grad.fill_(k)
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    assert model.weight.tolist() == [[-11.0] * 3]


def test_kept_gradient_is_copied_under_the_host_lock(monkeypatch):
    """A background coroutine may be reading the gradient in the transport thread."""
    owned, keep = [], PiecewiseVector.keep

    def watched(pieces):
        owned.append(optimizer.host.lock._is_owned())
        keep(pieces)

    monkeypatch.setattr(loop_gradients, "COPIED", 0)
    monkeypatch.setattr(OneLate, "held", [])
    monkeypatch.setattr(PiecewiseVector, "keep", watched)
    model = small()
    with distribute(model, torch.optim.SGD(model.parameters()), method=OneLate()) as optimizer:
        model(inputs(0)).sum().backward()
        optimizer.step()
    assert owned == [True]


@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph")
def test_backward_with_create_graph_matches_a_plain_loop():
    ends = []
    for distributed in (True, False):
        torch.manual_seed(0)
        model = small()
        sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        job = distribute(model, sgd, method=SGD()) if distributed else contextlib.nullcontext(sgd)
        with job as optimizer:
            for step in range(3):
                model(inputs(step)).square().mean().backward(create_graph=True)
                optimizer.step()
                optimizer.zero_grad()
        ends.append(flat(model))
    assert torch.equal(*ends)


def test_module_parameters_alias_the_worker_vector_except_in_consensus():
    model = small()
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, sgd, method=SGD()) as optimizer:
        own = optimizer.node.parameters.data_ptr()
        for step in range(3):
            assert model[0].weight.data_ptr() == own
            model(inputs(step)).sum().backward()
            optimizer.step()
        before = flat(model)
        with optimizer.consensus() as common:
            assert common[0].weight.data_ptr() != own
            with torch.no_grad():
                common[0].weight.zero_()
        assert model[0].weight.data_ptr() == own
        assert torch.equal(flat(model), before)


def begun(model: nn.Module):
    return distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), method=SGD())


def test_job_recorded_for_replay_rejects_new_or_converted_parameters_and_inner_steps(tmp_path):
    model = small()
    model[0].requires_grad_(False)
    user = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, user, method=SGD(), record=tmp_path) as optimizer:
        model(inputs(0)).sum().backward()
        with pytest.raises(ValueError, match="a recorded job does not support a new parameter gr"):
            optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]})
        with pytest.raises(RunError, match=r"call step\(\) on the optimizer that distribute"):
            user.step()
        model[0].requires_grad_(True)
        with pytest.raises(ValueError, match=r"does not support unfreezing parameter 0\.weight"):
            optimizer.step()
        model[0].requires_grad_(False)
        model[2].double()
        with pytest.raises(ValueError, match=r"parameter 2\.weight was moved, converted or res"):
            optimizer.step()
        model[2].float()
        optimizer.step()
    user.step()  # After the block, the wrapped optimizer can step again.


class Scaled(torch.optim.Optimizer):
    """SGD with a list among its hyperparameters."""

    def __init__(self, parameters: Any, lr: float, factors: list[float]) -> None:
        super().__init__(parameters, {"lr": lr, "factors": factors})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.sub_(parameter.grad, alpha=group["lr"] * sum(group["factors"]))


def test_list_valued_hyperparameters_are_supported():
    model, alone = small(), small()
    alone.load_state_dict(model.state_dict())
    of_model = Scaled(model.parameters(), 0.1, [0.25, 0.25])
    plain = torch.optim.SGD(alone.parameters(), lr=0.05)
    with distribute(model, of_model, method=SGD()) as optimizer:
        for step in range(3):
            for module, steps in ((model, optimizer), (alone, plain)):
                steps.zero_grad()
                module(inputs(step)).sum().backward()
                steps.step()
    torch.testing.assert_close(flat(model), flat(alone))


class Wrapping(torch.optim.Optimizer):
    """Steps other optimizers, as Lookahead and combined optimizers do."""

    def __init__(self, *others: torch.optim.Optimizer) -> None:
        self.others = others
        super().__init__(others[0].param_groups, others[0].defaults)

    def step(self, closure: None = None) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        for other in self.others:
            other.step()


def test_parameter_server_rejects_an_optimizer_that_wraps_another():
    model = small()
    inner = torch.optim.AdamW(model.parameters())
    with pytest.raises(ValueError, match=r"Wrapping wraps another optimizer \(AdamW\), but the"):
        distribute(model, Wrapping(inner), method=methods.AsyncSGD())


def test_invalid_models_optimizers_and_arguments_are_rejected():
    model = small()
    with pytest.raises(ValueError, match="the model has no parameter that requires gradients"):
        begun(small().requires_grad_(False))
    others = torch.optim.SGD([*model.parameters(), nn.Parameter(torch.ones(3))], lr=0.1)
    with pytest.raises(ValueError, match=r"shape \(3,\) that is not in the model"):
        distribute(model, others, method=SGD())
    model[2].to("meta")
    with pytest.raises(ValueError, match=r"differ in device: 0\.weight has cpu, 2\.weig"):
        begun(model)
    model = small()
    replaced = torch.optim.SGD(model.parameters(), lr=0.1)
    replaced.step = lambda closure=None: None
    scheduled = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.optim.lr_scheduler.StepLR(scheduled, 1)
    of_scheduler: Any = scheduled.step
    scheduled.step = functools.wraps(of_scheduler)(lambda closure=None: of_scheduler(closure))
    for optimizer in (replaced, scheduled):
        with pytest.raises(ValueError, match=r"step\(\) was replaced on this SGD instance"):
            distribute(model, optimizer, method=methods.AsyncSGD())
    model = small()
    plain = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(ValueError, match="model is a SGD; it must be a torch Module"):
        distribute(plain, model, method=SGD())
    with pytest.raises(ValueError, match="optimizer is a function; it must be a torch Optimizer"):
        distribute(model, small, method=SGD())
    with pytest.raises(ValueError, match=r"the class SGD; pass an instance, such as method=SGD"):
        distribute(model, plain, method=SGD)
    with pytest.raises(
        ValueError, match=r"method is 'SGD'; pass a method, such as method=ADPSGD\(\)"
    ):
        distribute(model, plain, method="SGD")
    lazy = nn.Sequential(nn.Linear(4, 4), nn.LazyLinear(2))
    with pytest.raises(ValueError, match=r"1\.weight is uninitialized: run a forward pass before"):
        distribute(lazy, torch.optim.SGD(lazy.parameters(), lr=0.1), method=SGD())
    plain = torch.optim.SGD(small().parameters(), lr=0.1)
    with pytest.raises(ValueError, match="timeout is 0; it must be positive"):
        distribute(small(), plain, method=SGD(), timeout=0)
