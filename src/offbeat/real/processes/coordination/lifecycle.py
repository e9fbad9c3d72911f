"""Startup and shutdown of the processes of a real run.

`Coordinator` calls the public functions in the order in which they appear. A *member* is a child
process, and an *agent* starts members on another machine. Each member records a *journal* for
`replay`, which its agent sends to the coordinator at the end.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from ....engine.recording.journal import journal_name
from ....methods.elastic import min_workers_of
from ....tensors.checks import require_same_layout
from ....util.errors import RunError
from ....util.notices import Printed, remind_while_waiting, say
from ..worker import control
from .member import DEPARTED, NOT_JOINED, Member
from .membership import Members
from .run_state import RunState

EXIT_TIMEOUT = 8.0
"""Seconds that processes have to exit before they are killed."""


def start_processes(state: RunState, members: Members) -> None:
    """Start all local and remote processes, and connect them to each other.

    Raises:
        RunError: If a process times out, fails or has a different model.
    """
    began, rendezvous, resume = time.monotonic(), members.rendezvous, state.resume
    if rendezvous is not None:
        rendezvous.on_listening(members.channel.addresses[-1])
    if warning := members.spawner.memory_warning(len(members.all)):
        say(f"warning: {warning}")
        state.setup.notes.append(Printed(warning))
    members.start_local(m for m in members.live() if m not in members.remote.unassigned)
    with remind_while_waiting("waiting for other machines to join"):
        while rendezvous is not None and members.remote.is_waiting(rendezvous, began):
            _poll_startup(members)
    timeout = state.startup_timeout()
    _wait_for(members, lambda member: bool(member.addresses), timeout, "start")
    live = members.live()
    for member in live:
        assert member.layout is not None
        require_same_layout(state.setup.layout, member.layout, live[0].name, member.name)
    if resume is not None:
        timeout += state.transfer_timeout(len(resume.nodes))
    for member in live:
        members.connect(member, {} if resume is None else {r: resume.node(r) for r in member.ranks})
    _wait_for(members, lambda member: member.is_set_up, timeout, "connect")


def _wait_for(members: Members, done: Callable[[Member], bool], timeout: float, verb: str) -> None:
    deadline = time.monotonic() + timeout
    with remind_while_waiting(f"waiting for processes to {verb}"):
        while not all(map(done, members.live())):
            _poll_startup(members)
            if time.monotonic() > deadline:
                late = ", ".join(member.name for member in members.live() if not done(member))
                raise RunError(f"{late} did not {verb} within {timeout:.0f} s")


def _poll_startup(members: Members) -> None:
    """Poll once. Raise RunError if a process has failed, rather than being absent as planned."""
    members.poll(0.1)
    for member in members.all:
        if member.absence not in (None, DEPARTED, NOT_JOINED) or member.error is not None:
            raise RunError(f"{member.name} did not start: {member.error or member.absence}")


def collect_results(members: Members, timeout: float) -> None:
    """Collect results from all processes, except those that stay silent for `timeout` seconds.

    Results can be large and links slow, so a transfer in progress does not count as silence.
    """
    members.broadcast(control.Finish())
    for member in members.live():
        member.last_heartbeat = time.monotonic()
    silent: list[Member] = []
    while any(not m.has_results and m.error is None and m not in silent for m in members.live()):
        members.poll(0.05)
        silent = members.silent(timeout)
    members.broadcast(control.Close())


def stop_processes(state: RunState, members: Members, *, failed: bool) -> None:
    """Stop the local processes, and kill any that do not exit in time."""
    if failed:
        # Try to collect the traces.
        members.broadcast(control.Finish())
        deadline = time.monotonic() + 1.0
        while any(m.trace is None for m in members.live()) and time.monotonic() < deadline:
            members.poll(0.02)
    for member in members.all:
        if member.is_starting:
            members.kill(member)  # It may not be connected yet.
        elif not member.has_results and member.trace is None:
            members.send(member, control.Abort())
    members.broadcast(control.Close())
    timeout = EXIT_TIMEOUT if state.began and not failed else 1.0
    members.spawner.end(timeout, lambda: members.poll(0.02))


def release_agents(state: RunState, members: Members, error: str | None, timeout: float) -> None:
    """Tell the agents how the run ended, and wait for their journals.

    The wait ends at an interrupt, or after `timeout` seconds without a message from any agent.
    """
    remote = members.remote
    ended = control.RunEnded(stop=state.stop or "finished", error=error, notes=state.notes)
    for agent in remote.agents:
        members.channel.send(agent, ended)
    remote.last_message = time.monotonic()
    if remote.agents:
        with remind_while_waiting("waiting for other machines to finish"):
            while remote.agents and time.monotonic() < remote.last_message + timeout:
                members.poll(0.02)
                if state.interrupted:
                    break
    if state.journals is None:
        return
    state.journals.delete_nodes(rank for m in members.all if m.is_outdated for rank in m.ranks)
    _note_missing_journals(state, members)


def _note_missing_journals(state: RunState, members: Members) -> None:
    """Add a note if the agents have not sent every journal that `replay` needs."""
    remote_members = [
        m for m in [*members.replaced, *members.all] if m.agent is not None and not m.is_outdated
    ]
    if min_workers_of(state.experiment.method) is None:
        expected = {journal_name(rank): rank for member in remote_members for rank in member.ranks}
    else:  # Each replacement of a worker has its own journal.
        expected = {
            journal_name(m.host, m.incarnation): m.host for m in remote_members if m.is_set_up
        }
    received = members.remote.received
    missing = sorted({rank for name, rank in expected.items() if name not in received})
    if missing and state.began:
        nodes = ", ".join(f"node {rank}" for rank in missing)
        state.note(f"the journals of {nodes} were not received, so the run cannot be replayed")
