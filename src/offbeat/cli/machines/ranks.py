"""`offbeat run` under torchrun or a cluster's launcher, which starts it once per rank.

Rank 0 coordinates the run, and shares a nonce and its address through the job's store. Every
other rank becomes an agent, which runs one worker or server for that coordinator.
"""

from __future__ import annotations

import secrets

from ...experiments.experiment import Experiment
from ...real.processes.coordination.remote_machines import RendezvousSettings
from ...real.processes.spawning.agent import AgentSettings
from ...real.rendezvous.rendezvous import join_job
from ...training.experiment_setup import process_count
from ...util.errors import RunError
from ...util.notices import say
from ..errors import UsageError, one_line
from ..training import Execute
from .credentials import read_access_options
from .joining import NotCoordinator, notify_ended, run_agent
from .resuming import CheckpointSettings


def launch_rank(
    timeout: float, experiment: Experiment, checkpointing: CheckpointSettings
) -> Execute:
    """Return the function that coordinates the run on rank 0.

    On other ranks, take part until the run ends and then raise NotCoordinator.
    """
    late = [r for r in range(experiment.cluster.workers) if experiment.cluster.begins_absent(r)]
    if late:
        raise UsageError(
            f"cluster.faults makes worker {late[0]} join late, but the launcher starts all ranks "
            "together: remove its first join, or run without the launcher"
        )
    needed = process_count(experiment)
    access = read_access_options()
    try:
        job = join_job(timeout, access)
        if job.size != needed:
            workers, servers = experiment.cluster.workers, experiment.method.server_count
            raise UsageError(
                f"{workers} workers and {servers} servers of {type(experiment.method).__name__} "
                f"need {needed} processes, but there are {job.size} ranks: start {needed} ranks, "
                f"or change --workers"
            )
        nonce = job.share("secret", secrets.token_bytes(32))  # All ranks get rank 0's bytes.
        secret = access.job_secret(nonce, job.store)
        interface = job.interface()
        if job.rank > 0:
            settings = AgentSettings(
                coordinator=job.coordinator(),
                slots=1,
                secret=secret,
                hosts=(job.rank,),
                timeout=timeout,
                tls=access.tls,
            )
            run_agent(experiment, settings)  # This never returns.
        rendezvous = RendezvousSettings(
            listen=f"tcp:{interface}:0",
            slots=1,
            secret=secret,
            timeout=timeout,
            tls=access.tls,
            on_listening=job.publish,
            # Admit ranks that had departed before the checkpoint too, because the launcher starts
            # all ranks and treats a rejected one as a failure.
            complete=True,
        )
        if checkpointing.over is not None:  # The run to resume has already ended.
            notify_ended(checkpointing.over, rendezvous, needed)
        return checkpointing.executor(rendezvous)
    except RunError as error:
        say(one_line(error))
        raise NotCoordinator(1) from None
