"""Simulate checkpoint-and-restart training on a cluster whose workers leave and join.

This study runner is a baseline for elastic methods: every change of workers restarts the job.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor

from ...core.node import Node
from ...engine.node_state import capture_for_peer, read_state, restore_training
from ...engine.tasks import Task
from ...experiments.experiment import Budget, Experiment
from ...experiments.metrics import Metrics
from ...methods import AllReduceSGD
from ...simulator.simulation import Simulation
from ..schema import Settings, StudyError
from .base import Record
from .training import SimulationRunner

RESTART_SETTINGS = ("restart.seconds", "restart.checkpoint_steps")


class _Job(Simulation):
    """Trains with fixed workers from `checkpoint`, and replaces it every `interval` steps."""

    def __init__(self, experiment: Experiment, checkpoint: bytes | None, interval: int) -> None:
        super().__init__(experiment)
        self.checkpoint, self._checkpoint_steps = checkpoint, interval

    def _place(self, rank: int, start: Tensor) -> Node:
        """Create a node when the simulation starts, and load the checkpoint into it."""
        node = super()._place(rank, start)
        if self.checkpoint is not None:
            restore_training(node, read_state(self.checkpoint, device=node.parameters.device))
        return node

    def next_round(self, task: Task) -> bool:
        """Save a checkpoint if one is due. The scheduler calls this before each round of a node."""
        node = task.node
        if node.rank == 0 and node.round % self._checkpoint_steps == 0 and self.stop is None:
            self.checkpoint = capture_for_peer(node)
        return super().next_round(task)


def train_with_restarts(experiment: Experiment, downtime: float, interval: int) -> Record:
    """Run all-reduce SGD as a series of jobs, one for each set of available workers.

    A checkpoint is saved at no cost every `interval` steps and before each leave or join. A crash
    rolls back to the latest one. Each restart takes `downtime` seconds and repartitions the data.
    `samples` in the history excludes work that was rolled back.
    """
    cluster, limit = experiment.cluster, experiment.budget.seconds
    assert limit is not None
    workers = sum(not cluster.begins_absent(rank) for rank in range(cluster.workers))
    events = sorted((fault.at, fault.kind) for fault in cluster.faults if fault.at < limit)
    record = Record(summary={"seconds": limit})
    checkpoint, start, bytes_sent = None, 0.0, 0
    # Each job runs from `start` until the next event, unless that comes during the downtime.
    for end, kind in [*events, (limit, "end")]:
        if workers and start < end:
            segment = replace(
                experiment,
                method=AllReduceSGD(),
                cluster=replace(cluster, workers=workers, faults=()),
                budget=Budget(seconds=end - start),
                # Change the seed, so that each job draws different compute times.
                seed=experiment.seed + 1000 * len(record.history),
            )
            saved_samples = 0 if checkpoint is None else read_state(checkpoint).samples
            job = _Job(segment, checkpoint, interval)
            run = job.run()
            if run.stop == "interrupted":
                raise KeyboardInterrupt
            record.history += _history(experiment, run.metrics, start, saved_samples, bytes_sent)
            if run.error is not None:
                return Record(history=record.history, error=run.error)
            bytes_sent += job.bytes_sent
            checkpoint = job.checkpoint if kind == "crash" else capture_for_peer(job.nodes[0])
        workers += 1 if kind == "join" else -1
        start = end + downtime
    return record


def _history(
    experiment: Experiment,
    rows: Sequence[Metrics],
    start: float,
    saved_samples: int,
    bytes_sent: int,
) -> list[dict[str, float]]:
    """Return one job's evaluations, with the totals of the earlier jobs added to its counters."""
    history: list[dict[str, float]] = []
    for row in rows:
        samples = saved_samples + row.samples
        totals = {
            "seconds": start + row.seconds,
            "samples": samples,
            "steps": saved_samples // experiment.batch_size + row.steps,
            "epoch": samples / experiment.epoch_size,
            "bytes": bytes_sent + row.bytes,
        }
        history.append(row.as_dict() | totals)
    return history


class RestartRunner(SimulationRunner):
    """Uses `train_with_restarts` for cells with `restart` settings, and simulates the others."""

    def accepts(self, name: str) -> bool:
        return name in RESTART_SETTINGS or super().accepts(name)

    def build(self, settings: Settings) -> Experiment:
        """Build the experiment without the restart settings, and check that it suits them."""
        rest = {name: value for name, value in settings.items() if name not in RESTART_SETTINGS}
        if len(rest) == len(settings):  # There are no restart settings.
            return super().build(settings)
        for name, minimum in zip(RESTART_SETTINGS, (0, 1), strict=True):
            value = settings.get(name)
            if not isinstance(value, int | float) or not value >= minimum:
                raise StudyError(f"{name} is {value}; it must be a number of at least {minimum}")
        # Parse with min_workers, without which the experiment would reject the cluster's joins.
        experiment: Experiment = super().build(rest | {"method": "AllReduceSGD(min_workers=1)"})
        cluster = experiment.cluster
        slowed = cluster.slow or cluster.computes or any(f.kind == "slow" for f in cluster.faults)
        if rest.get("method") != "AllReduceSGD" or experiment.budget.seconds is None:
            raise StudyError("restart settings require method: AllReduceSGD and budget.seconds")
        if slowed or not cluster.uniform:
            raise StudyError("restart settings require a cluster with identical workers and links")
        return experiment

    def prepare(self, settings: Settings) -> Any:
        """Return the experiment, and `[downtime, interval]` or else [] if it has no restarts."""
        return self.build(settings), [
            settings[name] for name in RESTART_SETTINGS if name in settings
        ]

    def run(self, config: Any, seed: int, folder: Path) -> Record:
        experiment, options = config
        if not options:
            return super().run(experiment, seed, folder)
        return train_with_restarts(replace(experiment, seed=seed), *options)
