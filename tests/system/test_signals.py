"""Signal handlers are deferred while the user's thread runs the transport's event loop."""

from __future__ import annotations

import gc
import inspect
import os
import signal
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn

import offbeat
from offbeat.methods import DPSGD, AllReduceSGD
from offbeat.real.transport.reactor import Reactor
from offbeat.system import signals
from offbeat.system.signals import DeferredSignals
from tests.support.hosts import wait_until
from tests.support.loop_ranks import rank_and_size, run_ranks
from tests.support.runtime import Host, Router, host, stepping


class Alarm(Exception):
    pass


@pytest.fixture
def handled():
    """Yield a list of the SIGUSR1 and SIGUSR2 signals handled, then restore their handlers."""
    called: list[int] = []
    numbers = (signal.SIGUSR1, signal.SIGUSR2)
    before = [signal.signal(n, lambda number, frame: called.append(number)) for n in numbers]
    yield called
    for number, handler in zip(numbers, before, strict=True):
        signal.signal(number, handler)


def test_handlers_are_read_and_set_with_the_fast_c_functions():
    # The wrappers in `signal` would add 100 microseconds to every step that waits.
    assert inspect.isbuiltin(signals._handler_of)
    assert inspect.isbuiltin(signals._set_handler)


def test_handlers_run_after_the_block_but_on_signal_runs_immediately(handled: list[int]):
    own = signal.getsignal(signal.SIGUSR1)
    told: list[int] = []
    with DeferredSignals(lambda: told.append(1)) as arrived:
        for number in (signal.SIGUSR2, signal.SIGUSR1, signal.SIGUSR1):
            os.kill(os.getpid(), number)
        assert handled == []
        assert arrived == {signal.SIGUSR1, signal.SIGUSR2}
        assert len(told) == 3
    # Handlers run in order of signal number, and only once for a repeated signal.
    assert handled == [signal.SIGUSR1, signal.SIGUSR2]
    assert signal.getsignal(signal.SIGUSR1) is own


def test_exception_from_a_deferred_signal_handler_is_raised_after_the_block(handled: list[int]):
    def give_up(number, frame):
        raise Alarm

    signal.signal(signal.SIGUSR1, give_up)
    reached = False

    def block():
        nonlocal reached
        with DeferredSignals(lambda: None):
            os.kill(os.getpid(), signal.SIGUSR1)
            reached = True

    with pytest.raises(Alarm):
        block()
    assert reached
    assert signal.getsignal(signal.SIGUSR1) is give_up


def test_remaining_handlers_run_even_if_one_raises(handled: list[int]):
    def give_up(number, frame):
        raise Alarm

    signal.signal(signal.SIGUSR1, give_up)

    def block():
        with DeferredSignals(lambda: None):
            os.kill(os.getpid(), signal.SIGUSR1)
            os.kill(os.getpid(), signal.SIGUSR2)

    with pytest.raises(Alarm):
        block()
    assert handled == [signal.SIGUSR2]


def test_handler_installed_by_another_handler_gets_the_next_signal(handled: list[int]):
    called: list[str] = []

    def first(number, frame):
        called.append("first")
        signal.signal(number, lambda number, frame: called.append("second"))

    signal.signal(signal.SIGUSR1, first)
    for _ in range(2):
        with DeferredSignals(lambda: None):
            os.kill(os.getpid(), signal.SIGUSR1)
    assert called == ["first", "second"]


def test_child_forked_while_signals_are_deferred_runs_its_handlers_immediately(handled: list[int]):
    signal.signal(signal.SIGUSR1, lambda number, frame: os._exit(42))
    with DeferredSignals(lambda: None):
        child = os.fork()
        if child == 0:
            os.kill(os.getpid(), signal.SIGUSR1)
            os._exit(7)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 42


def test_deferred_signal_keeps_no_reference_to_the_interrupted_frame(handled: list[int]):
    class Large:
        pass

    def block():
        large = Large()
        with DeferredSignals(lambda: None):
            os.kill(os.getpid(), signal.SIGUSR1)
        return weakref.ref(large)

    gc.disable()
    try:
        assert block()() is None
    finally:
        gc.enable()


def test_handlers_are_restored_when_the_block_raises(handled: list[int]):
    own = signal.getsignal(signal.SIGUSR1)

    def block():
        with DeferredSignals(lambda: None):
            os.kill(os.getpid(), signal.SIGUSR1)
            raise ZeroDivisionError

    # The handler still runs, and the block's exception propagates.
    with pytest.raises(ZeroDivisionError):
        block()
    assert handled == [signal.SIGUSR1]
    assert signal.getsignal(signal.SIGUSR1) is own


def test_deferred_signals_has_no_effect_outside_the_main_thread(handled: list[int]):
    found: list[object] = []

    def work():
        with DeferredSignals(lambda: None):
            found.append(signal.getsignal(signal.SIGUSR1))

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert found == [signal.getsignal(signal.SIGUSR1)]


# The user's loop


def train(
    method, steps: int, rest: float = 0.0, begun: Callable[[], object] = lambda: None
) -> torch.Tensor:
    """Call `begun`, then train for `steps`. Rank 1 sleeps `rest` seconds before each step."""
    rank, _ = rank_and_size()
    torch.manual_seed(0)
    model = nn.Linear(300, 200)  # 240 kB: it is sent in shared buffers.
    inputs = torch.randn(64, 300, generator=torch.Generator().manual_seed(rank))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with offbeat.distribute(model, optimizer, method=method) as optimizer:
        begun()
        for _ in range(steps):
            time.sleep(rest * rank)
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
    return model.weight.detach()


def shower(out: Path, every: float) -> None:
    """Train while a user's handler receives a signal every `every` seconds."""
    rank, _ = rank_and_size()
    caught = 0

    def note(number, frame):
        nonlocal caught
        caught += 1

    signal.signal(signal.SIGALRM, note)
    signal.setitimer(signal.ITIMER_REAL, every, every)
    weight = train(DPSGD(), steps=300)
    signal.setitimer(signal.ITIMER_REAL, 0)
    torch.save((weight, caught), out / f"{every}-{rank}.pt")


@pytest.mark.slow
def test_frequent_signals_do_not_change_the_trained_weights(tmp_path: Path):
    for every in (0.0, 0.0003):
        for ended in run_ranks(shower, 2, tmp_path, every):
            assert ended.returncode == 0, ended.output
    for rank in range(2):
        (quiet, none), (showered, many) = (
            torch.load(tmp_path / f"{every}-{rank}.pt") for every in (0.0, 0.0003)
        )
        assert none == 0
        assert many > 300
        assert torch.equal(quiet, showered)


def signal_during_the_next_wait(number: signal.Signals) -> None:
    """Signal this process shortly after its main thread next blocks in the transport's loop."""
    wait = Reactor._wait

    def waiting(self, *arguments):
        if threading.current_thread() is threading.main_thread():
            Reactor._wait = wait
            threading.Timer(0.1, os.kill, (os.getpid(), number)).start()
        return wait(self, *arguments)

    Reactor._wait = waiting


def interrupted(out: Path) -> None:
    """Rank 0 is interrupted while it waits for rank 1, which starts only after that."""
    rank, _ = rank_and_size()

    def begun() -> None:
        if rank == 0:
            signal_during_the_next_wait(signal.SIGINT)
        else:
            wait_until((out / "interrupted").exists)

    stepping.NOTICE_SECONDS = 3600.0  # Only the signal can end the wait.
    try:
        train(AllReduceSGD(), steps=3, begun=begun)
    except KeyboardInterrupt:
        (out / "interrupted").touch()


def test_ctrl_c_immediately_ends_a_wait_for_another_rank(tmp_path: Path):
    first, second = run_ranks(interrupted, 2, tmp_path)
    assert first.returncode == 0, first.output
    assert (tmp_path / "interrupted").exists()
    assert second.returncode == 1
    assert "RunError" in second.output
    assert "AssertionError" not in second.output, "rank 0 kept waiting"


def struck(out: Path) -> None:
    """Send rank 0 a signal whose handler raises, while it is receiving a frame."""
    rank, _ = rank_and_size()
    receive = Router._on_frame

    def receive_and_strike(self, host, parts):
        if threading.current_thread() is threading.main_thread():
            os.kill(os.getpid(), signal.SIGUSR1)
        receive(self, host, parts)

    def give_up(number, frame):
        raise Alarm

    if rank == 0:
        signal.signal(signal.SIGUSR1, give_up)
        Router._on_frame = receive_and_strike
    try:
        train(AllReduceSGD(), steps=50, rest=0.01)
    except Alarm:
        print("Alarm out of step()", flush=True)


def test_signal_handler_exception_during_a_receive_is_raised_from_step(tmp_path: Path):
    first, second = run_ranks(struck, 2, tmp_path)
    assert first.returncode == 0, first.output
    assert "Alarm out of step()" in first.output
    assert second.returncode == 1
    assert "rank 0 is gone" in second.output or "worker 0 is gone" in second.output


def stuffed(out: Path) -> None:
    """Make rank 0 wait for room in an outbox that stays full."""
    rank, _ = rank_and_size()

    def give_up(number, frame):
        raise Alarm

    def begun() -> None:
        if rank == 0:
            Host._is_full = lambda self: True
            signal.signal(signal.SIGALRM, give_up)
            signal_during_the_next_wait(signal.SIGALRM)

    host.OUTBOX_TIMEOUT = stepping.NOTICE_SECONDS = 3600.0  # Only the signal can end the wait.
    try:
        train(AllReduceSGD(), steps=3, begun=begun)
    except Alarm:
        print("Alarm out of step()", flush=True)


def test_signal_ends_the_wait_on_a_full_outbox(tmp_path: Path):
    first, second = run_ranks(stuffed, 2, tmp_path)
    assert first.returncode == 0, first.output
    assert "Alarm out of step()" in first.output
    assert second.returncode == 1
