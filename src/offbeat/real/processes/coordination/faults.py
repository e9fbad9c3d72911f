"""Injection of scheduled faults into a real run. A crash is a SIGKILL; a slow worker sleeps."""

from __future__ import annotations

from ....cluster import Cluster, Fault
from ....cluster.faults import membership_faults
from ....training.checkpoint import Checkpoint
from ..worker import control
from .membership import Members
from .recovery import Recovery
from .run_state import RunState


def remaining_faults(cluster: Cluster, resume: Checkpoint | None) -> list[Fault]:
    """Return the faults that remain at the start of a run or at a checkpoint, in order.

    This includes a join that was due before the checkpoint but had not completed.
    """
    faults = [fault for fault in cluster.faults if resume is None or fault.at > resume.seconds]
    if resume is not None:
        for rank in range(cluster.workers):
            past = [f for f in membership_faults(cluster.faults, rank) if f.at <= resume.seconds]
            if past and past[-1].kind == "join" and rank not in resume.nodes:
                faults.append(past[-1])
    return sorted(faults, key=lambda fault: fault.at)


def inject_due_faults(state: RunState, members: Members, recovery: Recovery) -> None:
    """Inject the faults that are due, and end the slowdowns that have expired."""
    now, postponed_ranks = state.seconds, set[int]()
    for fault in [fault for fault in state.faults if fault.at <= now]:
        member = members.of_rank(fault.rank)
        # Postpone a fault until the previous one of the same rank has taken effect. A join needs
        # the old process to be gone, and any other fault needs the new one to have started.
        must_wait = member.absence is None if fault.kind == "join" else member.is_starting
        if must_wait or fault.rank in postponed_ranks:
            postponed_ranks.add(fault.rank)
            continue
        state.faults.remove(fault)
        if fault.kind in ("crash", "leave"):
            member.awaits_join = True  # With `min_workers`, do not replace it automatically.
        if fault.kind == "join":
            recovery.join(member)
        elif member.absence is not None:
            continue  # The process is already gone.
        elif fault.kind == "crash":
            members.kill(member)
        elif fault.kind == "leave":
            members.send(member, control.Leave())
        else:
            members.send(member, control.Slow(factor=fault.factor))
            state.slowdowns.append(fault)
    for fault in [fault for fault in state.slowdowns if fault.until <= now]:
        state.slowdowns.remove(fault)
        members.send(members.of_rank(fault.rank), control.Slow(factor=1.0))
