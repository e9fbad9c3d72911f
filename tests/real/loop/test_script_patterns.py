"""Reruns, saves, interrupts and exits in a training script either work or raise a clear error."""

from __future__ import annotations

import contextlib
import functools
import io
import os
import signal
import sys
import threading
import time
import traceback
import types
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NoReturn

import pytest
import torch
from torch import nn

from offbeat.methods import ADPSGD, SGD, LocalSGD, StreamingDiLoCo
from offbeat.util.errors import RunError
from tests.support.hosts import wait_until
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import (
    Copy,
    Counts,
    Departures,
    DistributedOptimizer,
    OptimizerStates,
    Paused,
    Quiescence,
    RankGone,
    Router,
    Sent,
    distribute,
    store_for_attempt,
)


@pytest.fixture
def alone(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: int = 2) -> None:
    for _ in range(steps):
        model(torch.ones(1, 3)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.usefixtures("alone")
def test_distribute_accepts_the_optimizer_of_a_finished_block():
    model = nn.Linear(3, 2)
    optimizer = sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for _ in range(2):
        with distribute(model, optimizer, method=LocalSGD()) as optimizer:
            train(model, optimizer)
            with pytest.raises(ValueError, match="is already distributed; exit its with block"):
                distribute(model, optimizer, method=LocalSGD())
    assert optimizer.inner is sgd
    state = optimizer.state_dict()
    momentum = state["state"][0]["momentum_buffer"]
    assert torch.equal(momentum, sgd.state_dict()["state"][0]["momentum_buffer"])
    state["param_groups"][0]["lr"] = 0.5
    optimizer.load_state_dict(state)
    assert sgd.param_groups[0]["lr"] == 0.5


@pytest.mark.usefixtures("alone")
def test_state_dict_calls_on_the_wrapped_optimizer_are_rejected_inside_the_block():
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    state = sgd.state_dict()
    with distribute(model, sgd, method=LocalSGD()) as optimizer:
        train(model, optimizer)
        with pytest.raises(RunError, match=r"state is unavailable .* call state_dict\(\) and"):
            sgd.load_state_dict(state)
        with pytest.raises(RunError, match="state is unavailable"):
            sgd.state_dict()
    sgd.load_state_dict(state)


class Noting(torch.optim.SGD):
    """Adds a key to its state dict, as many third-party optimizers do."""

    def state_dict(self):
        return super().state_dict() | {"note": 1}

    def load_state_dict(self, state_dict):
        super().load_state_dict({key: value for key, value in state_dict.items() if key != "note"})


@pytest.mark.usefixtures("alone")
def test_weights_can_be_swapped_in_consensus_and_a_custom_state_dict_reloads():
    model, average = nn.Linear(3, 2), nn.Linear(3, 2)
    sgd = Noting(model.parameters(), lr=0.1, momentum=0.9)
    with distribute(model, sgd, method=LocalSGD()) as optimizer:
        train(model, optimizer)
        with optimizer.consensus() as common:
            common.load_state_dict(average.state_dict())
        train(model, optimizer)
        saved, weights = optimizer.state_dict(), model.weight.clone()
        train(model, optimizer)
        model.load_state_dict(average.state_dict())
        optimizer.load_state_dict(saved)
        assert torch.equal(model.weight, weights)
        train(model, optimizer)


def test_restarted_job_gets_fresh_keys_in_the_same_store():
    store = torch.distributed.HashStore()
    with ThreadPoolExecutor(3) as pool:
        for attempt in range(3):
            # Rank 0 arrives first or last, and finds the keys of the previous attempt.
            ranks = range(3) if attempt else range(2, -1, -1)
            coming = {rank: pool.submit(store_for_attempt, store, rank, 3, 30.0) for rank in ranks}
            stores = {rank: found.result() for rank, found in coming.items()}
            assert not stores[2].check(["word"])
            stores[0].set("word", f"{attempt}")
            assert {found.get("word") for found in stores.values()} == {b"%d" % attempt}
    with pytest.raises(torch.distributed.DistError):
        store_for_attempt(torch.distributed.HashStore(), 0, 2, 0.05)


def save_at_every_step(out: Path) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 2000), nn.Linear(2000, 1000), nn.Linear(1000, 2))
    sgd = torch.optim.SGD(model.parameters(), lr=1e-4)
    method = StreamingDiLoCo(local_steps=4, fragments=2, overlap=1)
    with distribute(model, sgd, method=method, timeout=60, all_reduce="gloo") as optimizer:
        for _ in range(9):
            train(model, optimizer, 1)
            saved = optimizer.state_dict()
        optimizer.load_state_dict(saved)
        train(model, optimizer)


@pytest.mark.slow
def test_job_with_gloo_all_reduce_can_be_saved_at_any_step(tmp_path: Path):
    assert_fine(run_ranks(save_at_every_step, 2, tmp_path))


def die_as_all_leave(out: Path) -> None:
    rank, _ = rank_and_size()
    settle = Quiescence.drain

    def settling(self: Quiescence, what: str) -> None:
        if rank == 1 and what == "the final synchronization":
            os.kill(os.getpid(), signal.SIGKILL)
        settle(self, what)

    Quiescence.drain = settling
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, sgd, method=LocalSGD(), timeout=60) as optimizer:
        train(model, optimizer)


def test_rank_killed_in_the_final_synchronization_is_reported(tmp_path: Path):
    left, died = run_ranks(die_as_all_leave, 2, tmp_path)
    assert died.returncode == -signal.SIGKILL
    assert left.returncode == 1
    assert "RunError: rank 1 disconnected" in left.output


def interrupt_as_others_train(out: Path) -> None:
    rank, _ = rank_and_size()
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)

    def interrupt() -> None:
        wait_until((out / "left").exists)
        os.kill(os.getpid(), signal.SIGINT)

    if rank == 0:
        threading.Thread(target=interrupt, daemon=True).start()
    try:
        with distribute(model, sgd, method=ADPSGD(), timeout=60) as optimizer:
            train(model, optimizer)
            if rank == 1:
                wait_until(lambda: optimizer._trainer.channel.has_left(0))
                (out / "left").touch()
                while 0 not in optimizer.host.router.departed:
                    train(model, optimizer, 1)
    except KeyboardInterrupt:
        train(model, sgd)


def test_wrapped_optimizer_is_usable_after_an_interrupt_at_the_end_of_the_block(tmp_path: Path):
    assert_fine(run_ranks(interrupt_as_others_train, 2, tmp_path))


def die_before_telling(kind: type, host: int) -> None:
    """Kill this rank just before it sends `kind` to `host`, once its earlier messages are out."""
    tell = Router.send_control

    def telling(self: Router, to: int, message: object) -> None:
        if isinstance(message, kind) and to == host:
            self.transport.wait_outbox(1, 60)
            time.sleep(0.5)
            os.kill(os.getpid(), signal.SIGKILL)
        tell(self, to, message)

    Router.send_control = telling


def fail_to_save(optimizer: DistributedOptimizer) -> None:
    """Check that an exact save fails without rank 2, and then synchronize the two survivors."""
    with pytest.raises(
        RunError, match=r"state_dict\(\) requires all ranks, but rank 2 has disconnected"
    ):
        optimizer.state_dict(exact=True)
    assert "nodes" not in optimizer.state_dict()
    with optimizer.consensus():
        pass


def notice_late() -> None:
    """Delay this rank's detection of a lost connection by half a second."""
    on_lost = Router._on_lost

    def late(self: Router, host: int, graceful: bool) -> None:
        told = functools.partial(on_lost, self, host, graceful)
        threading.Timer(0.5, self.transport.call_soon, [told]).start()

    Router._on_lost = late


def lose_one_that_can_be_spared(out: Path) -> None:
    """Rank 2 dies in `consensus`, after its parameters have reached rank 0 but not rank 1."""
    rank, _ = rank_and_size()
    torch.manual_seed(rank)
    model = nn.Linear(3, 2)
    if rank == 2:
        die_before_telling(Copy, 1)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, sgd, method=ADPSGD(), timeout=60) as optimizer:
        train(model, optimizer)
        with optimizer.consensus() as common:
            torch.save(common.state_dict(), out / f"common-{rank}.pt")
        fail_to_save(optimizer)
        train(model, optimizer)
    torch.save(model.state_dict(), out / f"end-{rank}.pt")


def test_survivors_agree_on_the_model_and_keep_training_after_an_exact_save_fails(tmp_path: Path):
    *left, died = run_ranks(lose_one_that_can_be_spared, 3, tmp_path)
    assert died.returncode == -signal.SIGKILL
    assert_fine(left)
    for when in ("common", "end"):
        one, other = (torch.load(tmp_path / f"{when}-{rank}.pt") for rank in range(2))
        assert torch.equal(one["weight"], other["weight"]), when


@pytest.mark.usefixtures("alone")
def test_optimizer_state_survives_an_exception_inside_the_block():
    def half_trained() -> tuple[nn.Module, torch.optim.Optimizer]:
        torch.manual_seed(0)
        model = nn.Linear(3, 2)
        return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

    model, sgd = half_trained()
    with contextlib.suppress(KeyboardInterrupt), distribute(model, sgd, method=SGD()) as optimizer:
        train(model, optimizer)
        raise KeyboardInterrupt
    alone, own = half_trained()
    train(alone, own)
    for module, optimizer in ((model, sgd), (alone, own)):
        train(module, optimizer)
    assert torch.equal(model.weight, alone.weight)


@pytest.mark.usefixtures("alone")
def test_second_interrupt_still_disconnects_and_unlocks_the_optimizer(monkeypatch):
    def interrupt(nodes: object, *, copy: bool) -> NoReturn:
        raise KeyboardInterrupt

    monkeypatch.setattr(OptimizerStates, "of", interrupt)
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with contextlib.suppress(KeyboardInterrupt), distribute(model, sgd, method=SGD()) as optimizer:
        train(model, optimizer)
        raise KeyboardInterrupt
    assert sgd.state_dict()["param_groups"]
    assert not optimizer.host.transport.call_soon(lambda: None), "its thread has ended"


def save_when_another_has_left(out: Path) -> None:
    rank, _ = rank_and_size()
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, sgd, method=ADPSGD(), timeout=60) as optimizer:
        train(model, optimizer)
        if rank == 0:
            optimizer._trainer.channel.wait(
                lambda: optimizer._trainer.channel.has_left(1) or None, "rank 1 to leave"
            )
            with pytest.raises(RunError, match="requires all ranks, but rank 1 has exited"):
                optimizer.state_dict(exact=True)
            train(model, optimizer)


def test_exact_save_after_a_rank_has_finished_fails_without_hanging_the_job(tmp_path: Path):
    assert_fine(run_ranks(save_when_another_has_left, 2, tmp_path))


def leave_long_before_the_other(out: Path) -> None:
    rank, _ = rank_and_size()
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, sgd, method=ADPSGD(), timeout=60) as optimizer:
        channel = optimizer._trainer.channel
        train(model, optimizer)
        if rank == 0:
            channel.wait(lambda: channel.has_left(1) or None, "rank 1 to leave")
            time.sleep(1)
            train(model, optimizer)
        else:
            leave = optimizer._trainer.rank_host.departures.leave_loop

            def leave_with_little_patience() -> None:
                channel.timeout = 0.1
                leave()
                channel.timeout = 60

            optimizer._trainer.rank_host.departures.leave_loop = leave_with_little_patience


def test_finished_rank_waits_for_the_others_beyond_the_timeout(tmp_path: Path):
    assert_fine(run_ranks(leave_long_before_the_other, 2, tmp_path))


def come_to_a_common_moment_long_after_the_other(out: Path) -> None:
    rank, _ = rank_and_size()
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, sgd, method=ADPSGD(), timeout=60) as optimizer:
        channel = optimizer._trainer.channel
        train(model, optimizer)
        if rank == 0:
            channel.timeout = 3
        else:
            for _ in range(50):
                train(model, optimizer)
                time.sleep(0.08)
            counts = [each for each in channel.unread[0] if isinstance(each, Counts)]
            assert len(counts) == 1, "rank 0 sent its counts again while it waited"
        with optimizer.consensus():
            channel.timeout = 60


@pytest.mark.slow
def test_consensus_waits_for_the_slowest_rank_without_resending_counts(tmp_path: Path):
    assert_fine(run_ranks(come_to_a_common_moment_long_after_the_other, 2, tmp_path))


def lose_one_while_saving(out: Path) -> None:
    """Rank 2 dies in a save, after its message counts have reached rank 0 but not rank 1."""
    rank, _ = rank_and_size()
    model = nn.Linear(3, 2)
    if rank == 2:
        die_before_telling(Counts, 1)
    if rank == 1:
        notice_late()  # By then, the messages of rank 0's next pause have arrived.
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, sgd, method=ADPSGD(), timeout=60) as optimizer:
        train(model, optimizer)
        if rank == 2:
            time.sleep(1)  # Arrive last, so that the others wait only for this rank.
        fail_to_save(optimizer)
        train(model, optimizer)


@pytest.mark.slow
def test_no_rank_hangs_when_a_rank_dies_during_a_save(tmp_path: Path):
    *left, _ = run_ranks(lose_one_while_saving, 3, tmp_path)
    assert_fine(left)


@pytest.mark.usefixtures("alone")
def test_channel_exchange_raises_when_a_peer_has_abandoned_the_save(
    monkeypatch: pytest.MonkeyPatch,
):
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        distribute(model, sgd, method=SGD(), timeout=5) as optimizer,
        monkeypatch.context() as as_if,
    ):
        sent = Sent(torch.zeros(0, 3, dtype=torch.int64))
        as_if.setattr(optimizer._trainer.channel, "size", 3)
        as_if.setattr(optimizer._trainer.channel, "unread", {1: [sent], 2: [Paused()]})
        as_if.setattr(optimizer._trainer.channel, "send_to_others", lambda message: None)
        with pytest.raises(
            RankGone, match=r"state_dict\(\) requires all ranks, but rank 2 reports a missing rank"
        ):
            optimizer._trainer.channel.exchange(sent, "state_dict()")


def fail(*_: object, **__: object) -> None:
    raise RuntimeError("CUDA error: device-side assert triggered")


@pytest.mark.usefixtures("alone")
def test_script_error_stops_all_threads_even_if_tensors_cannot_be_copied(
    monkeypatch: pytest.MonkeyPatch,
):
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    before = set(threading.enumerate())
    optimizer = distribute(model, sgd, method=SGD())
    train(model, optimizer)
    with monkeypatch.context() as patch:
        patch.setattr(torch.Tensor, "clone", fail)
        optimizer.__exit__(ValueError, ValueError("of the user's"), None)
    assert set(threading.enumerate()) <= before
    sgd.step()


@pytest.mark.usefixtures("alone")
def test_optimizer_state_survives_an_error_while_disconnecting(
    monkeypatch: pytest.MonkeyPatch,
):
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    monkeypatch.setattr(Departures, "disconnect", fail)
    with pytest.raises(RuntimeError), distribute(model, sgd, method=SGD()) as optimizer:
        train(model, optimizer)
    assert sgd.state[model.weight]["momentum_buffer"].any()


def train_without_a_with_block(out: Path, ending: str) -> None:
    rank, _ = rank_and_size()
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = distribute(model, sgd, method=LocalSGD(local_steps=2), timeout=60)
    train(model, optimizer, 2 + 4 * rank)
    if rank == 0 and ending == "raise":
        raise KeyError
    if rank == 0:
        with contextlib.redirect_stderr(io.StringIO()):
            traceback.print_exc()  # Only a call by multiprocessing means a failure.
        sys.exit(int(ending))
    optimizer.close()
    assert isinstance(sys.exit, types.BuiltinFunctionType)
    train(model, sgd)


def spawned(out: Path, _: str) -> None:
    """Fail inside the function that `mp.spawn` runs in each rank."""
    run = sys.modules["torch.multiprocessing.spawn"]._wrap
    run(lambda _: train_without_a_with_block(out, "raise"), 0, (), out / "error")


@pytest.mark.parametrize(
    ("ending", "codes"),
    [("0", [0, 0]), ("3", [3, 1]), ("raise", [1, 1]), ("spawn", [1, 1])],
)
def test_a_rank_that_exits_without_closing_serves_the_others_unless_it_failed(
    ending, codes, tmp_path
):
    job = spawned if ending == "spawn" else train_without_a_with_block
    ended = run_ranks(job, 2, tmp_path, ending)
    assert [rank.returncode for rank in ended] == codes, ended
    assert ending != "0" or [rank.output for rank in ended] == ["", ""]
