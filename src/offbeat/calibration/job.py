"""Run `offbeat calibrate` on the ranks of a launcher or in local processes.

In both cases, every rank runs `_measure`, which times the links and then the training steps. The
ranks exchange their measurements, so each of them fits the same `Calibration`.
"""

from __future__ import annotations

import hashlib
import math
import multiprocessing
import signal
import socket
import tempfile
import threading
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection, wait
from statistics import fmean
from typing import Any

import torch
from torch.distributed import FileStore

from ..cluster import Cluster
from ..compression import Compressor
from ..experiments.experiment import Experiment
from ..real.host.devices import own_device, set_current_device
from ..real.processes.spawning.pickling import SharedExperiment
from ..real.rendezvous import torchrun
from ..real.rendezvous.launchers import local_rank
from ..system.allocator import keep_freed_memory
from ..system.forks import exit_immediately, remove_process_files, start_fork_server
from ..training.experiment_setup import ExperimentSetup
from ..util.errors import RunError, user_code_location
from ..util.labels import label
from .fitting import fit_compute, fit_network, model_settings
from .group import Group
from .links import measure_links
from .result import Calibration
from .steps import measure_compression, measure_steps

LINK_SHARE = 0.25
"""The fraction of `Options.seconds` that is spent measuring links."""
MIN_PRECISE_STEPS = 10
MAX_SECONDS = 86_400
LOOPBACK = "127.0.0.1"


@dataclass(frozen=True, kw_only=True)
class Options:
    """How to calibrate.

    Args:
        seconds: the approximate duration of the measurements.
        timeout: seconds to wait for another rank.
        compressor: a compressor to time as well.
    """

    seconds: float = 50.0
    timeout: float = 600.0
    compressor: Compressor | None = None

    def __post_init__(self) -> None:
        for name in ("seconds", "timeout"):
            if not 0 < (value := getattr(self, name)) <= MAX_SECONDS:
                raise ValueError(
                    f"{name} is {value:g}; it must be positive and at most {MAX_SECONDS:,}"
                )


def calibrate_launched(
    experiment: Experiment, options: Options, rank: torchrun.Rank
) -> Calibration:
    """Calibrate with one worker per rank of torchrun, srun or mpirun. All ranks must call this.

    Raises:
        RunError: if a rank fails or does not join.
    """
    address = rank.interface().strip("[]") if rank.size > 1 else LOOPBACK
    experiment = replace(experiment, cluster=Cluster(workers=rank.size))
    try:
        return _measure(experiment, options, rank, local_rank(), address)
    except Exception as error:
        raise _as_run_error(rank.rank, error) from error


def calibrate_locally(experiment: Experiment, options: Options) -> Calibration:
    """Calibrate with one new process per worker on this machine.

    Raises:
        RunError: if a process fails.
    """
    context = start_fork_server(experiment.problem.imports)
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="offbeat-"))
        shared_experiment = stack.enter_context(closing(SharedExperiment(experiment)))
        readers: list[Any] = []
        for rank in range(experiment.cluster.workers):
            reader, writer = context.Pipe(duplex=False)
            readers.append(stack.enter_context(reader))
            arguments = (shared_experiment, options, rank, f"{folder}/store", writer)
            with writer:
                process = context.Process(target=_run_local_rank, args=arguments, daemon=True)
                process.start()
            stack.callback(remove_process_files, process.pid or 0)
            stack.callback(process.join)
            stack.callback(process.kill)
        # Take the first reply. All ranks have the same result, and later errors follow from the
        # first. Leaving the `with` block kills the processes.
        ready = wait(readers)
        outcomes = [_receive(k, reader) for k, reader in enumerate(readers) if reader in ready]
    if isinstance(outcomes[0], RunError):
        raise outcomes[0]
    return outcomes[0]


def _receive(rank: int, reader: Connection) -> Calibration | RunError:
    try:
        return reader.recv()
    except EOFError:
        raise RunError(
            f"rank {rank} exited unexpectedly; if it ran out of memory, use fewer workers"
        ) from None


def _run_local_rank(
    experiment: Experiment, options: Options, rank: int, store: str, writer: Connection
) -> None:
    """Calibrate in a child process, and send the result or the error to the parent."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    this_rank = torchrun.Rank(rank=rank, size=experiment.cluster.workers, store=FileStore(store))
    try:
        writer.send(_measure(experiment, options, this_rank, rank, LOOPBACK))
    except Exception as error:
        writer.send(_as_run_error(rank, error))
        _exit_with_parent()  # Stay alive, or closed connections would fail the other ranks too.


def _exit_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    exit_immediately(1)


def _as_run_error(rank: int, error: Exception) -> RunError:
    if isinstance(error, RunError):
        return RunError(str(error))
    return RunError(
        f"rank {rank} failed: {type(error).__name__}: {error}{user_code_location(error)}"
    )


def _measure(
    experiment: Experiment, options: Options, rank: torchrun.Rank, local_index: int, address: str
) -> Calibration:
    """Calibrate with the other ranks. `local_index` is this rank's index on its machine."""
    device = own_device(experiment.device, local_index)
    set_current_device(device)
    torch.set_num_threads(experiment.threads)
    keep_freed_memory()  # Use the allocator settings of real runs, which affect the step time.
    group = Group(rank, address, torch.device(device), options.timeout)
    with closing(ExperimentSetup(replace(experiment, device=device))) as setup:
        _require_same_job(group, setup, options)
        machines = _ranks_by_machine(group, address)
        latencies, bandwidths = measure_links(group, machines, LINK_SHARE * options.seconds)
        slowest = min(bandwidths.values(), default=0.0)
        times, costs = measure_steps(group, setup, slowest, (1 - LINK_SHARE) * options.seconds)
        if options.compressor is not None:
            costs |= measure_compression(setup, options.compressor)
    all_costs = group.all_gather("costs", costs)
    network, notes = fit_network(machines, latencies, bandwidths)
    if len(machines) < group.size and not group.uses_nccl:
        notes.append(
            "Links within a machine were measured over TCP, as Gloo uses them. offbeat's own "
            "transport uses shared memory there, which is faster."
        )
    if len(times) < MIN_PRECISE_STEPS:
        notes.append(f"Only {len(times)} steps were timed; increase --seconds for more precision.")
    if options.compressor is not None:
        notes.append(f"Compression times are those of {label(options.compressor)}.")
    settings = {
        "workers": group.size,
        **fit_compute(dict(enumerate(group.all_gather("times", times)))),
        **{name: max(0.0, fmean(rank_costs[name] for rank_costs in all_costs)) for name in costs},
        **network,
        "network": "measured",
        **model_settings(setup.layout, setup.initial.dtype),
    }
    plural = "s" if len(machines) > 1 else ""
    source = (
        f"Measured {len(times):,} steps per worker of {type(experiment.problem).__name__} with "
        f"batch size {experiment.batch_size} on {len(machines)} machine{plural} "
        f"({experiment.device}, {'NCCL' if group.uses_nccl else 'Gloo'})."
    )
    return Calibration(settings=settings, source=source, notes=notes)


def _require_same_job(group: Group, setup: ExperimentSetup, options: Options) -> None:
    """Raise RunError on all ranks if their models or options differ."""
    shapes = setup.layout.shapes
    digest = hashlib.sha256(repr((shapes, setup.initial.dtype)).encode()).hexdigest()[:8]
    settings = {
        "the model": f"{sum(map(math.prod, shapes)):,} parameters (layout {digest})",
        "--seconds": options.seconds,
        "--compressor": label(options.compressor),
        "--device": setup.initial.device.type,
    }
    jobs = group.all_gather("job", settings)
    for rank, job in enumerate(jobs):
        for name, value in job.items():
            if value != jobs[0][name]:
                raise RunError(
                    f"{name} differs between ranks: {jobs[0][name]} on rank 0 and {value} on "
                    f"rank {rank}; run the same command on all ranks"
                )


def _ranks_by_machine(group: Group, address: str) -> list[list[int]]:
    """Return the ranks on each machine. Containers may share a hostname but not an address."""
    ranks: dict[str, list[int]] = {}
    for rank, name in enumerate(group.all_gather("host", f"{socket.gethostname()} {address}")):
        ranks.setdefault(name, []).append(rank)
    return list(ranks.values())
