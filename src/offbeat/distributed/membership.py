"""The membership of a job whose ranks all start together, and never join later."""

from __future__ import annotations

import math

from ..collectives import BACKENDS
from ..methods.capabilities import is_built_in
from ..runtime.rendezvous.rendezvous import Rendezvous
from .block import Phase
from .checkpointing.continuation import Continuation, agree, checksum, final_states
from .checkpointing.optimizer_state import broadcast_states, gather_states
from .method_block import Membership
from .protocol.absences import UNFINISHED
from .protocol.native import Native, default_backend
from .protocol.rank_host import RankHost
from .startup import broadcast_model, connected
from .step.nodes import applies_mean_gradient
from .worker.layout import shard_group


class FixedMembership(Membership):
    """Starts and finishes a block with collectives of all ranks.

    Args:
        leaders: The first rank of each worker, if workers have several replicas.
    """

    def __init__(self, leaders: Rendezvous | None = None) -> None:
        self._leaders = leaders

    def rendezvous(self) -> Rendezvous:
        if self._leaders is not None:
            return self._leaders
        options, trained = self.block.options, self.block.trained
        self.all_ranks = job = Rendezvous.of_job(options.timeout, options.access)
        if options.mesh is not None or trained.mesh is not None:
            job, trained.shard = shard_group(job, options.mesh, trained.mesh)
        return job

    def connect(self) -> RankHost:
        block, options = self.block, self.block.options
        algorithm = block.job_settings.all_reduce
        if algorithm in BACKENDS and options.allows_backend:
            algorithm = "ring"  # The backend computes all means, not the transport.
        settings, device = block.job_settings, block.trained.device
        local = connected(block.job, options, settings, block.record, algorithm, device)
        try:
            if block.size > 1 and options.allows_backend:
                self._connect_backend(local)
        except BaseException:
            local.host.finish()
            local.host.abort()
            raise
        return local

    def _connect_backend(self, local: RankHost) -> None:
        """Use torch.distributed if the user asks for it or every rank has an accelerator."""
        job, options, trained = self.block.job, self.block.options, self.block.trained
        name = default_backend(job, trained.device, allowed=not options.access.needs_transport)
        if options.all_reduce is not None:
            name = options.all_reduce if options.all_reduce in BACKENDS else None
        if name is not None:
            local.use(Native(local.channel, job, name, trained.device))
            trained.marks_missing = not applies_mean_gradient(options.method)

    def start(self) -> None:
        block, trained, method = self.block, self.block.trained, self.block.options.method
        block.uneven.open()
        broadcast_model(block.channel, trained)
        if method.replicated:
            broadcast_states(block.channel, block.optimizer, trained.named)
        previous, is_exact = agree(
            block.job,
            Continuation.take(block.optimizer, block.job_settings),
            block.job_settings,
            trained,
            synchronous=method.synchronous,
            is_recorded=block.log is not None,
        )
        if block.options.copy_reason is None:
            block.stepper.use_this_thread()
        # Built-in synchronous methods need no copy: their background tasks only communicate.
        block.host.executor.copies_snapshots = not (method.synchronous and is_built_in(method))
        for node in block.new_nodes():
            block.host.add(node)
        if block.log is not None:
            block.log.begin(block.node.parameters)
        if previous is not None and is_exact:
            previous.resume(block.local)
            block.stepper.start(previous.elapsed)
        else:
            block.stepper.start()
            if previous is not None:
                previous.transfer_momentum(block.node)

    def enter_consensus(self) -> None:
        quiescence = self.block.local.quiescence
        quiescence.drain("consensus()")
        self.block.load_consensus("consensus()", quiescence.pause_number())

    def finish(self) -> None:
        block, local = self.block, self.block.local
        block.stepper.release_roles()
        block.channel.require_alive()
        if block.stepper.pending is not None and block.phase is Phase.TRAINING:
            if local.native is not None or not block.options.method.survives_loss:
                block.uneven.join(math.inf)
            if local.native is not None:
                # Finish all transfers first, so that peers get this rank's tensors before its exit.
                with block.collective():
                    local.native.advance()
                    local.native.total([0])
            block.stepper.take_writes()
        block.phase = Phase.STOPPED
        with block.checkpoints.collective():
            local.departures.leave_loop()
            if block.losses is not None:
                block.losses.report(UNFINISHED)
            local.quiescence.drain_last("the final synchronization")
            block.load_consensus("the final synchronization", local.quiescence.pause_number())
            states = final_states(local)
            found = gather_states(block.channel)
            local.departures.disconnect()
        block.restore_optimizer(found)
        if states is not None:
            Continuation(
                settings=block.job_settings,
                block=str(local.quiescence.pause_number()),
                states=states,
                checksum=checksum(block.trained),
                elapsed=block.host.elapsed,
            ).keep(block.optimizer)
        block.phase = Phase.FINISHED
