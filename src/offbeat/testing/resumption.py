"""The conformance check for checkpoints of simulations."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..cluster import Cluster, Exponential, Fault
from ..core.method import Method
from ..engine.clock import SECOND
from ..engine.node_state import read_state
from ..runs.run import Run
from ..simulator.checkpoints import Checkpointing
from ..simulator.checkpoints.history import History
from ..simulator.simulation import Simulation
from ..training.checkpoint import Checkpoint
from .experiments import fingerprint, small_experiment


def check_resume(method: Method, *, workers: int = 4) -> None:
    """Check that a run that is repeatedly stopped and resumed equals one without checkpoints.

    The cluster has a straggler, and also faults if the method tolerates them. Each resumption may
    repeat one round per worker, plus the rounds that a background task spans.
    """
    faults: tuple[Fault, ...] = ()
    if method.survives_loss and workers >= 4:
        faults = (Fault(kind="crash", rank=1, at=0.04), Fault(kind="join", rank=1, at=0.1))
    cluster = Cluster(workers=workers, compute=Exponential(), slow={0: 2.0}, faults=faults)
    experiment = small_experiment(
        method, workers=workers, steps=16, momentum=0.5, cluster=cluster, evaluate_every=10**6
    )
    expected, name = Simulation(experiment).run(), type(method).__name__
    run, resumptions = run_with_resumptions(
        lambda: Simulation(experiment), Simulation.run, expected.seconds / 4
    )
    assert resumptions, f"{name} cannot be saved: some node is never between two rounds"
    assert is_same_run(run, expected), (
        f"a resumed run of {name} differs from one without checkpoints; keep all state in "
        "node.state(...), and change nothing in `serve` or a background role before its first await"
    )
    max_rounds = 1 + getattr(method, "overlap", 0)
    for rounds, gradients in resumptions:
        assert gradients <= 1, f"a worker of {name} recomputed {gradients} gradients on resuming"
        assert rounds <= max_rounds, f"a worker of {name} repeated {rounds} rounds on resuming"


def is_same_run(run: Run, other: Run) -> bool:
    """Return whether two runs have bitwise identical weights, metrics and traces."""
    return (
        fingerprint(run) == fingerprint(other)
        and (run.metrics, run.seconds, run.stop) == (other.metrics, other.seconds, other.stop)
        and run.error == other.error
        and all(buffer.equal(other.buffers[name]) for name, buffer in run.buffers.items())
    )


def run_with_resumptions[S: Simulation, R](
    make: Callable[[], S], run: Callable[[S, Callable[[Simulation], None]], R], every: float
) -> tuple[R, list[tuple[int, int]]]:
    """Run a simulation, and replace it with a new one from disk after each checkpoint.

    Args:
        make: Creates a new simulation.
        run: Runs a simulation with the given main loop, as `Simulation.run` does.
        every: Virtual seconds between checkpoints.

    Returns:
        The result, and for each resumption the most rounds and gradients that a worker repeated.
    """
    repeated: list[tuple[int, int]] = []
    with tempfile.TemporaryDirectory() as folder:
        checkpointing = _Stopping(Path(folder), every)
        while True:
            checkpointing.repeated = repeated
            checkpointing._say_once = _fail  # Turn warnings into failures.
            try:
                return run(make(), checkpointing.drive), repeated
            except _Stopped:
                checkpointing = _Stopping.resuming(Path(folder))


def _fail(problem: str) -> None:
    raise AssertionError(problem)


class _Stopped(BaseException):
    """Abandons a simulation, as a kill would."""


class _Stopping(Checkpointing):
    """Checkpointing that runs on virtual time and abandons the simulation after each save.

    It overrides the methods with which `drive` reads the time, saves and restores.
    """

    repeated: list[tuple[int, int]]

    def _now(self, simulation: Simulation) -> float:
        return simulation.clock.now / SECOND

    def _write(self, *arguments: Any, **keywords: Any) -> None:
        super()._write(*arguments, **keywords)
        raise _Stopped

    def _restore(self, simulation: Simulation, history: History, saved: Checkpoint) -> bool:
        """Restore a checkpoint, and record the most rounds and gradients that a worker repeats."""
        is_longer = super()._restore(simulation, history, saved)
        assert not self.notes, self.notes[0]
        types, workers = simulation.method.messages, simulation.setup.workers
        rounds = [
            node.round + 1 - read_state(saved.node(rank), types).round
            for rank, node in simulation.scheduler.nodes.items()
            if rank in workers
        ]
        gradients = Counter(request.node.rank for request in simulation.gradients._jobs)
        self.repeated.append((max(rounds, default=0), max(gradients.values(), default=0)))
        return is_longer
