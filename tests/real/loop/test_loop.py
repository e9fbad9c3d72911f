"""`distribute` runs each method inside a plain PyTorch training loop, on real processes."""

from __future__ import annotations

import functools
import itertools
import json
import os
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from offbeat import methods
from offbeat.core.method import Method
from offbeat.methods import DPSGD, METHODS, SGD, AsyncSGD
from offbeat.optim import LAMB, Delayed
from offbeat.problems import IID, Batches, Digits, shard
from offbeat.real.transport.reactor import GRACE_SECONDS
from offbeat.simulator.simulation import Simulation
from offbeat.testing import small_experiment
from offbeat.topology import OnePeerExponential
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.util.errors import RunError
from tests.support.hosts import wait_until
from tests.support.loop_job import main, network, normalised, optimizer_of
from tests.support.loop_ranks import Ended, assert_fine, rank_and_size, run_ranks
from tests.support.runtime import (
    GradientLog,
    Host,
    departures,
    distribute,
    replay_loop,
)

NAMES = ("none", "all")
SUPPORTED = {
    name: method
    for name, method in METHODS.items()
    if not (method.chooses_samples or method.shares_parameters or method.unequal_rounds)
}
WITH_SERVERS = {name: method for name, method in SUPPORTED.items() if method().server_count}
WITHOUT_SERVERS = {name: method for name, method in SUPPORTED.items() if name not in WITH_SERVERS}


def run_job(out: Path, size: int, runs: dict[str, dict]) -> list[Ended]:
    """Start `size` ranks, which perform the runs in order."""
    return run_ranks(main, size, out, runs)


def finals(out: Path, size: int) -> list[torch.Tensor]:
    return [torch.load(out / f"final-{rank}.pt", weights_only=True) for rank in range(size)]


def replayed(out: Path, method: Method, size: int) -> torch.Tensor:
    model = network()
    return replay_loop(out, model, optimizer_of(model), method=method, workers=size)


def assert_common(out: Path, method: Method, size: int) -> None:
    models = finals(out, size)
    for other in models[1:]:
        assert torch.equal(models[0], other), "all ranks end with the consensus model"
    assert torch.equal(replayed(out, method, size), models[0])


@pytest.mark.parametrize(
    ("size", "chosen"),
    [(2, WITH_SERVERS), (4, WITHOUT_SERVERS)],  # Rings and graphs are trivial on two ranks.
    ids=["servers", "peers"],
)
def test_every_method_trains_under_distribute_and_replays(size: int, chosen: dict, tmp_path: Path):
    # On a busy machine, Downpour's parameters could be too stale to learn in so few steps.
    fields = {"Downpour": {"fetch": "wait"}}
    runs = {
        name: {"method": name, "fields": fields.get(name, {}), "record": True, "consensus": True}
        for name in chosen
    }
    assert_fine(run_job(tmp_path, size, runs))
    for name, method in chosen.items():
        out = tmp_path / name
        assert_common(out, method(**fields.get(name, {})), size)
        results = [json.loads((out / f"result-{rank}.json").read_text()) for rank in range(size)]
        # Check only the best rank: one that finishes before the others begin has trained alone.
        begun = [result["losses"][0] for result in results]
        assert min(min(result["losses"][-5:]) for result in results) < sum(begun) / size, name
        for result in results:
            assert result["consensus"] == results[0]["consensus"], name
            assert result["lr"] == [0.1, 0.1], "the method must not change the learning rate"


def test_batch_norm_and_dropout_train_and_ranks_estimate_the_same_statistics(tmp_path: Path):
    names = ("AsyncSGD", "ADPSGD")
    settings = {"batch_norm": True, "steps": [60, 60]}
    assert_fine(run_job(tmp_path, 2, {name: {"method": name, **settings} for name in names}))
    test = Digits().data().test
    for name in names:
        own, estimated = (
            [torch.load(tmp_path / name / f"{kind}-{rank}.pt") for rank in range(2)]
            for kind in ("own", "estimated")
        )
        for key, value in estimated[0].items():
            assert torch.equal(value, estimated[1][key]), f"{name}: {key}"
        assert torch.equal(own[0]["1.running_mean"], own[1]["1.running_mean"])
        model = normalised()
        model.load_state_dict(estimated[0])
        right = (model.eval()(test.inputs).argmax(1) == test.targets).double().mean()
        assert right > 0.7, name


@pytest.mark.slow
def test_every_method_finishes_with_uneven_loaders_and_sharded_servers_replay(tmp_path: Path):
    uneven = {"steps": [10, 25], "record": True}
    runs = {name: {"method": name, **uneven} for name in SUPPORTED}
    runs["sharded"] = {"method": "AsyncSGD", "fields": {"servers": 2}, "record": True}
    assert_fine(run_job(tmp_path, 2, runs))
    assert_common(tmp_path / "sharded", AsyncSGD(servers=2), 2)
    for name, method in SUPPORTED.items():
        assert_common(tmp_path / name, method(), 2)


def without_silent_timeouts(out: Path, runs: dict[str, dict]) -> None:
    """Perform the runs, but hang where a rank would otherwise stop waiting without an error."""
    departures.DRAIN_TIMEOUT = 3600.0
    Host.close = functools.partialmethod(Host.close, timeout=3600.0)
    main(out, runs)


@pytest.mark.slow
def test_servers_keep_running_whatever_order_the_ranks_finish_in(tmp_path: Path):
    orders = itertools.cycle(([3, 9, 6], [6, 3, 9], [9, 6, 3]))
    # AsyncSGD runs with all three orders, and every other method with one of them.
    names = ["AsyncSGD"] * 3 + [name for name in WITH_SERVERS if name != "AsyncSGD"]
    runs = {
        f"{name} {steps}": {"method": name, "steps": steps, "record": True}
        for name, steps in zip(names, orders, strict=False)
    }
    assert_fine(run_ranks(without_silent_timeouts, 3, tmp_path, runs))
    for run, settings in runs.items():
        assert_common(tmp_path / run, METHODS[settings["method"]](), 3)


INCREMENTS = 6
"""The number of repetitions, so that some ranks leave while an averaging is in flight."""


def leaving_one_by_one(out: Path) -> None:
    """Train with constant gradients, so that the mean of all ranks' parameters is known."""
    rank, _ = rank_and_size()
    means = []
    for _ in range(INCREMENTS):
        model = nn.Linear(1, 1, bias=False).double()
        nn.init.zeros_(model.weight)
        sgd = torch.optim.SGD(model.parameters(), lr=1.0)
        with distribute(model, sgd, method=methods.ADPSGD(), timeout=60) as optimizer:
            for _ in range(5 + 20 * rank):
                model.weight.grad = torch.full((1, 1), -(rank + 1.0), dtype=torch.float64)
                optimizer.step()
        means.append(model.weight.item())
    (out / f"means-{rank}.json").write_text(json.dumps(means))


@pytest.mark.slow
def test_adpsgd_loses_no_averaging_when_ranks_finish_one_by_one(tmp_path: Path):
    size = 3
    assert_fine(run_ranks(leaving_one_by_one, size, tmp_path))
    mean = sum((5 + 20 * rank) * (rank + 1.0) for rank in range(size)) / size
    for rank in range(size):
        means = json.loads((tmp_path / f"means-{rank}.json").read_text())
        assert means == pytest.approx([mean] * INCREMENTS, rel=1e-9), "an averaging was lost"


def plain_loop(steps: int) -> tuple[torch.Tensor, list[float]]:
    torch.manual_seed(0)
    model = network()
    optimizer = optimizer_of(model)
    data = Digits().data()
    batches = Batches(shard(IID(), data.train.targets, 1)[0], 16, 0, 0)
    losses = []
    for step in range(steps):
        batch = batches.indices(step)
        loss = F.cross_entropy(model(data.train.inputs[batch]), data.train.targets[batch])
        loss.backward()
        losses.append(loss.item())
        optimizer.step()
        optimizer.zero_grad()
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()]), losses


def test_single_rank_is_bitwise_identical_to_a_plain_loop(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    expected, losses = plain_loop(25)
    torch.manual_seed(0)
    model = network()
    data = Digits().data()
    batches = Batches(shard(IID(), data.train.targets, 1)[0], 16, 0, 0)
    with distribute(model, optimizer_of(model), method=AsyncSGD()) as optimizer:
        for step in range(25):
            batch = batches.indices(step)
            loss = F.cross_entropy(model(data.train.inputs[batch]), data.train.targets[batch])
            loss.backward()
            assert loss.item() == losses[step]
            optimizer.step()
            optimizer.zero_grad()
    final = torch.cat([p.detach().reshape(-1) for p in model.parameters()])
    assert torch.equal(final, expected)
    # `distribute` keeps no trace, which would exhaust the memory in a long job.
    records = optimizer.host.records
    assert records.computed == 25
    assert not any(records.trace.rows.values())


def test_different_model_shapes_are_reported_on_both_ranks(tmp_path: Path):
    ended = run_job(tmp_path, 2, {"run": {"method": "AsyncSGD", "hidden": [16, 8]}})
    assert ended[1].returncode != 0
    assert (
        "the models differ: parameter 0.weight has shape (16, 64) on rank 0 and (8, 64) on rank 1"
    ) in ended[1].output
    assert "on rank 0 and (8, 64) on rank 1" in ended[0].output, "rank 0 reports it too"


def gradients_returned(out: Path, steps: list[int]) -> None:
    """Run eight blocks in a row, and save the errors that this rank gets."""
    rank, _ = rank_and_size()
    said = []
    for seed in range(8):
        torch.manual_seed(seed)
        model = nn.Linear(4, 2)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        method = methods.SyncSGD(returns="gradient", servers=2)
        try:
            with distribute(model, sgd, method=method, timeout=60) as optimizer:
                for _ in range(steps[rank]):
                    model(torch.ones(3, 4)).square().mean().backward()
                    optimizer.step()
        except RunError as error:
            said.append(str(error))
    (out / f"said-{rank}.json").write_text(json.dumps(said))


@pytest.mark.slow
@pytest.mark.parametrize("steps", [[5, 5], [5, 7], [7, 5]])
def test_sync_sgd_with_two_servers_accepts_uneven_step_counts(steps: list[int], tmp_path: Path):
    assert_fine(run_ranks(gradients_returned, 2, tmp_path, steps))
    told = [json.loads((tmp_path / f"said-{rank}.json").read_text()) for rank in range(2)]
    assert told == [[], []]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ADPSGD", "StochasticGradientPush"])
def test_gossip_survivors_finish_when_a_neighbor_is_killed(name: str, tmp_path: Path):
    run = {"method": name, "dies": [None, 12, None]}
    ended = run_job(tmp_path, 3, {"run": run})
    assert [rank.returncode for rank in ended] == [0, -9, 0], ended[0].output + ended[2].output
    first, last = (torch.load(tmp_path / "run" / f"final-{rank}.pt") for rank in (0, 2))
    assert torch.equal(first, last)


@pytest.mark.slow
def test_final_model_includes_averagings_in_flight(tmp_path: Path):
    runs = {f"{k}": {"method": "ADPSGD", "steps": [5, 5], "record": True} for k in range(40)}
    assert_fine(run_job(tmp_path, 2, runs))
    for name in runs:
        assert_common(tmp_path / name, methods.ADPSGD(), 2)


def agreed(out: Path) -> None:
    """Train with constant gradients, so that the consensus shows whether any step is missing."""
    rank, _ = rank_and_size()
    found: dict[str, float] = {}
    for method in (AsyncSGD(), methods.ADPSGD(), methods.LocalSGD()):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        sgd = torch.optim.SGD(model.parameters(), lr=1.0)
        with distribute(model, sgd, method=method, timeout=60) as optimizer:
            for _ in range(5):
                time.sleep(0.05 * rank)
                (model.weight.sum() * (1 + 2 * rank)).backward()
                optimizer.step()
                optimizer.zero_grad()
            with optimizer.consensus():
                found[type(method).__name__] = model.weight.item()
                with pytest.raises(
                    RunError, match=r"step\(\) cannot be called inside consensus\(\)"
                ):
                    optimizer.step()
    assert found == {"AsyncSGD": -20, "ADPSGD": -10, "LocalSGD": -10}


def test_consensus_includes_all_steps_of_a_slow_rank(tmp_path: Path):
    assert_fine(run_ranks(agreed, 2, tmp_path))


@pytest.mark.parametrize("leaves", [True, False], ids=["leaves the block", "does not"])
def test_training_thread_can_outlive_the_main_thread_and_the_process_exits(
    leaves: bool, tmp_path: Path
):
    ended = run_ranks(train_in_a_thread, 2, tmp_path, leaves)
    assert [(rank.returncode, rank.output) for rank in ended] == [(0, "trained\n")] * 2


def train_in_a_thread(out: Path, leaves: bool) -> None:
    def train() -> None:
        wait_until(lambda: not threading.main_thread().is_alive())
        model = network()
        optimizer = distribute(model, optimizer_of(model), method=DPSGD(), timeout=60)
        for _ in range(20):
            model(torch.ones(4, 64)).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.02)
        if leaves:
            with optimizer:
                pass
        print("trained", flush=True)

    threading.Thread(target=train).start()
    # Shut down as the interpreter does, but skip multiprocessing's own exit code.
    threading._shutdown()
    os._exit(0)


@pytest.mark.slow
def test_training_thread_resumes_receiving_messages_after_a_pause(tmp_path: Path):
    """The transport thread takes over while the loop pauses, and must hand back afterwards."""
    assert_fine(run_ranks(steps_after_a_pause, 2, tmp_path))
    for rank in range(2):
        taken = json.loads((tmp_path / f"taken-{rank}.json").read_text())
        assert len(taken) == 80
        assert not all(taken[:40])
        assert any(taken[-20:])


def steps_after_a_pause(out: Path) -> None:
    rank, _ = rank_and_size()
    model = network()
    with distribute(model, optimizer_of(model), method=DPSGD(), timeout=60) as optimizer:
        taken: list[bool] = []
        receive = optimizer.host.router.receive

        def noting(*what: Any) -> None:
            taken.append(threading.current_thread() is threading.main_thread())
            receive(*what)

        optimizer.host.router.receive = noting
        for step in range(80):
            # Each step's message arrives long before its gradient is ready.
            time.sleep(0.005 if step >= 40 else 3 * GRACE_SECONDS)
            model(torch.ones(4, 64)).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    (out / f"taken-{rank}.json").write_text(json.dumps(taken[:80]))


def test_clip_norm_clips_the_local_gradient(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    model = nn.Linear(4, 1, bias=False)
    start = model.weight.detach().clone()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    with distribute(model, optimizer, method=SGD(), clip_norm=0.5) as optimizer:
        (model(torch.full((1, 4), 100.0)).sum()).backward()
        optimizer.step()
    assert torch.linalg.vector_norm(model.weight - start).item() == pytest.approx(0.5, rel=1e-4)


def test_string_hyperparameters_apply_inside_the_block(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    model, plain = nn.Linear(4, 3), nn.Linear(4, 3)
    plain.load_state_dict(model.state_dict())
    groups = [
        {"params": [w], "adapt": adapt} for w, adapt in zip(model.parameters(), NAMES, strict=True)
    ]
    alone = [
        {"params": [w], "adapt": adapt} for w, adapt in zip(plain.parameters(), NAMES, strict=True)
    ]
    expected = LAMB(alone, lr=0.1)
    with distribute(model, LAMB(groups, lr=0.1), method=SGD()) as optimizer:
        for _ in range(3):
            for trained, stepped in ((model, optimizer), (plain, expected)):
                stepped.zero_grad()
                trained(torch.ones(2, 4)).square().sum().backward()
                stepped.step()
    assert torch.equal(model.weight, plain.weight)
    assert torch.equal(model.bias, plain.bias)


def test_unsupported_optimizers_and_invalid_options_are_rejected(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    model = nn.Linear(4, 1)
    lbfgs = torch.optim.LBFGS(model.parameters())
    with pytest.raises(ValueError, match="optimizer LBFGS cannot be used"):
        distribute(model, lbfgs, method=SGD())
    late = Delayed(torch.optim.SGD(model.parameters(), lr=0.1), delay=2)
    with pytest.raises(ValueError, match="optimizer Delayed cannot be distributed: it simulates"):
        distribute(model, late, method=SGD())
    whole = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(ValueError, match="clip_norm is -1; it must be positive"):
        distribute(model, whole, method=SGD(), clip_norm=-1.0)
    with pytest.raises(ValueError, match="2 servers require at least 2 ranks"):
        distribute(model, whole, method=methods.AsyncSGD(servers=2))


def test_a_step_after_the_block_is_an_error(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    model = nn.Linear(4, 1)
    with distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), method=SGD()) as optimizer:
        model(torch.ones(1, 4)).sum().backward()
        optimizer.step()
    with pytest.raises(RunError, match="after the with block"):
        optimizer.step()


def test_failure_after_the_last_step_is_raised_when_the_block_ends(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    model = nn.Linear(4, 1)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        pytest.raises(RunError, match=r"^a role broke$"),
        distribute(model, sgd, method=SGD()) as optimizer,
    ):
        optimizer.host.fail(RunError("a role broke"))


def test_departed_rank_stays_live_in_the_rounds_it_took_part_in():
    # A slower rank may learn of the departure during such a round, and must keep its neighbors.
    experiment = small_experiment(methods.StochasticGradientPush(), workers=3)
    setup = ExperimentSetup(experiment)
    node = setup.node(0, Simulation(experiment), setup.initial)
    node.round = 2
    before = node.peers(OnePeerExponential())
    node.departed.add(1)
    node.rounds_of[1] = 3
    assert node.is_live(1)
    assert node.peers(OnePeerExponential()) == before
    node.round = 3
    assert not node.is_live(1)


def test_gradient_log_is_indexed_by_request_number(tmp_path: Path):
    log = GradientLog(tmp_path, 0)
    for step in (0, 2):  # The request between them was cancelled.
        log.write(step, torch.full((3,), float(step)))
    log.close()
    rows = torch.from_file(str(tmp_path / "node-0.gradients"), size=9).view(3, 3)
    assert rows[:, 0].tolist() == [0, 0, 2]
