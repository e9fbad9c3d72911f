"""The membership of a job whose method has `min_workers`."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Generator, Mapping
from typing import Any, ClassVar, cast

import torch
from torch import Tensor

from ...core.node import Node
from ...runtime.engine.elastic import ElasticWorker
from ...runtime.host.elastic import require_cancellable
from ...runtime.recording.journal import Journals
from ...runtime.recording.verdicts import files_of
from ...runtime.rendezvous import torchrun
from ...runtime.rendezvous.rendezvous import Rendezvous
from ...runtime.rendezvous.store import find_store
from ...util.errors import RunError, TrainingFinished
from ...util.notices import say
from ..block import Phase
from ..checkpointing.optimizer_state import OptimizerStates, broadcast_states
from ..method_block import Membership, unsupported
from ..model.dtensors import local
from ..model.trained_parameters import hyperparameters
from ..protocol.rank_host import RankHost
from ..protocol.transfer import broadcast
from ..startup import broadcast_model
from ..state_dict import Stateful, require_loadable
from ..step.discarded import all_finite
from ..step.nodes import applies_mean_gradient
from ..worker.layout import consecutive_ranks, worker_rendezvous
from ..worker.siblings import Siblings
from .averaging import ElasticAverager
from .handover import Handover
from .job import FINISHED, Barrier
from .member import Member


class ElasticMembership(Membership):
    """Continues with the remaining ranks when one fails, and admits restarted ranks."""

    is_elastic, averager_type = True, ElasticAverager
    _finished_blocks: ClassVar[dict[str, int]] = {}
    """Block counts by store address. A failed block is not counted, so that a retry rejoins it."""
    _open: ClassVar[threading.Lock] = threading.Lock()

    # Starting

    def rendezvous(self) -> Rendezvous:
        options, mesh = self.block.options, self.block.trained.mesh
        if mesh is None and options.mesh is not None:
            unsupported("mesh for a model without DTensors", "pass ranks_per_worker")
        if mesh is not None and options.record is not None:
            unsupported("record for a sharded model", "remove one of them")
        if self._open.locked():
            unsupported("nested blocks", "pass all optimizers to one distribute() as a list")
        if not torchrun.present():
            unsupported("ranks from a process group", f"set {', '.join(torchrun.VARIABLES)}")
        ranks = (options.ranks_per_worker or 1) if mesh is None else consecutive_ranks(mesh)
        rank, size = (n // ranks for n in torchrun.rank_and_size())
        connect = find_store(options.timeout, options.access)
        self._address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
        self._number = self._finished_blocks.get(self._address, 0)
        prefix, self._shards = f"offbeat/elastic/{self._number}", None
        self._connect_store = functools.partial(connect, prefix)
        if mesh is not None and ranks > 1:
            _, self._shards = worker_rendezvous(connect, ranks, options.timeout)
            self.block.trained.shard = self._shards.rank
            prefix += f"/shard-{self._shards.rank}"  # Only the log is common to all shards.
        with torchrun.awaited(rank, "the store"):
            return Rendezvous(rank=rank, size=size, store=connect(prefix))

    def connect(self) -> RankHost:
        block = self.block
        method, record = block.options.method, block.record
        require_cancellable(method, block.job_settings.all_reduce)
        self._has_stepped = self._can_save = False
        self._is_copy = False
        """Whether this rank has taken no step since it got a peer's state."""
        self._skips = 0
        """The number of steps by which the peer's state is ahead of the training loop."""
        self._received: Tensor | None = None
        with contextlib.ExitStack() as cleanup:
            self._siblings, timeout = None, block.options.timeout
            if self._shards is not None:
                self._siblings = Siblings(self._shards, block.rank, torch.device("cpu"), timeout)
                cleanup.callback(self._siblings.close, succeeded=False)
            self._member = member = Member(
                block.job,
                self._connect_store,
                block.options,
                block.job_settings,
                record=record,
                device=block.trained.device,
                steps=lambda: block.completed_steps,
                siblings=self._siblings,
            )
            cleanup.enter_context(self._open)
            cleanup.callback(member.local.host.transport.abort)
            cleanup.callback(member.log.close)
            with self._detecting_end():
                member.enter()
            if record is not None and member.local.host.records.incarnation == 0:
                for path in files_of(record, block.rank):
                    path.unlink()  # Otherwise replay would include an earlier job's restarts.
            block.cleanup.push(cleanup.pop_all())
        return member.local

    @contextlib.contextmanager
    def _detecting_end(self) -> Generator[None]:
        try:
            yield
        except RunError:
            if not self._member.is_too_late:
                raise
            self._finished_blocks[self._address] = self._number + 1
            raise TrainingFinished(f"rank {self.block.rank} cannot join: {FINISHED}") from None

    def start(self) -> None:
        block = self.block
        member, trained, method = self._member, block.trained, block.options.method
        self.is_joiner = member.is_joiner
        self._handover = handover = Handover(block.local, trained, block.optimizer, block.settings)
        cast(ElasticAverager, block.averager).is_scaled = block.options.scaler is not None
        member.on_admit = lambda verdict: handover.admit(verdict, block.completed_steps + 1)
        if not self.is_joiner:
            broadcast_model(block.channel, trained)
            if applies_mean_gradient(method):
                broadcast_states(block.channel, block.optimizer, trained.named)
                handover.expect_same_settings(block.channel.others)
            if self._number and block.rank == 0 and method.outer_steps:
                say("with min_workers, the outer optimizer restarts in each distribute() block")
        (node,) = block.new_nodes()
        on_one_machine = member.log.job.on_one_machine
        member.elastic.add(
            node, joining=self.is_joiner, on_one_machine=on_one_machine, companion=handover
        )
        self._attach(node)
        if block.log is not None and not self.is_joiner:
            block.log.begin(node.parameters)
        with self._detecting_end(), self._detecting_shortfall():
            block.stepper.start()
        if self.is_joiner:
            block.completed_steps = self._receive(is_new=True)
            block.guard.expects_write = True
            self._received = trained.binding.flatten()
            block.mark_stepped()
            say(f"rank {block.rank} joined after step {block.completed_steps}")

    def _receive(self, *, is_new: bool) -> int:
        steps = self._handover.receive(is_new=is_new)
        self.block.consensus_ranks, self._is_copy = [self._handover.source or 0], True
        return steps

    def register_state(self, name: str, stateful: Stateful) -> bool:
        if self._has_stepped:
            unsupported("register_state() after step()", "call it at the start of the block")
        return self._handover.register(name, stateful)

    def prepare(self, node: Node) -> None:
        scheduler = self.block.host.scheduler
        # Loading a state dict replaces the node.
        if (previous := scheduler.nodes.get(node.rank)) is not None:
            send = self._member.elastic.send_request
            size = cast(ElasticWorker, previous.elastic).slice_bytes
            node.elastic = ElasticWorker(scheduler, node, send, slice_bytes=size)
            self._attach(node)

    def _attach(self, node: Node) -> None:
        worker = cast(ElasticWorker, node.elastic)
        worker.companion = self._handover
        if self._siblings is not None:
            worker.ask_shards = functools.partial(self._siblings.barrier, "step()")

    # Stepping

    def skips_step(self, *, overflow: bool) -> bool:
        # The ranks cannot vote on skipping, so one that overflows steps without a gradient.
        cast(ElasticAverager, self.block.averager).is_scaled = True
        if overflow:
            self.block.optimizer.zero_grad()
        return False

    def step(self, loss: Any, *, is_averaged: bool, has_data: bool) -> None:
        block = self.block
        if self._skips:
            self._skips -= 1
            return
        self._has_stepped, self._is_copy = True, False
        if self._received is not None and block.stepper.was_overwritten():
            # A restarted script has loaded its checkpoint, which is older than the peer's state.
            views = block.trained.layout.views(self._received)
            for parameter, view in zip(block.trained.parameters, views, strict=True):
                local(parameter).copy_(view)
        self._received = None
        self._handover.publish_settings()
        if (mismatch := self._handover.mismatch()) is not None:
            if applies_mean_gradient(block.host.scheduler.method):
                raise RunError(f"the optimizers differ: {mismatch}")
            say(mismatch)
        super().step(loss, is_averaged=is_averaged, has_data=has_data)
        if self._handover.arrived is not None:
            self._continue_restored()

    def _continue_restored(self) -> None:
        """Align the loop with the peer's state, which has replaced non-finite values."""
        block = self.block
        own, handover = block.completed_steps, self._handover
        if block.stepper.own is not None:
            block.stepper.own.commit()
        steps = self._receive(is_new=False)
        self.restorations += 1
        say(
            f"rank {block.rank} had non-finite values in step {own + 1}; its contribution was "
            f"dropped, and it continues from the state of rank {handover.source} after step {steps}"
        )
        self._skips = max(0, steps - own - 1)
        for block.completed_steps in range(steps, own + 1):
            handover.repair_objects()
            handover.publish_objects()
            block.settings.update()
            self.step(None, is_averaged=False, has_data=False)

    @contextlib.contextmanager
    def stepping(self) -> Generator[None]:
        self._can_save = True
        with self._detecting_shortfall():
            self.block.channel.require_alive()
            if not self._skips:
                self.restorations += self._handover.load_objects()
            self._handover.publish_objects()
            yield

    # Failing

    @contextlib.contextmanager
    def _detecting_shortfall(self) -> Generator[None]:
        try:
            yield
        except RunError:
            if (shortfall := self._member.shortfall()) is None:
                raise
            text = f"{shortfall} after waiting {self.block.channel.timeout:g} s (timeout)"
            if self._can_save:
                text += "; catch this error and save optimizer.state_dict() to resume later"
            raise RunError(text) from None

    # Loading

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        block = self.block
        if self._has_stepped:
            unsupported("load_state_dict() after step()", "call it at the start of the block")
        if self.is_joiner:
            # The peer's state is newer. A scheduler from the same checkpoint needs these values.
            require_loadable(state_dict, block.channel, block.optimizer, 0)
            for group, saved in zip(
                block.optimizer.param_groups, state_dict["param_groups"], strict=True
            ):
                group.update(hyperparameters(saved))
            return
        super().load_state_dict(state_dict)
        steps = torch.tensor([block.completed_steps])
        with block.ending_on_error():
            broadcast(block.channel, 0, [steps], "rank 0's step count")
        block.completed_steps = int(steps)

    # Consensus

    def enter_consensus(self) -> None:
        # The others do not expect a rank that has just joined; it holds a copy of a peer's model.
        if not self._is_copy:
            self._average(
                "consensus()", self._member.barrier("consensus()", is_finite=self._is_finite)
            )

    @property
    def _is_finite(self) -> bool:
        trained = self.block.trained
        buffers = (b for b in trained.module.buffers() if b.layout == torch.strided)
        # Check buffers only for NaN, because masks may hold infinities.
        return all_finite(trained.parameters) and not any(b.isnan().any() for b in buffers)

    def _average(self, what: str, barrier: Barrier) -> None:
        block = self.block
        block.load_consensus(what, barrier.number, barrier.non_finite)
        if block.rank not in block.consensus_ranks:
            say(f"rank {block.rank} has non-finite values, so {what} leaves its model out")

    def release(self) -> None:
        vars(self._handover).clear()

    def finish(self) -> None:
        block = self.block
        block.channel.require_alive()
        self._handover.publish_objects()
        self._handover.publish_settings(is_done=True)
        if block.stepper.pending is not None and block.phase is Phase.TRAINING:
            block.stepper.take_writes()
        block.phase, block.channel.loop_ended = Phase.STOPPED, True
        block.host.stop()
        with block.checkpoints.collective():
            self._average(
                "the final synchronization", self._member.finish(is_finite=self._is_finite)
            )
            if block.record is not None:
                Journals(block.record).mark_survivors(block.consensus_ranks)
            self._member.log.close()
            block.local.departures.disconnect()
        block.restore_optimizer(OptimizerStates.of_copies([block.node]))
        self._finished_blocks[self._address] = self._number + 1
        block.phase = Phase.FINISHED
