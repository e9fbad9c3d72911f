"""The transport's event loop.

The loop has its own thread. An idle thread can run it instead by calling `serve`, which avoids a
thread switch when a frame arrives for that thread.

Only the holder of `_loop_lock` runs the loop. After `serve` returns, the reactor thread waits for a
grace period before it takes over, because a training loop usually calls `serve` again soon.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable

from .polling import READABLE, waker_and_poller
from .shm import queues
from .wire.streams import Connection

GRACE_SECONDS = 0.02
"""How long the reactor thread stays idle after `serve` returns, in case it is called again."""
SPIN_SECONDS = 500e-6
"""How long `serve` polls the shared-memory queues before it sleeps. Processes that compute in
parallel finish about this far apart. Waking a core takes a tenth of this time."""
SPIN_SLICE_SECONDS = 25e-6
"""How long to spin on the shared-memory queues between polls of the descriptors."""
MAX_POLL_DELAY = 1e-3
"""Maximum time for which busy shared-memory queues can delay polling the descriptors."""


class Reactor:
    """Runs descriptor handlers, queued calls and a periodic tick, one at a time.

    Exceptions are passed to `on_error`. One from the handler of a descriptor or shared-memory queue
    also stops the reactor, because its source could stay ready forever. Unless `daemon` is set, the
    program cannot exit before `stop` is called.

    Args:
        name: the thread's name.
        tick: seconds between ticks. Ticks missed during a long handler are skipped.
        on_tick: called with the monotonic time of each tick.
        after_events: called on request, once the ready handlers and queued calls have run.
        on_idle: called before waiting when nothing is ready.
        on_error: called with each exception.
        on_end: called last, when the reactor stops.
    """

    def __init__(
        self,
        name: str,
        *,
        tick: float,
        on_tick: Callable[[float], None],
        after_events: Callable[[], None],
        on_idle: Callable[[], None],
        on_error: Callable[[BaseException], None],
        on_end: Callable[[], None],
        daemon: bool | None = None,
    ) -> None:
        self._tick_seconds, self._on_tick = tick, on_tick
        self._after_events, self._on_idle = after_events, on_idle
        self._on_error, self._on_end = on_error, on_end
        self.spins = False
        """Whether `serve` may busy-wait briefly before it sleeps."""
        self.waker, self._epoll = waker_and_poller()
        self._handlers: dict[int, Callable[[], None]] = {}
        self._queues: list[queues.FrameQueue] = []
        self._queue_handlers: dict[queues.FrameQueue, Callable[[], None]] = {}
        self._queued_calls: deque[Callable[[], None]] = deque()
        self._lock = threading.Lock()
        self.stopping = self._stopped = False
        """Whether the loop has been told to end, and whether it has ended."""
        self.failed = False
        """Whether an exception in a handler stopped the reactor."""
        self.watch(self.waker.fd, self.waker.reset)
        self._next_tick_at = time.monotonic() + tick
        self._loop_lock = threading.Lock()
        """Held by the thread that is running the loop."""
        self._serving_thread: int | None = None
        """The ID of the thread that is running the loop in `serve`, if any."""
        self._reactor_thread: int | None = None
        """The ID of the reactor thread."""
        self._serve_requested = self._polling = False
        """Whether a thread is in or entering `serve`, and whether the reactor thread is polling."""
        self._grace_began = self._stand_by_at = -GRACE_SECONDS
        """The start of the grace period, and when `stand_by` was last called. Negative if unset."""
        self._polled_at = 0.0
        """When the descriptors were last polled."""
        self._asleep = self._after_events_due = False
        """Whether the loop is blocked or about to block, and whether `after_events` is due."""
        self._resume_signal = threading.Lock()
        """Released to make the reactor thread resume or exit immediately.

        This is not an Event, whose internal lock could stay held if a signal handler raised in the
        calling thread.
        """
        self._resume_signal.acquire()
        self._thread = threading.Thread(target=self._run, name=name, daemon=daemon)

    def start(self) -> None:
        self._thread.start()

    @property
    def is_current(self) -> bool:
        """Whether the caller is running in a handler or in the reactor thread."""
        return threading.get_ident() in (self._reactor_thread, self._serving_thread)

    def call_soon(self, fn: Callable[[], None]) -> bool:
        """Queue `fn` to run in the loop, in call order. Return False if the reactor has stopped."""
        with self._lock:
            if self._stopped:
                return False
            self._queued_calls.append(fn)
        self.waker.wake()
        return True

    def request_after_events(self) -> None:
        """Schedule `after_events`. Safe in any thread, even in a finalizer with locks held.

        If no thread is running the loop, the call is delayed until one does.
        """
        self._after_events_due = True
        if self._asleep:
            self.waker.wake()

    def stop(self) -> None:
        """Stop the reactor, and join its thread unless called from within the loop."""
        self.stopping = True
        self.waker.wake()
        self._resume_thread()
        if not self.is_current:
            self._thread.join()

    def serve(self, until: Callable[[], object]) -> bool:
        """Run the loop in the calling thread until `until()` is true, checked after every event.

        Afterwards the loop is idle for up to twice `GRACE_SECONDS`, unless `hand_over` is called.

        Returns:
            False if the reactor has been stopped.

        Raises:
            RuntimeError: if called from a handler or the reactor thread.
        """
        caller = threading.get_ident()
        if caller in (self._reactor_thread, self._serving_thread):
            raise RuntimeError("serve() cannot be called from a callback: it would deadlock")
        self._serve_requested = True
        if self._polling:
            self.waker.wake()
        with self._loop_lock:
            self._serving_thread = caller
            try:
                while not self.stopping and not until():
                    self._run_iteration()
            finally:
                self._serving_thread = None
                self._grace_began = time.monotonic()
                self._serve_requested = False
        return not self.stopping

    def stand_by(self) -> None:
        """Announce that the caller will call `serve` soon.

        The reactor thread then polls once every `GRACE_SECONDS` instead of blocking for events.
        """
        self._stand_by_at = time.monotonic()

    def hand_over(self) -> None:
        """Make the reactor thread resume immediately after `serve` or `stand_by`."""
        if self._grace_began > 0 or self._stand_by_at > 0:
            self._grace_began = self._stand_by_at = -GRACE_SECONDS
            self._resume_thread()

    def _resume_thread(self) -> None:
        with contextlib.suppress(RuntimeError):  # Already released.
            self._resume_signal.release()

    def watch(
        self,
        target: int | Connection,
        handler: Callable[[], None],
        events: int = READABLE,
    ) -> None:
        """Call `handler` whenever the descriptor is ready for one of `events` or has an error."""
        fd = target if isinstance(target, int) else target.fileno()
        self._handlers[fd] = handler
        self._epoll.register(fd, events)

    def expect(self, target: socket.socket, events: int) -> None:
        """Change the event mask of a watched descriptor. Thread-safe."""
        self._epoll.modify(target, events)

    def unwatch(self, target: Connection) -> None:
        del self._handlers[target.fileno()]
        self._epoll.unregister(target)

    def watch_queue(self, queue: queues.FrameQueue, handler: Callable[[], None]) -> None:
        """Call `handler` whenever the shared-memory queue has a frame."""
        self._queues.append(queue)
        self._queue_handlers[queue] = handler

    def unwatch_queue(self, queue: queues.FrameQueue) -> None:
        self._queues.remove(queue)
        del self._queue_handlers[queue]

    def call(self, fn: Callable[..., None], *args: object) -> None:
        """Call `fn` and pass any exception to `on_error`."""
        try:
            fn(*args)
        except BaseException as error:
            self.report(error)

    def report(self, error: BaseException) -> None:
        try:
            self._on_error(error)
        except BaseException as callback_error:
            traceback.print_exception(callback_error, file=sys.stderr)

    def close_descriptors(self) -> None:
        """Close the inherited descriptors in a forked child, which has no reactor thread."""
        self.stopping = self._stopped = True
        # The old locks may be held by threads that do not exist in the child.
        self._lock = threading.Lock()
        self._loop_lock = threading.Lock()
        self.waker.close_descriptors()
        self._epoll.close()

    def _run(self) -> None:
        """Run the loop in the reactor thread whenever no other thread is serving it."""
        self._reactor_thread = threading.get_ident()
        while not self.stopping:
            self._wait_while_others_serve()
            with self._loop_lock:
                self._polling = True
                # `serve` sets `_serve_requested` and then reads `_polling`. Do the opposite here,
                # so that either it wakes this thread or this thread does not poll.
                if not self._serve_requested:
                    standing_by = time.monotonic() - self._stand_by_at < GRACE_SECONDS
                    self._run_iteration(waits=not standing_by)
                    if standing_by and self._stand_by_at > 0:  # Unless `hand_over` reset it.
                        self._grace_began = time.monotonic()  # Wait again before the next poll.
                self._polling = False
        with self._loop_lock:
            with self._lock:
                self._stopped = True
                self._queued_calls.clear()
            self.call(self._on_end)
            self._epoll.close()
            self.waker.close()

    def _wait_while_others_serve(self) -> None:
        """Wait while another thread is in `serve` or may soon call it again."""
        while not self.stopping and (
            self._serve_requested or time.monotonic() - self._grace_began < GRACE_SECONDS
        ):
            self._resume_signal.acquire(timeout=GRACE_SECONDS)

    def _poll(self, deadline: float) -> list[tuple[int, int]]:
        """Return the ready descriptors, waiting for one until the monotonic time `deadline`.

        Return early if a shared-memory queue has a frame. The caller must hold `_loop_lock`.
        """
        began = time.monotonic()
        if self._queues and began < self._polled_at + MAX_POLL_DELAY and queues.ready(self._queues):
            return []  # Skip the system call, since the descriptors were polled recently.
        self._polled_at = began
        ready = self._epoll.poll(0.0)
        if ready or deadline <= began:
            return ready
        self.call(self._on_idle)
        return self._wait(began, deadline)

    def _wait(self, began: float, deadline: float) -> list[tuple[int, int]]:
        """Block until a descriptor or a shared-memory queue is ready, or until `deadline`.

        Return the ready descriptors. epoll cannot watch the queues, so ask their writers to wake
        this process through the socket before blocking.
        """
        if not self._queues:
            return self._epoll.poll(max(0.0, deadline - time.monotonic()))
        # The reactor thread never spins, since that would slow down a thread that is computing.
        if self.spins and self._serving_thread is not None:
            while time.monotonic() < min(began + SPIN_SECONDS, deadline):
                if queues.watch(self._queues, SPIN_SLICE_SECONDS):
                    return []
                if ready := self._epoll.poll(0.0):
                    return ready
                os.sched_yield()
        if not queues.fall_asleep(self._queues):  # A frame has arrived in the meantime.
            return []
        try:
            return self._epoll.poll(max(0.0, deadline - time.monotonic()))
        finally:
            queues.wake_up(self._queues)

    def _run_iteration(self, *, waits: bool = True) -> None:
        """Run one iteration, blocking for events if `waits`. The caller must hold `_loop_lock`."""
        if self.stopping:
            return
        try:
            self._asleep = True
            # Set `_asleep` first, so that a concurrent `request_after_events` is not missed.
            waits = waits and not self._after_events_due
            ready = self._poll(self._next_tick_at if waits else 0.0)
            self._asleep = False
            for fd, _ in ready:
                # An earlier handler in this batch may have removed the descriptor.
                if (handler := self._handlers.get(fd)) is not None:
                    handler()
                if self.stopping:
                    return
            for queue in self._queues:
                if queue.ready:
                    self._queue_handlers[queue]()
                if self.stopping:
                    return
            for _ in range(len(self._queued_calls)):
                self.call(self._queued_calls.popleft())
            if self._after_events_due:
                self._after_events_due = False
                self.call(self._after_events)
            now = time.monotonic()
            if now >= self._next_tick_at:
                self._next_tick_at = now + self._tick_seconds
                self.call(self._on_tick, now)
        except Exception as error:
            self.report(error)
            if not self.stopping:
                self.failed = self.stopping = True
