"""The reactor's event loop, and its handover between the reactor thread and other threads."""

import signal
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from offbeat.real.transport import reactor as module
from offbeat.real.transport.reactor import Reactor
from offbeat.real.transport.shm import queues
from offbeat.real.transport.shm.queues import RECEIVER_ASLEEP, QueueFile
from tests.support.hosts import PATIENCE, wait_until


class Served:
    """A running reactor that records its callbacks and errors."""

    def __init__(self, tick: float = 1000.0, *, spins: bool = False) -> None:
        self.ticked, self.after, self.ended = (threading.Event() for _ in range(3))
        self.errors: list[BaseException] = []
        self.reactor = Reactor(
            "reactor of a test",
            tick=tick,
            on_tick=lambda now: self.ticked.set(),
            after_events=self.after.set,
            on_idle=lambda: None,
            on_error=self.errors.append,
            on_end=self.ended.set,
        )
        self.reactor.spins = spins
        self.reactor.start()

    def thread_of_call(self) -> int:
        """Return the ID of the thread that is running the event loop."""
        found: list[int] = []
        known = threading.Event()
        assert self.reactor.call_soon(lambda: (found.append(threading.get_ident()), known.set()))
        assert known.wait(PATIENCE)
        return found[0]

    def serve_in_thread(self, until) -> Guest:
        return Guest(self.reactor, until)


class Guest(threading.Thread):
    """A thread that runs the event loop in place of the reactor thread."""

    def __init__(self, reactor: Reactor, until) -> None:
        super().__init__()
        self.reactor, self.until = reactor, until
        self.result: bool | None = None
        self.start()

    def run(self) -> None:
        self.result = self.reactor.serve(self.until)

    def finish(self) -> bool | None:
        self.join(PATIENCE)
        assert not self.is_alive()
        return self.result


@pytest.fixture
def served() -> Iterator[Served]:
    served = Served()
    yield served
    served.reactor.stop()
    assert served.ended.is_set()


def test_serve_runs_the_loop_in_the_calling_thread(served: Served) -> None:
    own = served.thread_of_call()
    done = threading.Event()
    guest = served.serve_in_thread(done.is_set)
    while (server := served.thread_of_call()) == own:
        pass
    assert server == guest.ident
    assert all(served.thread_of_call() == guest.ident for _ in range(100))
    done.set()
    served.reactor.waker.wake()
    assert guest.finish() is True


def test_reactor_thread_resumes_after_serve_returns(served: Served) -> None:
    own = served.thread_of_call()
    for _ in range(3):
        assert served.reactor.serve(lambda: True)
        assert served.thread_of_call() == own


def test_reactor_thread_resumes_if_the_serve_condition_raises(served: Served) -> None:
    own = served.thread_of_call()

    def until() -> bool:
        raise KeyError("a bug")

    with pytest.raises(KeyError):
        served.reactor.serve(until)
    assert served.thread_of_call() == own


def test_request_after_events_wakes_a_sleeping_loop(served: Served) -> None:
    for _ in range(20):
        served.thread_of_call()
        wait_until(lambda: served.reactor._asleep)
        served.after.clear()
        served.reactor.request_after_events()
        assert served.after.wait(PATIENCE)


def test_after_events_requested_while_awake_runs_before_the_loop_sleeps(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A request from within a handler runs after that handler.
    after: list[bool] = []
    done = threading.Event()

    def nudging() -> None:
        served.after.clear()
        served.reactor.request_after_events()
        after.append(served.after.is_set())
        done.set()

    served.reactor.call_soon(nudging)
    assert done.wait(PATIENCE)
    assert after == [False]
    assert served.after.wait(PATIENCE)
    # A request between two calls to `serve` runs in the next one, without a wakeup.
    monkeypatch.setattr(module, "GRACE_SECONDS", 1000.0)
    assert served.reactor.serve(lambda: True)
    woken: list[None] = []
    monkeypatch.setattr(served.reactor.waker, "wake", lambda: woken.append(None))
    served.after.clear()
    served.reactor.request_after_events()
    assert not served.after.wait(0.1)
    assert served.reactor.serve(served.after.is_set)
    assert not woken
    monkeypatch.undo()
    served.reactor.hand_over()


def test_reactor_thread_stays_idle_between_calls_to_serve(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = served.thread_of_call()
    monkeypatch.setattr(module, "GRACE_SECONDS", 1000.0)
    assert served.reactor.serve(lambda: True)
    assert_left_to_the_caller(served, own)


def assert_left_to_the_caller(served: Served, own: int) -> None:
    """Assert that queued calls wait for this thread to call `serve`, until it hands over."""
    called = threading.Event()
    served.reactor.call_soon(called.set)
    assert not called.wait(0.2)
    assert served.reactor.serve(called.is_set)
    served.reactor.hand_over()
    assert served.thread_of_call() == own


def test_stand_by_defers_events_until_the_caller_runs_the_loop(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = served.thread_of_call()
    served.reactor._grace_began = -1000.0  # The monotonic clock may have started only recently.
    monkeypatch.setattr(module, "GRACE_SECONDS", 1000.0)
    served.reactor.stand_by()
    # The reactor thread may already be blocked, waiting for the next event.
    served.reactor.call_soon(lambda: None)
    wait_until(lambda: served.reactor._grace_began > 0)
    assert_left_to_the_caller(served, own)


def test_calls_and_ticks_run_even_if_stand_by_is_never_followed_by_serve() -> None:
    served = Served(tick=0.01)
    called = threading.Event()
    served.reactor.stand_by()
    served.reactor.call_soon(called.set)
    deadline = time.monotonic() + PATIENCE
    for event in (called, served.ticked, served.ticked, served.ticked):
        while not event.is_set():
            served.reactor.stand_by()
            assert time.monotonic() < deadline
            time.sleep(0.001)
        event.clear()
    served.reactor.stop()


def test_serve_handles_each_event_once_in_the_calling_thread(served: Served) -> None:
    reading, writing = socket.socketpair()
    reading.setblocking(False)
    got: list[tuple[int, bytes]] = []
    served.reactor.watch(
        reading.fileno(), lambda: got.append((threading.get_ident(), reading.recv(1)))
    )
    for number in range(200):
        writing.send(bytes([number]))
        assert served.reactor.serve(lambda wanted=number + 1: len(got) >= wanted)
    assert [content for _, content in got] == [bytes([number]) for number in range(200)]
    # The reactor thread may still have been polling when the first byte arrived.
    assert [thread for thread, _ in got[1:]] == [threading.get_ident()] * 199
    served.reactor.stop()
    reading.close()
    writing.close()


needs_queues = pytest.mark.skipif(
    not queues.AVAILABLE, reason="the C extension for shared-memory queues is not built"
)


class Reader:
    """Both ends of a shared-memory queue that a reactor watches."""

    def __init__(self, served: Served) -> None:
        self.reactor, self.taken = served.reactor, threading.Event()
        file = QueueFile()
        self._writer, self._queue = queues.FrameQueue(file.fd), queues.FrameQueue(file.fd)
        known = threading.Event()
        self.reactor.call_soon(lambda: self.reactor.watch_queue(self._queue, self._take))
        self.reactor.call_soon(known.set)
        assert known.wait(PATIENCE)

    def _take(self) -> None:
        assert self._queue.take() is not None
        self.taken.set()

    def has_to_be_woken(self) -> bool:
        """Send a frame and wait for its arrival. Return whether the reader was asleep."""
        self.taken.clear()
        woken = self._writer.write([b"frame"], 0) == RECEIVER_ASLEEP
        if woken:
            self.reactor.waker.wake()
        assert self.taken.wait(PATIENCE)
        return woken


@needs_queues
@pytest.mark.parametrize("spins", [True, False])
def test_serve_spins_before_sleeping_only_if_enabled(monkeypatch, spins: bool) -> None:
    monkeypatch.setattr(module, "SPIN_SECONDS", 10 * PATIENCE)
    served = Served(spins=spins)
    reader, serves, over = Reader(served), threading.Event(), threading.Event()
    guest = served.serve_in_thread(lambda: serves.set() or over.is_set())
    try:
        assert serves.wait(PATIENCE)
        if spins:
            assert not any(reader.has_to_be_woken() for _ in range(100))
            monkeypatch.setattr(module, "SPIN_SECONDS", 0.0)
        wait_until(reader.has_to_be_woken)
    finally:
        over.set()
        served.reactor.waker.wake()
        guest.join(PATIENCE)
        served.reactor.stop()
    assert not served.errors


@needs_queues
def test_reactor_thread_never_spins(monkeypatch) -> None:
    monkeypatch.setattr(module, "SPIN_SECONDS", 10 * PATIENCE)
    served = Served(spins=True)
    wait_until(Reader(served).has_to_be_woken)
    served.reactor.stop()


@needs_queues
def test_busy_queue_does_not_starve_descriptors() -> None:
    served = Served()
    reader = Reader(served)
    # There is always one more frame.
    monkey = reader._take
    reader._take = lambda: (monkey(), reader._writer.write([b"another"], 0))
    served.reactor.call_soon(lambda: served.reactor.unwatch_queue(reader._queue))
    served.reactor.call_soon(lambda: served.reactor.watch_queue(reader._queue, reader._take))
    reader.has_to_be_woken()
    assert served.thread_of_call() != threading.get_ident()
    served.reactor.stop()


def test_on_idle_runs_after_ready_work_and_before_waiting(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: list[str] = []
    # Keep the reactor thread idle for the rest of the test.
    monkeypatch.setattr(module, "GRACE_SECONDS", 1000.0)
    assert served.reactor.serve(lambda: True)

    def on_idle() -> None:
        done.append("idle")
        served.reactor.call_soon(lambda: done.append("third"))

    served.reactor._on_idle = on_idle
    for name in ("first", "second"):
        served.reactor.call_soon(lambda name=name: done.append(name))
    served.reactor.request_after_events()
    served.reactor.serve(lambda: "second" in done)
    assert done == ["first", "second"]
    assert served.after.is_set()
    served.reactor.serve(lambda: "third" in done)
    assert done[2:] == ["idle", "third"]


def test_ticks_continue_during_serve() -> None:
    served = Served(tick=0.01)
    served.reactor.serve(lambda: True)
    for _ in range(3):
        served.ticked.clear()
        assert served.reactor.serve(served.ticked.is_set)
    served.reactor.stop()


def test_stop_makes_serve_return_false(served: Served) -> None:
    guest = served.serve_in_thread(lambda: False)
    while served.thread_of_call() != guest.ident:
        pass
    served.reactor.stop()
    assert served.ended.is_set()
    assert guest.finish() is False
    assert served.reactor.serve(lambda: False) is False
    assert not served.reactor.call_soon(lambda: None)


def test_handler_can_stop_the_reactor_during_serve(served: Served) -> None:
    served.reactor.serve(lambda: True)
    served.reactor.call_soon(served.reactor.stop)
    assert served.reactor.serve(lambda: False) is False
    assert served.ended.wait(PATIENCE)


def test_handler_error_during_serve_is_reported_and_stops_the_reactor(served: Served) -> None:
    def fail() -> None:
        raise ZeroDivisionError

    reading, writing = socket.socketpair()
    served.reactor.serve(lambda: True)
    served.reactor.watch(reading.fileno(), fail)
    writing.send(b"x")
    assert served.reactor.serve(lambda: False) is False
    assert served.ended.wait(PATIENCE)
    assert [type(error) for error in served.errors] == [ZeroDivisionError]
    reading.close()
    writing.close()


class Alarm(Exception):
    pass


@pytest.mark.linux
def test_signal_handler_exception_during_hand_over_leaves_no_lock_held() -> None:
    def strike(number: int, frame: object) -> None:
        raise Alarm

    served = Served()
    struck = 0
    before = signal.signal(signal.SIGALRM, strike)
    ends = time.monotonic() + PATIENCE
    try:
        while struck < 100 and time.monotonic() < ends:
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.0002 + 0.00001 * (struck % 10))
                while True:
                    served.reactor._grace_began = 1.0  # As if another thread had just served.
                    served.reactor.hand_over()
            except Alarm:
                struck += 1
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert struck == 100
    stopping = threading.Thread(target=served.reactor.stop, daemon=True)
    stopping.start()
    stopping.join(PATIENCE)
    assert not stopping.is_alive()
    assert served.ended.is_set()
