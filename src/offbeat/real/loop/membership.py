"""The membership of a job whose ranks all start together, and never join later.

`MethodTrainer` uses it unless the method has `min_workers`. It connects the ranks, gives them rank
0's model, and at the end leaves the consensus model and the trained state in the user's objects.
"""

from __future__ import annotations

import math

from ...collectives import BACKENDS
from ...methods.capabilities import is_built_in
from ..rendezvous.rendezvous import Rendezvous
from .checkpointing.continuation import Continuation, agree_on_continuation, checksum, final_states
from .checkpointing.optimizer_state import broadcast_states, gather_states
from .method_trainer import Membership
from .protocol.absences import STEPS_LOST
from .protocol.rank_host import RankHost
from .protocol.torch_collectives import TorchCollectives, default_backend
from .rank_trainer import Phase
from .startup import broadcast_model, connect_ranks
from .step.nodes import applies_mean_gradient
from .worker.layout import shard_group


class FixedMembership(Membership):
    """Starts and finishes a block with collectives of all ranks.

    Args:
        leaders: The rendezvous of the workers' first ranks, if each worker is a DDP group.
    """

    def __init__(self, leaders: Rendezvous | None = None) -> None:
        self._leaders = leaders

    def rendezvous(self) -> Rendezvous:
        if self._leaders is not None:
            return self._leaders
        options, trained = self.trainer.options, self.trainer.trained
        self.all_ranks = job = Rendezvous.of_job(options.timeout, options.access)
        if options.mesh is not None or trained.mesh is not None:
            job, trained.shard = shard_group(job, options.mesh, trained.mesh)
        return job

    def connect(self) -> RankHost:
        trainer, options = self.trainer, self.trainer.options
        algorithm = trainer.job_settings.all_reduce
        if algorithm in BACKENDS and options.allows_backend:
            algorithm = "ring"  # A placeholder, since the backend will compute all means.
        settings, device = trainer.job_settings, trainer.trained.device
        if trainer.record is not None:
            from .step.gradient_log import keep_earlier_records  # It imports the code for replay.

            # No rank writes before all are connected.
            keep_earlier_records(trainer.job, trainer.record)
        rank_host = connect_ranks(trainer.job, options, settings, trainer.record, algorithm, device)
        try:
            if trainer.size > 1 and options.allows_backend:
                self._connect_backend(rank_host)
        except BaseException:
            rank_host.host.finish()
            rank_host.host.abort()
            raise
        return rank_host

    def _connect_backend(self, rank_host: RankHost) -> None:
        """Use torch.distributed if the user asks for it or every rank has an accelerator."""
        job, options, trained = self.trainer.job, self.trainer.options, self.trainer.trained
        name = default_backend(job, trained.device, allowed=not options.access.needs_transport)
        if options.all_reduce is not None:  # The user's choice overrides the default.
            name = options.all_reduce if options.all_reduce in BACKENDS else None
        if name is not None:
            rank_host.use(TorchCollectives(rank_host.channel, job, name, trained.device))
            trained.marks_missing = not applies_mean_gradient(options.method)

    def start(self) -> None:
        """Broadcast rank 0's model and start the nodes, continuing an earlier block if possible."""
        trainer, trained, method = self.trainer, self.trainer.trained, self.trainer.options.method
        trainer.uneven.open()
        broadcast_model(trainer.channel, trained)
        if method.replicated:
            broadcast_states(trainer.channel, trainer.optimizer, trained.named)
        previous, is_exact = agree_on_continuation(
            trainer.job,
            Continuation.take(trainer.optimizer, trainer.job_settings),
            trainer.job_settings,
            trained,
            synchronous=method.synchronous,
            is_recorded=trainer.log is not None,
        )
        if trainer.options.copy_reason is None:
            trainer.stepper.use_this_thread()
        # Compute gradients at a copy of the parameters if a background task may change them
        # meanwhile. The tasks of built-in synchronous methods never do.
        trainer.host.executor.copies_snapshots = not (method.synchronous and is_built_in(method))
        for node in trainer.new_nodes():
            trainer.host.add(node)
        if trainer.log is not None:
            trainer.log.begin(trainer.node.parameters)
        if previous is not None and is_exact:
            previous.resume(trainer.rank_host)
            trainer.stepper.start(previous.elapsed)
        else:
            trainer.stepper.start()
            if previous is not None:
                previous.transfer_momentum(trainer.node)

    def enter_consensus(self) -> None:
        quiescence = self.trainer.rank_host.quiescence
        quiescence.drain("consensus()")
        self.trainer.load_consensus("consensus()", quiescence.pause_number())

    def finish(self) -> None:
        """Serve the other ranks until all have finished, then load the consensus and disconnect."""
        trainer, rank_host = self.trainer, self.trainer.rank_host
        trainer.stepper.release_roles()
        trainer.channel.require_alive()
        if trainer.stepper.pending is not None and trainer.phase is Phase.TRAINING:
            if rank_host.backends is not None or not trainer.options.method.survives_loss:
                # The other ranks cannot step without this one, so step along without data.
                trainer.uneven.join(math.inf)
            if rank_host.backends is not None:
                # Finish all transfers first, so that peers get this rank's tensors before its exit.
                with trainer.collective():
                    rank_host.backends.advance()
                    rank_host.backends.total([0])  # This sum serves as a barrier.
            trainer.stepper.take_writes()
        trainer.phase = Phase.STOPPED
        with trainer.checkpoints.collective():
            rank_host.departures.leave_loop()
            if trainer.absences is not None:
                trainer.absences.report(STEPS_LOST)
            rank_host.quiescence.drain_last("the final synchronization")
            trainer.load_consensus("the final synchronization", rank_host.quiescence.pause_number())
            node_states = final_states(rank_host)
            optimizer_states = gather_states(trainer.channel)
            rank_host.departures.disconnect()
        trainer.restore_optimizer(optimizer_states)
        # Attach the method's state to the optimizer, for a later block to continue from.
        if node_states is not None:
            Continuation(
                settings=trainer.job_settings,
                block=str(rank_host.quiescence.pause_number()),
                states=node_states,
                checksum=checksum(trainer.trained),
                elapsed=trainer.host.elapsed,
            ).keep(trainer.optimizer)
        trainer.phase = Phase.FINISHED
