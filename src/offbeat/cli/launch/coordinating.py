"""Start a run on the coordinating machine."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ...experiments.experiment import Experiment
from ...experiments.runs import Run
from ...runtime.coordination.processes import run_processes
from ...runtime.members.placement import Gathering
from ...runtime.recording.checkpoint import Checkpoint
from ...runtime.training.world import Progress

Execute = Callable[[Experiment, Progress | None, Path | None], Run]


@dataclass(frozen=True, kw_only=True)
class Ended:
    """That a run is over already, and has its results: in one line, and an exit code."""

    line: str
    code: int = 0


@dataclass(frozen=True, kw_only=True)
class Keeping:
    """What the coordinator does about checkpoints: seconds between them, and where it goes on.

    Where the run is over already, `over` says so.
    """

    every: float | None
    resume: Checkpoint | None
    over: Ended | None = None

    def coordinating(self, gathering: Gathering | None) -> Execute:
        def execute(experiment: Experiment, progress: Progress | None, where: Path | None) -> Run:
            return run_processes(
                experiment,
                where,
                progress,
                gathering,
                checkpoint_every=self.every,
                resume=self.resume,
            )

        return execute
