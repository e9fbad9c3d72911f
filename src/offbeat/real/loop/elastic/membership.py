"""The membership of a job whose method has `min_workers`.

This connects `MethodTrainer` to two helpers. `Member` keeps track of the live ranks, through a log
in a store that outlives them. `Handover` gives a *joiner*, a rank that enters a running job, the
loop state of a peer. A rank with non-finite values is repaired in the same way, without a restart.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Generator, Mapping
from typing import Any, ClassVar, cast

import torch
from torch import Tensor

from ....core.node import Node
from ....engine.elastic import ElasticWorker
from ....engine.recording.journal import Journals
from ....engine.recording.verdicts import files_of
from ....util.earlier import keep_earlier
from ....util.errors import RunError, TrainingFinished
from ....util.notices import say
from ...host.elastic import require_cancellable
from ...rendezvous import torchrun
from ...rendezvous.rendezvous import Rendezvous
from ...rendezvous.store import find_store
from ..checkpointing.optimizer_state import OptimizerStates, broadcast_states
from ..method_trainer import Membership, raise_unsupported
from ..model.dtensors import local
from ..model.trained_parameters import hyperparameters
from ..protocol.rank_host import RankHost
from ..protocol.transfer import broadcast
from ..rank_trainer import Phase
from ..startup import broadcast_model
from ..state_dict import Stateful, require_loadable
from ..step.discarded import all_finite
from ..step.nodes import applies_mean_gradient
from ..worker.layout import checked_mesh_size, worker_rendezvous
from ..worker.siblings import Siblings
from .averaging import ElasticAverager
from .handover import Handover
from .member import Member
from .membership_state import FINISHED_REASON, Barrier


class ElasticMembership(Membership):
    """Continues with the remaining ranks when one fails, and admits restarted ranks."""

    is_elastic, averager_type = True, ElasticAverager
    _finished_blocks: ClassVar[dict[str, int]] = {}
    """The number of finished blocks by store address, which prefixes the next block's keys.

    A failed block does not count, so a script that retries it rejoins the same job.
    """
    _block_lock: ClassVar[threading.Lock] = threading.Lock()
    """Held while a block is open, to detect nested blocks."""

    # Starting

    def rendezvous(self) -> Rendezvous:
        options, mesh = self.trainer.options, self.trainer.trained.mesh
        if mesh is None and options.mesh is not None:
            raise_unsupported("mesh for a model without DTensors", "pass ranks_per_worker")
        if mesh is not None and options.record is not None:
            raise_unsupported("record for a sharded model", "remove one of them")
        if self._block_lock.locked():
            raise_unsupported("nested blocks", "pass all optimizers to one distribute() as a list")
        if not torchrun.has_launcher():
            raise_unsupported("ranks from a process group", f"set {', '.join(torchrun.VARIABLES)}")
        worker_size = (options.ranks_per_worker or 1) if mesh is None else checked_mesh_size(mesh)
        rank, size = (n // worker_size for n in torchrun.rank_and_size())  # These count workers.
        connect = find_store(options.timeout, options.access)
        self._address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
        self._block_number = self._finished_blocks.get(self._address, 0)
        prefix, self._shard_ranks = f"offbeat/elastic/{self._block_number}", None
        self._connect_store = functools.partial(connect, prefix)
        if mesh is not None and worker_size > 1:
            _, self._shard_ranks = worker_rendezvous(connect, worker_size, options.timeout)
            self.trainer.trained.shard = self._shard_ranks.rank
            prefix += f"/shard-{self._shard_ranks.rank}"  # Only the log is common to all shards.
        with torchrun.waiting_for(rank, "the store"):
            return Rendezvous(rank=rank, size=size, store=connect(prefix))

    def connect(self) -> RankHost:
        trainer = self.trainer
        method, record = trainer.options.method, trainer.record
        require_cancellable(method, trainer.job_settings.all_reduce)
        self._has_stepped = False
        self._can_save = False
        """Whether the loop has begun a step, so that an error can advise saving a checkpoint."""
        self._is_fresh_copy = False
        """Whether this rank has taken no step since it received a peer's state."""
        self._steps_to_skip = 0
        """The number of steps by which the peer's state is ahead of the training loop."""
        self._peer_parameters: Tensor | None = None
        """A joiner's parameters as it received them, until its first step."""
        with contextlib.ExitStack() as cleanup:
            self._siblings, timeout = None, trainer.options.timeout
            if self._shard_ranks is not None:
                self._siblings = Siblings(
                    self._shard_ranks, trainer.rank, torch.device("cpu"), timeout
                )
                cleanup.callback(self._siblings.close, succeeded=False)
            self._member = member = Member(
                trainer.job,
                self._connect_store,
                trainer.options,
                trainer.job_settings,
                record=record,
                device=trainer.trained.device,
                steps=lambda: trainer.completed_steps,
                siblings=self._siblings,
            )
            cleanup.enter_context(self._block_lock)
            cleanup.callback(member.rank_host.host.transport.abort)
            cleanup.callback(member.log.close)
            with self._raising_if_finished():
                member.enter()
            if record is not None and member.rank_host.host.records.incarnation == 0:
                # Rank 0 has moved an earlier job's files, unless this machine has its own folder.
                keep_earlier(record, sorted(files_of(record, trainer.rank)), copy=False)
            trainer.cleanup.push(cleanup.pop_all())
        return member.rank_host

    @contextlib.contextmanager
    def _raising_if_finished(self) -> Generator[None]:
        """Turn an error into `TrainingFinished` if the job had ended before this rank joined."""
        try:
            yield
        except RunError:
            if not self._member.is_too_late:
                raise
            self._finished_blocks[self._address] = self._block_number + 1
            raise TrainingFinished(
                f"rank {self.trainer.rank} cannot join: {FINISHED_REASON}"
            ) from None

    def start(self) -> None:
        trainer = self.trainer
        member, trained = self._member, trainer.trained
        self.is_joiner = member.is_joiner
        self._handover = handover = Handover(
            trainer.rank_host, trained, trainer.optimizer, trainer.settings
        )
        cast(ElasticAverager, trainer.averager).is_scaled = trainer.options.scaler is not None
        member.on_admit = lambda verdict: handover.admit(verdict, trainer.completed_steps + 1)
        if not self.is_joiner:
            self._start_as_founder()
        (node,) = trainer.new_nodes()
        on_one_machine = member.log.state.on_one_machine
        member.elastic.add(
            node, joining=self.is_joiner, on_one_machine=on_one_machine, companion=handover
        )
        self._attach(node)
        if trainer.log is not None and not self.is_joiner:
            trainer.log.begin(node.parameters)
        with self._raising_if_finished(), self._explaining_too_few_workers():
            trainer.stepper.start()
        if self.is_joiner:
            self._continue_as_joiner()

    def _start_as_founder(self) -> None:
        """Broadcast rank 0's model at the job's start and, if required, its optimizer state."""
        trainer, trained, method = self.trainer, self.trainer.trained, self.trainer.options.method
        broadcast_model(trainer.channel, trained)
        if applies_mean_gradient(method):
            broadcast_states(trainer.channel, trainer.optimizer, trained.named)
            self._handover.expect_same_settings(trainer.channel.others)
        if self._block_number and trainer.rank == 0 and method.outer_steps:
            say("with min_workers, the outer optimizer restarts in each distribute() block")

    def _continue_as_joiner(self) -> None:
        """Take over the loop state of the peer from which the worker has just been restored."""
        trainer = self.trainer
        trainer.completed_steps = self._receive_handover(is_new=True)
        trainer.guard.expects_write = True
        self._peer_parameters = trainer.trained.binding.flatten()
        trainer.mark_stepped()
        say(f"rank {trainer.rank} joined after step {trainer.completed_steps}")

    def _receive_handover(self, *, is_new: bool) -> int:
        steps = self._handover.receive(is_new=is_new)
        self.trainer.consensus_ranks, self._is_fresh_copy = [self._handover.source or 0], True
        return steps

    def register_state(self, name: str, stateful: Stateful) -> bool:
        if self._has_stepped:
            raise_unsupported("register_state() after step()", "call it at the start of the block")
        return self._handover.register(name, stateful)

    def prepare(self, node: Node) -> None:
        scheduler = self.trainer.host.scheduler
        # If loading a state dict replaces the node, connect the new one to the job.
        if (previous := scheduler.nodes.get(node.rank)) is not None:
            send = self._member.elastic.send_request
            slice_bytes = cast(ElasticWorker, previous.elastic).slice_bytes
            node.elastic = ElasticWorker(scheduler, node, send, slice_bytes=slice_bytes)
            self._attach(node)

    def _attach(self, node: Node) -> None:
        """Make the worker transfer the loop's state with its own, and consult its other shards."""
        worker = cast(ElasticWorker, node.elastic)
        worker.companion = self._handover
        if self._siblings is not None:
            worker.ask_shards = functools.partial(self._siblings.barrier, "step()")

    # Stepping

    def skips_step(self, *, overflow: bool) -> bool:
        # The ranks cannot vote on skipping, so one that overflows steps without a gradient.
        cast(ElasticAverager, self.trainer.averager).is_scaled = True
        if overflow:
            self.trainer.optimizer.zero_grad()
        return False

    def step(self, loss: Any, *, is_averaged: bool, has_data: bool) -> None:
        if self._steps_to_skip:
            self._steps_to_skip -= 1
            return
        self._has_stepped, self._is_fresh_copy = True, False
        self._undo_checkpoint_load()
        self._compare_hyperparameters()
        super().step(loss, is_averaged=is_averaged, has_data=has_data)
        if self._handover.arrived is not None:  # This rank had non-finite values in the step.
            self._continue_after_repair()

    def _undo_checkpoint_load(self) -> None:
        """In a joiner's first step, put back the peer's newer weights if the script loaded any."""
        trainer = self.trainer
        if self._peer_parameters is not None and trainer.stepper.was_overwritten():
            views = trainer.trained.layout.views(self._peer_parameters)
            for parameter, view in zip(trainer.trained.parameters, views, strict=True):
                local(parameter).copy_(view)
        self._peer_parameters = None

    def _compare_hyperparameters(self) -> None:
        """Send hyperparameters to new ranks. If this one is new, check its own against a peer's."""
        self._handover.publish_settings()
        if (mismatch := self._handover.mismatch()) is not None:
            if applies_mean_gradient(self.trainer.host.scheduler.method):
                raise RunError(f"the optimizers differ: {mismatch}")
            say(mismatch)

    def _continue_after_repair(self) -> None:
        """Align the loop with the peer's state, which has replaced non-finite values."""
        trainer = self.trainer
        local_steps, handover = trainer.completed_steps, self._handover
        if trainer.stepper.own is not None:
            trainer.stepper.own.commit()
        peer_steps = self._receive_handover(is_new=False)
        self.restorations += 1
        say(
            f"rank {trainer.rank} had non-finite values in step {local_steps + 1}; its "
            f"contribution was dropped, and it continues from the state of rank {handover.source} "
            f"after step {peer_steps}"
        )
        # If the peer is ahead, ignore the loop's next steps. If it is behind, catch up with steps
        # without data.
        self._steps_to_skip = max(0, peer_steps - local_steps - 1)
        for step in range(peer_steps, local_steps + 1):
            trainer.completed_steps = step
            handover.repair_objects()
            handover.publish_objects()
            trainer.settings.update()
            self.step(None, is_averaged=False, has_data=False)

    @contextlib.contextmanager
    def stepping(self) -> Generator[None]:
        self._can_save = True
        with self._explaining_too_few_workers():
            self.trainer.channel.require_alive()
            if not self._steps_to_skip:
                self.restorations += self._handover.load_objects()
            self._handover.publish_objects()
            yield

    # Failing

    @contextlib.contextmanager
    def _explaining_too_few_workers(self) -> Generator[None]:
        try:
            yield
        except RunError:
            if (shortfall := self._member.shortfall()) is None:
                raise
            text = f"{shortfall} after waiting {self.trainer.channel.timeout:g} s (timeout)"
            if self._can_save:
                text += "; catch this error and save optimizer.state_dict() to resume later"
            raise RunError(text) from None

    # Loading

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        trainer = self.trainer
        if self._has_stepped:
            raise_unsupported("load_state_dict() after step()", "call it at the start of the block")
        if self.is_joiner:
            # Keep the peer's state, which is newer. Load only the hyperparameters, which a
            # scheduler from the same checkpoint needs.
            require_loadable(state_dict, trainer.channel, trainer.optimizer, 0)
            for group, saved in zip(
                trainer.optimizer.param_groups, state_dict["param_groups"], strict=True
            ):
                group.update(hyperparameters(saved))
            return
        super().load_state_dict(state_dict)
        steps = torch.tensor([trainer.completed_steps])
        with trainer.ending_on_error():
            broadcast(trainer.channel, 0, [steps], "rank 0's step count")
        trainer.completed_steps = int(steps)

    # Consensus

    def enter_consensus(self) -> None:
        # A rank that has just joined keeps its copy of a peer's model; the others do not expect it.
        if not self._is_fresh_copy:
            barrier = self._member.barrier("consensus()", is_finite=self._is_finite)
            self._load_consensus("consensus()", barrier)

    @property
    def _is_finite(self) -> bool:
        trained = self.trainer.trained
        buffers = (b for b in trained.module.buffers() if b.layout == torch.strided)
        # Check buffers only for NaN, because masks may hold infinities.
        return all_finite(trained.parameters) and not any(b.isnan().any() for b in buffers)

    def _load_consensus(self, what: str, barrier: Barrier) -> None:
        trainer = self.trainer
        trainer.load_consensus(what, barrier.number, barrier.non_finite)
        if trainer.rank not in trainer.consensus_ranks:
            say(f"rank {trainer.rank} has non-finite values, so {what} leaves its model out")

    def release(self) -> None:
        vars(self._handover).clear()

    def finish(self) -> None:
        trainer = self.trainer
        trainer.channel.require_alive()
        self._handover.publish_objects()
        self._handover.publish_settings(is_done=True)
        if trainer.stepper.pending is not None and trainer.phase is Phase.TRAINING:
            trainer.stepper.take_writes()
        trainer.phase, trainer.channel.loop_ended = Phase.STOPPED, True
        trainer.host.stop()
        with trainer.checkpoints.collective():
            barrier = self._member.finish(is_finite=self._is_finite)
            self._load_consensus("the final synchronization", barrier)
            if trainer.record is not None:
                Journals(trainer.record).mark_survivors(trainer.consensus_ranks)
            self._member.log.close()
            trainer.rank_host.departures.disconnect()
        trainer.restore_optimizer(OptimizerStates.of_copies([trainer.node]))
        self._finished_blocks[self._address] = self._block_number + 1
        trainer.phase = Phase.FINISHED
