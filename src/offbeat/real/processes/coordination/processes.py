"""The entry point of real runs, on one machine or several."""

from __future__ import annotations

from pathlib import Path

from ....collectives import BACKENDS, require_backend_supports_device
from ....experiments.experiment import Experiment
from ....runs.run import Run
from ....system.forks import exit_if_importing_main
from ....system.main_script import importing_main
from ....system.open_files import max_processes
from ....system.pickling import needs_script
from ....system.platforms import require_linux
from ....training.checkpoint import Checkpoint
from ....training.experiment_setup import Progress
from ....training.worker_check import WorkerCode
from ...host.elastic import require_cancellable
from ..spawning.pickling import require_sendable
from .coordinator import Coordinator
from .remote_machines import RendezvousSettings

MAX_LOCAL_WORKERS = 1024


def run_processes(
    experiment: Experiment,
    directory: Path | None = None,
    progress: Progress | None = None,
    rendezvous: RendezvousSettings | None = None,
    *,
    checkpoint_every: float | None = None,
    resume: Checkpoint | None = None,
    timeout: float = 120.0,
    code: WorkerCode | None = None,
) -> Run:
    """Run an experiment as processes and wait for it to finish.

    Links are the real network. Workers run at their real speed unless the experiment sets `inject`.
    Scheduled faults are injected; a crash is a SIGKILL.

    Args:
        directory: Where journals (for `replay`) and checkpoints are saved, or None to save none.
        rendezvous: How other machines join the run, or None for a single machine.
        checkpoint_every: Seconds between checkpoints. One is also saved at the end.
        resume: The checkpoint to resume from.
        timeout: Seconds to wait with fewer workers than the method's `min_workers`.
        code: Checks the workers' code. The runs of a sweep share one.

    Raises:
        ValueError: If the configuration is not supported, or the directory cannot be written.
        OSError: If the listening address is not local, or is in use.
        NotResumed, KeyboardInterrupt: If a resumed run fails or is interrupted during startup.
    """
    exit_if_importing_main()
    require_supported(experiment, rendezvous)
    if checkpoint_every is not None and directory is None:
        raise ValueError("checkpointing requires a run directory")
    if resume is not None:
        resume.require_same(experiment)
    with importing_main(needs_script(experiment)):
        return Coordinator(
            experiment, directory, progress, rendezvous, checkpoint_every, resume, timeout, code
        ).run()


def require_supported(experiment: Experiment, rendezvous: RendezvousSettings | None) -> None:
    """Raise ValueError if a real run does not support this configuration."""
    if rendezvous is None:
        require_fits_one_machine(experiment)
    elif experiment.method.shares_parameters:
        raise ValueError(
            f"the workers of {type(experiment.method).__name__} share memory and must run on one "
            "machine: run without --join, --nodes or torchrun"
        )
    if experiment.cluster.all_reduce in BACKENDS:
        require_linux(f"cluster.all_reduce {experiment.cluster.all_reduce}", ValueError)
    if experiment.cluster.outages:
        raise ValueError(
            "cluster.outages is only supported in the simulator: remove it, or use `simulate`"
        )
    if experiment.cluster.all_reduce in BACKENDS and rendezvous and rendezvous.tls is not None:
        raise ValueError(
            f"{experiment.cluster.all_reduce} does not encrypt its traffic: remove --tls, or "
            "choose another cluster.all_reduce"
        )
    for rank in range(experiment.cluster.workers if experiment.inject else 0):
        experiment.compute_times(rank)  # Raises here instead of in the worker.
    require_backend_supports_device(experiment.cluster.all_reduce, experiment.device)
    require_cancellable(experiment.method, experiment.cluster.all_reduce)
    require_sendable(experiment)


def require_fits_one_machine(experiment: Experiment) -> None:
    """Raise ValueError if there are too many workers to start a local process for each."""
    if (workers := experiment.cluster.workers) > MAX_LOCAL_WORKERS:
        raise ValueError(
            f"cluster.workers is {workers}; a real run on one machine supports at most "
            f"{MAX_LOCAL_WORKERS:,}, so simulate it or use several machines"
        )
    servers = 0 if experiment.method.colocate else experiment.method.server_count
    if workers + servers > (limit := max_processes()):
        raise ValueError(
            f"cluster.workers is {workers}, but this system's limit on open files and sockets "
            f"allows {limit:.0f} processes, including servers; use fewer workers, or simulate them"
        )
