"""Signals, lost ranks and silent ranks in a training loop. No test waits out a default timeout."""

import contextlib
import itertools
import os
import signal
import sys
from unittest.mock import patch

import pytest
import torch
from torch import nn

from offbeat import RunError
from offbeat.methods import ADPSGD, AllReduceSGD, AsyncSGD, DiLoCo, LocalSGD
from offbeat.real.transport import stream
from offbeat.real.transport.wire import liveness
from tests.support.hosts import wait_until
from tests.support.loop_job import flat
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import Host, absences, distribute, replay_loop, startup, stepping

METHODS = [DiLoCo(local_steps=2), AllReduceSGD(), AsyncSGD(servers=2), ADPSGD()]


def fresh(kind=torch.optim.Adam):
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    return model, kind(model.parameters(), 0.1)


def train(model, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.full((3,), 1.0 + rank_and_size()[0])).square().sum().backward()
        optimizer.step()


def signal_in_step(number):
    """Return a context in which each step gets the signal after it has passed its gradient on."""
    fulfil = Host.fulfil

    def signalled(*arguments):
        fulfil(*arguments)
        signal.raise_signal(number)

    return patch.object(Host, "fulfil", signalled)


def save_when_interrupted(method, how, file):
    """Rank 1 stops after three steps. Rank 0 is interrupted in its fourth, and saves."""
    model, plain = fresh()
    optimizer = distribute(model, plain, method=method, timeout=120)

    def save(*_):
        torch.save([model.state_dict(), optimizer.state_dict()], file.with_suffix(".tmp"))
        file.with_suffix(".tmp").rename(file)

    def save_and_exit(*_):
        save()
        if how == "handler":
            optimizer.close()  # During a step, it must not wait for rank 1.
        sys.exit()

    signal.signal(signal.SIGTERM, save_and_exit)
    with contextlib.suppress(SystemExit, KeyboardInterrupt, RunError), optimizer:
        train(model, optimizer, 3)
        file.with_suffix(f".{optimizer.rank}").touch()
        wait_until(file.with_suffix(f".{1 - optimizer.rank}").exists)
        if optimizer.rank == 1:
            if "gone" not in how:
                wait_until(
                    file.exists if how != "after the block" else file.with_suffix(".2").exists
                )
            raise KeyboardInterrupt
        if "gone" in how:
            wait_until(lambda: optimizer.host.router.departed)
        try:
            if how == "gone, between steps":
                signal.raise_signal(signal.SIGTERM)
            elif how == "gone, finally":
                train(model, optimizer, 1)
            else:
                with signal_in_step(signal.SIGTERM if how == "handler" else signal.SIGINT):
                    train(model, optimizer, 1)
        finally:
            if how in ("finally", "gone, finally"):
                save()
    if optimizer.rank == 0 and how == "after the block":
        file.with_suffix(".2").touch()
        save()
    wait_until(file.exists)


def save_and_resume(out):
    endings = ["handler", "finally", "after the block", "gone, between steps", "gone, finally"]
    for number, (method, how) in enumerate(itertools.product(METHODS, endings)):
        print(method, how, flush=True)
        save_when_interrupted(method, how, file := out / f"checkpoint-{number}.pt")
        weights, state = torch.load(file)
        assert state["state"][0]["step"] >= 3
        model, plain = fresh()
        model.load_state_dict(weights)
        plain.load_state_dict(state)
        with distribute(model, plain, method=method, timeout=120) as optimizer:
            resumed = optimizer.state_dict(exact=False)
            if isinstance(method, DiLoCo):
                assert state["outer"]["theta/momentum_buffer"].any()
                torch.testing.assert_close(resumed["outer"], state["outer"])
            torch.testing.assert_close(resumed["parameters"], dict(weights))
            train(model, optimizer, 2)


@pytest.mark.slow
def test_an_interrupted_rank_saves_a_checkpoint_that_resumes(tmp_path):
    ended = run_ranks(save_and_resume, 2, tmp_path)
    assert_fine(ended)
    assert "is ignored" not in ended[0].output
    # Only the second server of AsyncSGD is out of reach, and only once rank 1 or the block is gone.
    assert ended[0].output.count("this checkpoint lacks the optimizer state on rank 1") == 3


def keep_the_model_still(out):
    """Rank 1 completes a synchronization after rank 0 was interrupted in it."""
    model, plain = fresh()
    with distribute(model, plain, method=DiLoCo(local_steps=1), timeout=120) as optimizer:
        if optimizer.rank == 0:
            with pytest.raises(KeyboardInterrupt), signal_in_step(signal.SIGINT):
                train(model, optimizer, 1)
            before = flat(model).clone()
            (out / "interrupted").touch()
            wait_until(lambda: optimizer.host.records.received.total())
            with optimizer.host.lock:
                assert torch.equal(flat(model), before)
        else:
            wait_until((out / "interrupted").exists)
            train(model, optimizer, 1)
    torch.save(flat(model), out / f"final-{optimizer.rank}.pt")

    model, plain = fresh()
    optimizer = distribute(model, plain, method=LocalSGD(), timeout=120)
    if optimizer.rank == 0:
        signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
        signal.raise_signal(signal.SIGUSR1)
    with pytest.raises(RunError, match=r"^rank 0 is gone, and LocalSGD needs every rank"):
        train(model, optimizer, 100)


def test_model_is_unchanged_after_an_interrupt_and_a_preempted_rank_exits_at_once(tmp_path):
    assert_fine(run_ranks(keep_the_model_still, 2, tmp_path))
    assert torch.equal(*(torch.load(tmp_path / f"final-{rank}.pt") for rank in range(2)))


def use_tcp():
    """Put each rank on its own machine, and shorten the heartbeats and the default limit."""
    startup.machine = lambda: f"boot/{rank_and_size()[0]}"
    liveness.LIVENESS_TIMEOUT, liveness.HEARTBEAT_SECONDS, stream.HEARTBEAT_SECONDS = (
        0.2,
        0.05,
        0.05,
    )


@contextlib.contextmanager
def frozen(out, rank):
    """Stop that rank's process for the duration of the block, which all ranks enter."""
    file = out / "frozen"
    if rank_and_size()[0] == rank:
        file.with_suffix(".tmp").write_text(str(os.getpid()))
        file.with_suffix(".tmp").rename(file)
        wait_until(lambda: not file.exists())
        yield
        return
    wait_until(file.exists)
    os.kill(pid := int(file.read_text()), signal.SIGSTOP)
    try:
        yield
    finally:
        file.unlink()
        os.kill(pid, signal.SIGCONT)


def pause(out):
    use_tcp()
    rank, _ = rank_and_size()
    needed = [(LocalSGD(), 1, {}), (AsyncSGD(), 0, {}), (ADPSGD(), 1, {"tolerate_failures": False})]
    for method, paused, options in needed:
        model, plain = fresh()
        # A rank that is not needed must not be dropped because the test machine is busy.
        options |= {"patience": 60} if isinstance(method, AsyncSGD) and rank == 0 else {}
        with distribute(model, plain, method=method, timeout=120, **options) as optimizer:
            with frozen(out, paused):
                if rank != paused:
                    wait_until(lambda: optimizer.host.transport.silent(0.4))
            train(model, optimizer, 2)
        assert optimizer.consensus_ranks == [0, 1]

    model, plain = fresh()
    with distribute(model, plain, method=AsyncSGD(), timeout=120, patience=2) as optimizer:
        with frozen(out, 1):
            wait_until(lambda: rank == 1 or optimizer.host.router.departed)
        if rank == 0:
            train(model, optimizer, 2)
        else:
            with pytest.raises(RunError, match=r"^rank 0 is gone.* needs its parameter server$"):
                train(model, optimizer, 2)


@pytest.mark.slow
def test_frozen_rank_is_dropped_only_if_the_method_can_continue_without_it(tmp_path):
    ended = run_ranks(pause, 2, tmp_path)
    assert_fine(ended)
    (line,) = [line for line in ended[0].output.splitlines() if "rank 1 is gone" in line]
    assert "it was silent for" in line
    assert line.endswith(
        "AsyncSGD continues without it, and its part of the data is no longer used"
    )


@pytest.mark.parametrize(
    ("method", "patience", "message"),
    [(LocalSGD(), 60, "LocalSGD cannot continue without a rank"), (ADPSGD(), 1, "at least 2 s")],
)
def test_invalid_patience_is_rejected(method, patience, message):
    with pytest.raises(ValueError, match=message):
        distribute(*fresh(), method=method, patience=patience)


def freeze_a_neighbor(out, is_remote):
    if is_remote:
        use_tcp()
    stepping.SILENCE_SECONDS = absences.SILENCE_SECONDS = 0.2
    model, plain = fresh(torch.optim.SGD)
    plain.param_groups[0]["lr"] = 0.01
    options = {"record": out / "record", "timeout": 120, "patience": 120}
    with distribute(model, plain, method=ADPSGD(), **options) as optimizer:
        train(model, optimizer, 2)
        with frozen(out, 1):
            train(model, optimizer, 10 if optimizer.rank == 0 else 0)
        train(model, optimizer, 2)
        with optimizer.consensus():
            assert len(optimizer.host.scheduler.waiting()) == 2, "the late answer was added"
    torch.save(flat(model), out / f"final-{optimizer.rank}.pt")


def outrun_a_frozen_neighbor(out):
    model, plain = fresh(torch.optim.SGD)
    with distribute(model, plain, method=ADPSGD(blocking=False), timeout=120) as optimizer:
        assert not optimizer.host.limits_outbox, "a large offer would delay the next gradient"
        with frozen(out, 1):
            train(model, optimizer, 10 if optimizer.rank == 0 else 0)
        optimizer.load_state_dict(optimizer.state_dict(exact=True))
        train(model, optimizer, 2)
    torch.save(flat(model), out / f"final-{optimizer.rank}.pt")


def test_non_blocking_adpsgd_does_not_wait_for_a_frozen_rank(tmp_path):
    assert_fine(run_ranks(outrun_a_frozen_neighbor, 2, tmp_path))
    assert torch.equal(*(torch.load(tmp_path / f"final-{rank}.pt") for rank in range(2)))


@pytest.mark.parametrize("is_remote", [False, True], ids=["local", "remote"])
def test_adpsgd_continues_past_a_frozen_rank_and_replays(is_remote, tmp_path):
    assert_fine(run_ranks(freeze_a_neighbor, 2, tmp_path, is_remote))
    model, plain = fresh(torch.optim.SGD)
    plain.param_groups[0]["lr"] = 0.01
    replayed = replay_loop(tmp_path / "record", model, plain, method=ADPSGD(), workers=2)
    assert torch.equal(replayed, torch.load(tmp_path / "final-0.pt"))
