"""A worker process: it computes gradients, follows the coordinator and exits with its parent.

Its `Host` runs the method's coroutines and exchanges messages with the other processes. The main
thread computes the gradients that those coroutines request. Commands from the coordinator (see
`control`) arrive on the transport thread, which queues them during startup and later handles them.
The *lifeline* is a pipe to the parent, which closes when the parent exits.
"""

from __future__ import annotations

import contextlib
import queue
import shutil
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ....collectives.elastic import Verdict
from ....core.node import Node
from ....encoding import EncodingError
from ....encoding.read import decode_message
from ....encoding.write import encode_message
from ....engine.node_state import CaptureError
from ....engine.status import Snapshot, Status
from ....experiments.experiment import Experiment
from ....experiments.identity.imported_code import imported_checksums
from ....experiments.identity.sent_variables import set_variables
from ....methods.elastic import min_workers_of
from ....python_state.workers import PythonState
from ....system.allocator import keep_freed_memory, release_freed_memory
from ....system.forks import exit_immediately, preload
from ....system.interrupts import leave_signals_to_parent
from ....training.attention import use_math_attention
from ....training.determinism import deterministic_kernels, seed_generators, seed_python_generators
from ....training.divergence import require_finite
from ....training.experiment_setup import ExperimentSetup
from ....training.worker_check import has_same_steps
from ....util.errors import Failure, RunError, user_code_location, user_traceback
from ...host.devices import own_device, set_current_device
from ...host.elastic import ElasticHost, abandon_round
from ...host.host import Host
from ...host.router import COORDINATOR
from ...transport.wire.handshake import DuplicatePeerError, PeerTimeoutError
from . import control
from .assignment import Assignment
from .budget_tokens import LeasedTokens
from .delay_injection import DelayInjector
from .fault_injection import FaultInjector

CONNECT_TIMEOUT = 60.0
"""Seconds for this process to connect to the coordinator."""
RETRY_TIMEOUT = 5.0
"""Seconds for a late process to connect to its peers before it checks for a new peer list."""
_REPORT_INTERVAL = 0.25
"""Seconds between status reports, which are also heartbeats."""


class Child:
    """Runs one host: handles the coordinator's commands and computes gradients."""

    def __init__(self, experiment: Experiment, assignment: Assignment) -> None:
        self.assignment = assignment
        set_variables(assignment.variables)
        self._code = imported_checksums(assignment.definitions)
        device = own_device(experiment.device, assignment.local_rank)
        experiment = replace(experiment, device=device)
        set_current_device(experiment.device)
        self._has_same_steps = has_same_steps(experiment, assignment.steps, may_raise=True)
        self.experiment = experiment
        self.setup = ExperimentSetup(self.experiment, examine=False)
        del self.setup.module  # Free this cached copy of the model.
        self._evaluator = self.setup.serial_evaluator(lambda like: self.host.buffer(like))
        self._initial: Tensor | None = self.setup.initial
        """The initial parameters (d,), until no node can start from them any more."""
        release_freed_memory()
        keep_freed_memory()  # After the setup's copies are gone, and before the transport thread.
        # A server computes no gradient, which would seed these, but its optimizer may draw noise.
        seed = self.setup.seed_of(assignment.host, step=-1)
        seed_generators(seed, self.setup.initial.device)
        seed_python_generators(seed)
        self.delays = DelayInjector(self.experiment)
        self.tokens = assignment.tokens or LeasedTokens(
            request=lambda count: self.send(control.RequestTokens(count=count)),
            on_wait=lambda: self.host.transport.hand_over(),
        )
        quota = self.experiment.quota
        self._commands: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._command_lock = threading.Lock()
        """Guards the handover of command handling from the main thread to the transport thread."""
        self._may_close = threading.Event()
        self._started = False
        self._reported_at = 0.0
        """The time of the last status report, on the monotonic clock."""
        self._last_status: Status | None = None
        self._events = 0
        """The value of `Host.events` at the previous tick."""
        self._handlers = self._command_handlers()
        self.host = Host(
            self.experiment.method,
            self.setup.hosts,
            assignment.host,
            listen=assignment.listen,
            secret=assignment.secret,
            tls=assignment.tls,
            may_compute=lambda node, request: quota is None or request.step < quota,
            on_failure=self._report_failure,
            on_tick=self._on_tick,
            journals=assignment.journals,
            all_reduce=self.experiment.cluster.all_reduce,
            watch=None if assignment.chaos is None else FaultInjector.parse(assignment.chaos).watch,
        )
        router = self.host.router
        router.on_command, router.will_be_replaced = self._on_command, self._causes_restart
        # Exit if the coordinator disconnects before it has sent `Close`.
        router.on_coordinator_lost = lambda: self._may_close.is_set() or exit_immediately(1)
        set_current_device(experiment.device, self.host.transport)
        self.elastic: ElasticHost | None = None
        if min_workers_of(experiment.method) is not None:
            self.elastic = elastic = ElasticHost(self.host, self.send)
            elastic.identify(assignment.incarnation)
            self._handlers[Verdict] = elastic.deliver
            self._handlers[control.Evict] = lambda message: elastic.evict(
                message.rank, message.incarnation
            )

    def _command_handlers(self) -> dict[type, Callable[[Any], None]]:
        """Return the handler for each type of command that may arrive during training."""
        return {
            control.TakeSnapshots: self._take_snapshots,
            control.Slow: self._set_slowdown,
            control.GrantTokens: self._receive_tokens,
            control.Leave: lambda _: self.host.leave(),
            control.Pause: lambda message: self.host.pause(message.at_round, message.pause_id),
            control.Capture: self._capture,
            control.Proceed: lambda _: self.host.proceed(),
            control.Restore: self._restore,
            control.Start: self._begin,
            control.Stop: lambda _: self._stop(),
            control.Finish: lambda _: self.host.finish(),
            control.Close: lambda _: self._may_close.set(),
            control.Abort: lambda _: exit_immediately(1),
        }

    def run(self) -> None:
        """Connect to the coordinator and the peers, train, send the results and disconnect."""
        host = self.host
        host.connect({COORDINATOR: self.assignment.coordinator}, timeout=CONNECT_TIMEOUT)
        addresses = host.transport.addresses
        self.send(
            control.Ready(
                addresses=tuple(addresses),
                layout=self.setup.layout,
                code=self._code,
                has_same_steps=self._has_same_steps,
            )
        )
        message = self._await_command(control.Connect, control.Rejoin)
        if isinstance(message, control.Rejoin):
            message = self._rejoin(message)
        # The coordinator sends another `Connect` if a peer fails during startup.
        while isinstance(message, control.Connect):
            message = self._connect(message)
        # Only a restart can roll back to the beginning.
        if not self._causes_restart([*self.setup.workers, *self.setup.servers]):
            self._initial = None
            self.setup.free_initial()
        self._begin(message)
        with self._command_lock:
            self._started = True
            while not self._commands.empty():
                # Handle commands that arrived after `Start` but before this point.
                self._dispatch(self._commands.get())
        with contextlib.closing(self.setup):
            self._compute(drops_gradients=message.drops_gradients)
        if host.host_lock.failure is None:
            host.finish()
        del self._evaluator, self.setup.states  # They hold the parameters of the last gradient.
        release_freed_memory()
        with host.lock:
            # Send no snapshots if a peer may be blocked while updating the shared parameters.
            snapshots = host.final_snapshots(clone=False) if host.is_consistent else []
            done = control.Done(
                nodes=tuple(map(self._serialized, snapshots)),
                trace=control.SerializedTrace.of(host.records.trace),
                status=host.status(),
                delay_counts=self.delays.delay_counts,
            )
            self.send(done)
        # Wait for `Close`: until all processes finish, disconnecting would look like a departure.
        self._may_close.wait()
        host.close(timeout=2.0)

    def _connect(self, message: control.Connect) -> control.Connect | control.Start:
        """Connect to the peers, create the nodes and return the next command."""
        if (newer := self._connect_to_peers(message)) is not None:
            return newer
        self._create_nodes(message)
        self.send(control.SetupDone(sequence=message.sequence))
        return self._await_command(control.Start, control.Connect)

    def _connect_to_peers(self, message: control.Connect) -> control.Connect | None:
        """Return None once connected, or a newer `Connect` if one arrives after a failed attempt.

        `message.running` lists the peers that are already training, if this process starts late.
        """
        deadline = time.monotonic() + message.timeout
        while True:
            try:
                timeout = RETRY_TIMEOUT if message.running else message.timeout
                self.host.connect(message.addresses, timeout=timeout, there=message.running)
                return None
            except ConnectionError as error:
                if not message.running:  # Only a process that starts late tries again.
                    raise
                # Usually a peer failed during this join, and a new `Connect` follows. Do not redial
                # a peer that refused the connection, because its replacement may be dialing this
                # process.
                remaining = max(0.0, deadline - time.monotonic())
                try:
                    may_redial = isinstance(error, (PeerTimeoutError, DuplicatePeerError))
                    timeout = min(remaining, 0.1) if may_redial else remaining
                    return self._await_command(control.Connect, timeout=timeout)
                except queue.Empty:
                    if time.monotonic() >= deadline:
                        raise error from None

    def _rejoin(self, message: control.Rejoin) -> control.Start:
        """Connect to the running workers and add a node that will get its state from one."""
        host = self.host
        assert self.elastic is not None
        host.locate(message.machines)
        self.elastic.connect(message.peers, message.timeout)
        self._add_node(self.setup.node(host.index, host, self.setup.initial), None, joining=True)
        self.send(control.SetupDone(sequence=message.sequence))
        return self._await_command(control.Start)

    def _add_node(self, node: Node, saved: bytes | None, *, joining: bool = False) -> None:
        if self.elastic is None:
            self.host.add(node, saved)
        else:
            is_local = self.assignment.tokens is not None
            self.elastic.add(node, saved, joining=joining, on_one_machine=is_local)

    def _create_nodes(self, message: control.Connect | control.Restore) -> None:
        """Create the nodes of this host, replacing any existing ones."""
        host = self.host
        host.reset(message.absent)
        host.locate(message.machines)
        for rank, host_index in enumerate(self.setup.hosts):
            if host_index == host.index:
                shared, replica = self.assignment.shared, self.assignment.replica
                saved = message.nodes.get(rank)
                if saved is None and self._initial is None:
                    raise RunError(f"node {rank} got no state, and its initial one has been freed")
                node = self.setup.node(
                    rank,
                    host,
                    self._initial,
                    shared=shared,
                    replica=None if replica is None else replica.vector,
                )
                self._add_node(node, None if saved is None else saved.numpy().tobytes())

    def send(self, message: Any) -> None:
        content = encode_message(message)
        with contextlib.suppress(ValueError):  # The coordinator is not connected.
            self.host.transport.send(COORDINATOR, content)

    # Gradients

    def _compute(self, *, drops_gradients: bool) -> None:
        """Answer gradient requests until the host ends. Each gradient takes a budget token.

        With `drops_gradients`, it does so when it is completed, and is dropped if none is left.
        """
        host, delays, inject = self.host, self.delays, self.experiment.inject
        unused_tokens: dict[object, int] = {}  # By task, so that none survives a rollback.
        while (served := host.serve_request()) is not None:
            task, request = served
            token = unused_tokens.pop(task, None)
            if token is None and not drops_gradients:
                token = self.tokens.take()
            if token is None and (not drops_gradients or self.tokens.spent):
                host.park(task)  # The budget is spent, so leave the request unanswered.
                continue
            began_ns, rank = host.elapsed, task.node.rank
            injected = delays.injected(rank) if inject else None
            try:
                job = self.setup.job(rank, request)
                states = self.setup.states.compute_for(
                    task.node, partial(self._evaluator.answer, job)
                )
                if self.elastic is None:  # With `min_workers`, the worker checks this itself.
                    require_finite(job, rank, request.step, began_ns / 1e9, self.setup.data.train)
            except Exception as error:
                host.fail(error)
                return
            if inject or delays.slowdown != 1.0:
                delays.pad(rank, host.elapsed - began_ns, injected)
            if token is None and (token := self.tokens.take()) is None:
                host.park(task)  # The journal never sees a dropped gradient.
                continue
            gradient = self.setup.gradient_of(job)
            with host.lock:
                if task.waiting is request:
                    task.node.states |= states
                is_used = host.fulfil(task, request, gradient, job.loss, began_ns, token)
            del gradient
            if not is_used and (drops_gradients or self.experiment.method.restarts_gradients):
                unused_tokens[task] = token

    def _report_failure(self, error: BaseException) -> None:
        self.delays.end()
        text, is_run_error = str(error), isinstance(error, RunError)
        if not is_run_error:
            place = user_code_location(error)
            text = f"process {self.host.index}: {type(error).__name__}: {error}{place}"
        frames = user_traceback(error)
        failure = error.failure if isinstance(error, RunError) else Failure.OTHER
        self.send(
            control.Failed(text=text, failure=failure, traceback=frames, is_run_error=is_run_error)
        )

    # Commands from the coordinator, handled in the transport thread

    def _on_command(self, payload: memoryview) -> None:
        message = decode_message(payload)
        with self._command_lock:
            if self._started or isinstance(message, control.Abort | control.Evict):
                self._dispatch(message)
            else:
                self._commands.put(message)

    def _dispatch(self, message: Any) -> None:
        if type(message) in self._handlers:
            self._handlers[type(message)](message)

    def _await_command[W](self, *kinds: type[W], timeout: float | None = None) -> W:
        """Return the next command. Exit if it is not one of `kinds`: the run has ended.

        Raises:
            queue.Empty: If no command arrives in `timeout` seconds.
        """
        message = self._commands.get(timeout=timeout)
        if not isinstance(message, kinds):
            raise SystemExit(0)
        return message

    def _take_snapshots(self, message: control.TakeSnapshots) -> None:
        self.host.when_consistent(partial(self._send_snapshots, message.request_id))

    def _send_snapshots(self, request_id: int) -> None:
        # The lock is held until the answer is encoded, so the nodes need no other copy.
        nodes = tuple(map(self._serialized, self.host.snapshots(clone=False)))
        answer = control.Snapshots(
            request_id=request_id,
            nodes=nodes,
            status=self.host.status(),
            taken_ns=self.host.elapsed,
            journal_lengths=self.host.records.journal_lengths({node.rank for node in nodes}),
        )
        self.send(answer)

    def _capture(self, message: control.Capture) -> None:
        if message.abandon:
            with self.host.lock:
                for node in self.host.training_nodes():
                    abandon_round(self.host.scheduler, node)
        try:
            for node in self.host.training_nodes():
                if PythonState in node.states:
                    node.states[PythonState].require_storable()
            nodes = control.as_tensors(self.host.capture())
            self.send(control.Captured(request_id=message.request_id, nodes=nodes))
        except (CaptureError, EncodingError) as error:
            self.send(control.Captured(request_id=message.request_id, nodes={}, refusal=str(error)))

    def _serialized(self, snapshot: Snapshot) -> control.SerializedSnapshot:
        """Return a snapshot to send. Only the first live worker sends shared parameters."""
        method, departed = self.experiment.method, self.host.router.departed
        is_first = departed.issuperset(range(snapshot.rank))
        if method.shares_parameters and not (is_first or method.absorbs):
            snapshot = replace(snapshot, parameters=torch.empty(0))
        return control.SerializedSnapshot.of(snapshot)

    def _restore(self, message: control.Restore) -> None:
        if isinstance(self.tokens, LeasedTokens):
            self.tokens.reset()
        self.delays.resume()
        self._create_nodes(message)
        self.send(control.SetupDone(sequence=message.sequence))

    def _begin(self, message: control.Start) -> None:
        if message.ending:
            self._stop()
        # Monotonic clocks differ between machines, so a remote process uses the arrival time.
        is_same_machine = message.boot_id == control.boot_id()
        self.host.begin(
            message.began if is_same_machine else time.perf_counter_ns() - message.elapsed
        )

    def _causes_restart(self, ranks: Sequence[int]) -> bool:
        """Return whether the loss of these nodes causes a restart from the last checkpoint."""
        needed = not self.experiment.method.survives_loss
        return self.assignment.replaces and (needed or bool(set(ranks) & set(self.setup.servers)))

    def _set_slowdown(self, message: control.Slow) -> None:
        self.delays.slowdown = message.factor

    def _receive_tokens(self, message: control.GrantTokens) -> None:
        assert isinstance(self.tokens, LeasedTokens)
        self.tokens.granted(message.numbers, last=message.last)

    def _stop(self) -> None:
        self.host.stop()
        self.delays.end()
        if isinstance(self.tokens, LeasedTokens):
            self.tokens.end()

    def _on_tick(self) -> None:
        """Send a status report if one is due or the host has become idle. Called every 20 ms."""
        if not self._started or self.host.host_lock.finished:
            return
        now = time.monotonic()
        due = now - self._reported_at > _REPORT_INTERVAL
        events = self.host.events
        no_new_events, self._events = events == self._events, events
        # Building a status is slow, so ignore the brief idle periods between messages.
        if not due and not (no_new_events and self.host.is_idle):
            return
        with self.host.lock:
            self.host.records.limit_trace()
        status = self.host.status()
        if due or (status.idle and status != self._last_status):
            self._reported_at = now
            self._last_status = status
            self.send(control.Report(status=status))


def is_closed(pipe: Any, seconds: float | None = 0.0) -> bool:
    """Return whether the other end of a pipe closes within `seconds`, without reading from it."""
    with contextlib.suppress(BrokenPipeError):  # How Windows reports a closed pipe.
        return pipe.poll(seconds)  # The parent never writes to it.
    return True


def _end_with_parent(assignment: Assignment, lifeline: Any) -> None:
    """Wait for the parent to exit, then clean up in its place and exit."""
    is_closed(lifeline, None)  # With no timeout, this blocks until the pipe closes.
    _clean_up(assignment)
    exit_immediately(1)


def _clean_up(assignment: Assignment) -> None:
    if assignment.scratch is not None:
        shutil.rmtree(assignment.scratch, ignore_errors=True)


def main(experiment: Experiment, assignment: Assignment, lifeline: Any) -> None:
    """Run a child process from startup to exit."""
    # Use a separate thread, because a blocked role may hold the host's lock.
    threading.Thread(target=_end_with_parent, args=(assignment, lifeline), daemon=True).start()
    try:
        _run_child(experiment, assignment, lifeline)
    finally:
        if is_closed(lifeline):
            _clean_up(assignment)
        for stream in (sys.stdout, sys.stderr):
            # A closed stream is None, and an open one may lead to a full disk or a broken pipe.
            with contextlib.suppress(AttributeError, OSError, ValueError):
                stream.flush()
        exit_immediately(0)


def _run_child(experiment: Experiment, assignment: Assignment, lifeline: Any) -> None:
    leave_signals_to_parent()
    preload(experiment.problem.imports)
    torch.set_num_threads(experiment.threads)
    try:
        child = Child(experiment, assignment)
    except Exception as error:
        # There is no connection to the coordinator yet, so report through the parent's pipe.
        lifeline.send_bytes(f"{type(error).__name__}: {error}".encode())
        return
    try:
        with deterministic_kernels(child.experiment.device):
            use_math_attention(torch.device(child.experiment.device))  # Replay relies on it.
            child.run()
    except (SystemExit, ConnectionError) as error:
        if isinstance(error, ConnectionError):
            lifeline.send_bytes(str(error).encode())
            child.send(control.Failed(text=str(error)))
    except Exception as error:
        child.send(
            control.Failed(text=f"process {assignment.host}: {type(error).__name__}: {error}")
        )
    finally:
        child.host.abort()
