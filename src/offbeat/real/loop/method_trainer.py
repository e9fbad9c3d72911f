"""`MethodTrainer`, which runs the method on one rank, and the `Membership` that it uses.

The constructor connects the ranks, builds the components and runs the method until the worker
requests its first gradient. Each `step` answers one such request. `end` finishes together with the
other ranks if it can, then always disconnects (`_abort`) and frees the memory (`_release`).

The *host* is the runtime that runs this rank's nodes: its worker and any parameter servers. Usually
the user's optimizer takes the worker's steps, but in some jobs copies of it do; see
`Options.copy_reason`.
"""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Collection, Generator, Mapping
from typing import TYPE_CHECKING, Any, NoReturn, cast

import torch
from torch import Tensor, nn
from torch.distributed import PrefixStore
from torch.optim import Optimizer

from ...collectives import require_backend_supports_device
from ...core.node import Node
from ...system.signals import DeferredSignals
from ...tensors.batch_norm import set_synchronizer
from ...tensors.parameters import COPIED
from ...util.errors import Diverged, RunError
from ...util.notices import say
from ..rendezvous.rendezvous import Rendezvous
from .checkpointing import Checkpoints, dcp
from .checkpointing.optimizer_state import (
    OptimizerStates,
    load_states,
)
from .checkpointing.remains import StoppedState, require_finite
from .consensus import consensus_model
from .model.buffers import SharedStatistics, broadcast_buffers, restoring_buffers
from .model.inner_optimizer import require_copyable
from .model.trained_parameters import EMBEDDED_STATE_KEY, TrainedParameters
from .model.write_guard import WriteGuard
from .monitoring.counters import WAITING
from .options import Options
from .protocol.absences import BATCHES_TAKEN_OVER, DATA_UNUSED, AbsenceReporter
from .protocol.channel import RankGone, RankLeft
from .protocol.operation_counts import OperationCounts
from .protocol.rank_host import RankHost
from .rank_trainer import REFUSALS, Phase, RankTrainer
from .sharing.loop import OPEN_LOOPS
from .sharing.speeds import Speeds
from .startup import JobSettings, require_supported_method
from .state_dict import Stateful, saved_steps
from .step.averaging import GradientAverager
from .step.discarded import GradientCheck, all_finite
from .step.gradients import UserGradients
from .step.hyperparameters import Hyperparameters
from .step.nodes import LoopNode, NodeFactory, applies_mean_gradient
from .step.own_optimizer import mode_flags
from .step.stepping import Stepper
from .step.uneven import UnevenInputs
from .worker.layout import report_single_worker, require_shardable

if TYPE_CHECKING:
    from .step.gradient_log import GradientLog


def raise_unsupported(what: str, advice: str) -> NoReturn:
    raise ValueError(f"min_workers does not support {what}; {advice}")


class Membership(ABC):
    """Decides which ranks take part in a block, and how they start and finish together.

    `FixedMembership` needs all ranks from the start. `ElasticMembership` implements `min_workers`.
    """

    trainer: MethodTrainer
    """The trainer, which sets this attribute before it calls any method."""
    is_elastic = False
    """Whether ranks may fail and join. Such a job drops non-finite values instead of raising."""
    is_joiner = False
    """Whether this rank has joined a running job, and received its state from a peer."""
    averager_type: type[GradientAverager] = GradientAverager
    all_ranks: Rendezvous | None = None
    """The rendezvous of all ranks of all workers, or None if `rendezvous` has not created one."""
    restorations = 0
    """The number of times that a step replaced buffers or registered objects with a peer's."""

    @abstractmethod
    def rendezvous(self) -> Rendezvous:
        """Return the ranks that run the method together with this one."""

    @abstractmethod
    def connect(self) -> RankHost:
        """Connect to those ranks."""

    @abstractmethod
    def start(self) -> None:
        """Agree on the initial state, and run the nodes until the worker needs a gradient."""

    @abstractmethod
    def enter_consensus(self) -> None:
        """Wait for the other ranks, and load the consensus model."""

    @abstractmethod
    def finish(self) -> None:
        """Load the final consensus and the optimizer state, and disconnect."""

    def prepare(self, node: Node) -> None:
        """Called with each new node before it starts."""

    def stepping(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which a step communicates."""
        return contextlib.nullcontext()

    def skips_step(self, *, overflow: bool) -> bool:
        """Return whether to skip a step, given whether this rank's GradScaler found an overflow."""
        return self.trainer.gradients.should_skip_step(overflow=overflow)

    def step(self, loss: Any, *, is_averaged: bool, has_data: bool) -> None:
        self.trainer.stepper.step(loss, is_averaged=is_averaged, has_data=has_data)

    def register_state(self, name: str, stateful: Stateful) -> bool:
        """Return whether a peer's state was loaded into the object, which needs `min_workers`."""
        return False

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self.trainer.rank_host.wait_for_device(True)
        self.trainer.checkpoints.load(state_dict)
        self.trainer.completed_steps = saved_steps(state_dict)

    def release(self) -> None:
        """Drop all references to the user's objects."""


class MethodTrainer(RankTrainer):
    """Runs the method on this rank's worker and servers.

    Args:
        previous: The finished trainer that this one continues with more parameters.
    """

    statistics: SharedStatistics | None = None
    """Shares batch norm statistics that are re-estimated for the latest consensus model."""

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizer,
        proxy: Optimizer,
        options: Options,
        membership: Membership,
        previous: MethodTrainer | None = None,
    ) -> None:
        method = options.method
        kept = () if previous is None else previous.trained.parameters
        trained = TrainedParameters(module, optimizer, method, kept)
        super().__init__(trained, optimizer, proxy, options)
        if options.copy_reason is not None:
            require_copyable(optimizer, options.copy_reason)
        self.membership, membership.trainer = membership, self
        self.job = job = (
            membership.rendezvous() if previous is None else previous._next_rendezvous(trained)
        )
        self.rank, self.size, self.local_rank = job.rank, job.size, trained.shard
        self.record = options.record
        if self.record is not None and (options.mesh is not None or trained.mesh is not None):
            self.record /= f"shard-{trained.shard}"
        if self.size == 1 and previous is None:
            report_single_worker(method, is_sharded=options.ranks_per_worker is None)
        require_supported_method(method, self.size)
        if trained.mesh is not None:
            require_shardable(method, optimizer)
        require_backend_supports_device(all_reduce := options.all_reduce or "ring", trained.device)
        self.completed_steps = 0 if previous is None else previous.completed_steps
        self.consensus_ranks = list(range(self.size))
        self._has_restored_optimizer = self._is_released = self._has_started = False
        self._stopped_state: StoppedState | None = None
        """The source of `state_dict()` once an error has stopped training."""
        self.log: GradientLog | None = None
        self.job_settings = JobSettings.of(trained, optimizer, method, options.seed, all_reduce)

        # Connect and start. From here on, an error must also disconnect.
        self.rank_host = membership.connect()
        self.host, self.channel = self.rank_host.host, self.rank_host.channel
        self.guard = WriteGuard(trained, optimizer, options.copy_reason)
        try:
            if self.record is not None:
                from .step.gradient_log import GradientLog  # It imports the code for replay.

                self.log = GradientLog(self.record, self.rank, self.host.records.incarnation)
            self._build_components()
            loaded = self.checkpoints.pop_embedded_state()
            set_synchronizer(module, None)
            membership.start()
            self.checkpoints.start()
            if not membership.is_joiner:
                self._resume_loaded_state(loaded)
            if (options.ranks_per_worker or 1) == 1:
                self._replace_ddp()
            self._has_started = True
        except BaseException:
            self._abort()
            raise

    # Starting

    def _next_rendezvous(self, trained: TrainedParameters) -> Rendezvous:
        """Return the same ranks under fresh store keys, for the trainer that replaces this one."""
        trained.shard = self.trained.shard
        store = PrefixStore("restart", self.job.store)
        return Rendezvous(rank=self.rank, size=self.size, store=store)

    def _build_components(self) -> None:
        options, method, trained = self.options, self.options.method, self.trained
        rank_host, channel = self.rank_host, self.channel
        steps_user_optimizer = options.copy_reason is None
        self._node_factory = NodeFactory(
            trained,
            self.optimizer,
            method,
            self.size,
            options.seed,
            is_recorded=self.log is not None,
            guard=self.guard if steps_user_optimizer else None,
            backends=rank_host.backends,
            offloads_outer=options.offload_outer,
        )
        self.settings = Hyperparameters(self.optimizer, rank_host, self.log)
        self.gradients = UserGradients(self._proxy, trained, channel, self.log, options)
        self.checkpoints = Checkpoints(
            rank_host=rank_host,
            trained=trained,
            optimizer=self.optimizer,
            guard=self.guard,
            settings=self.settings,
            gradients=self.gradients,
            is_recorded=self.log is not None,
            new_nodes=self.new_nodes,
            restart=self._start_nodes,
            ending_on_error=self.ending_on_error,
        )
        self.cleanup.callback(self.checkpoints.close)
        with self.host.lock:
            counts = OperationCounts(channel, self.settings.encoded)
            self._speeds = Speeds(channel)
        # Only a worker's first shard prints notices. An elastic job has its own for failed ranks.
        omits_absences = self.membership.is_elastic or trained.shard or not method.survives_loss
        self.absences = None if omits_absences else AbsenceReporter(channel)
        self._may_advise_sharing = method.can_share_batches and self.size > 1 and not trained.shard
        self.stepper = Stepper(rank_host, trained, self.gradients, self.guard, counts)
        self.cleanup.callback(self.stepper.remove_hooks)
        averager = self.membership.averager_type(
            trained,
            channel,
            counts,
            rank_host.backends,
            applies=applies_mean_gradient(method) and method.synchronous and self.size > 1,
            communicating=self._stepping,
        )
        self.uneven = UnevenInputs(
            channel=channel,
            counts=counts,
            trained=trained,
            stepper=self.stepper,
            averager=averager,
            settings=self.settings,
            gradients=self.gradients,
            communicating=self.collective,
        )
        self.cleanup.callback(self.uneven.close)
        self._install_hooks(averager, has_peers=self.size > 1)
        self._gradient_check = GradientCheck(trained, self.rank)
        self._began_finite = all_finite(trained.parameters)
        """If False, the model began with non-finite values, so they do not show divergence."""

    def _resume_loaded_state(self, loaded: dict[str, Any] | None) -> None:
        """Restore the method state of a state dict that was loaded before this block."""
        if (saved := self.checkpoints.agree_on_loaded(loaded)) is None:
            return
        try:
            self.checkpoints.check_on_all_ranks(saved)
            self.load_state_dict(saved)
        except ValueError as error:
            raise ValueError(
                f"the method state in the loaded optimizer cannot be restored: {error}. To start "
                f"the method anew, delete optimizer.param_groups[0][{EMBEDDED_STATE_KEY!r}]"
            ) from error

    def _replace_ddp(self) -> None:
        """Disable the module's DDP wrappers, and average gradients in their place if required."""
        averager = self.averager
        options = self.options
        if options.sync_gradients:
            averager.average_after_backward()
        elif options.sync_gradients is None:
            averager.watch()

        def on_wrapper(wrapper_size: int, is_new: bool) -> None:
            self.guard.expects_write |= is_new  # DDP's constructor broadcasts the parameters.
            is_intended = options.mesh is not None or options.ranks_per_worker is not None
            if 1 < wrapper_size < self.size and self.rank == 0 and not is_intended:
                say(
                    f"DDP over {wrapper_size} ranks is disabled, and each of the {self.size} ranks "
                    f"is a worker; pass ranks_per_worker={wrapper_size} to average gradients "
                    "within each group"
                )
            if options.follows_wrapper:
                averager.average_after_backward()

        self._disable_ddp(on_wrapper)

    def new_nodes(self) -> list[Node]:
        """Create this rank's worker and servers from the module's current parameters."""
        start, placement = self.trained.binding.flatten(), self.host.placement
        ranks = [rank for rank, place in enumerate(placement) if place == self.rank]
        nodes: list[Node] = [self._node_factory.node(rank, self.host, start) for rank in ranks]
        for node in nodes:
            self.membership.prepare(node)
        return nodes

    def _start_nodes(self) -> None:
        with self.ending_on_error():
            self.stepper.start()

    # Training

    def require_training(self, what: str) -> None:
        if self.phase is not Phase.TRAINING or self.stepper.pending is None:
            # The worker has no pending gradient request if an exception interrupted a step.
            has_failed = not self.has_ended and self.stepper.pending is None
            raise RunError(f"{what} {REFUSALS[Phase.STOPPED if has_failed else self.phase]}")

    def step(self, loss: Any) -> bool:
        if self._unstepped:
            self.mark_stepped()
        overflow: Tensor | float | None = vars(self._proxy).get("found_inf")  # From a GradScaler.
        if overflow is None and not self.membership.is_elastic:
            # Raise before anything changes, so that the loop can still skip the step or save.
            local_sample = self.averager.sample if self.averager.is_averaged else None
            self._gradient_check.require_finite(self.completed_steps + 1, local_sample)
        if self._in_lockstep and self._discarded.begin_step():
            return False  # `zero_grad()` has already taken this step.
        if self._in_lockstep:
            self.averager.require_unchanged(self._proxy, self.channel)
        is_averaged = self._in_lockstep and self.averager.consume()
        with self._stepping():
            is_taken = overflow is None or not self.membership.skips_step(overflow=bool(overflow))
            if is_taken:
                self.settings.update()
                self.membership.step(loss, is_averaged=is_averaged, has_data=True)
        self.completed_steps += 1
        # `OPEN_LOOPS` is non-empty while the ranks share their batches.
        if self.host.router.departed and self.absences is not None:
            self.absences.report(BATCHES_TAKEN_OVER if OPEN_LOOPS else DATA_UNUSED)
        if self._may_advise_sharing and not OPEN_LOOPS:
            self._speeds.count_step()
        return is_taken

    def discard_gradients(self, *, may_step: bool = True) -> None:
        if not self._in_lockstep or self.phase is not Phase.TRAINING or not self.stepper.pending:
            return
        only_step_communicates = self.averager.discard()
        if only_step_communicates and self._discarded.discards_whole_step() and may_step:
            # The loop skips a step for which the other ranks wait, so take it without data.
            with self._stepping():
                self.settings.update()
                self.membership.step(None, is_averaged=False, has_data=False)
            self.completed_steps += 1

    def average_gradients(self) -> None:
        self.averager.average()

    def require_joinable(self) -> None:
        if self.membership.is_elastic:
            raise_unsupported("join()", "loop over step numbers, from optimizer.completed_steps")

    def join(self) -> None:
        self.uneven.join()

    # Changing the set of trained parameters

    def require_restartable(self, change: str) -> None:
        if self.membership.is_elastic:
            raise_unsupported(change, "exit the block and call distribute() again")
        if self.log is not None:
            raise ValueError(
                f"a recorded job does not support {change}; exit the block and call distribute() "
                "again with another record directory"
            )

    def restarted(self) -> MethodTrainer:
        module, optimizer, options = self.trained.module, self.optimizer, self.options
        self.require_restartable(self.trained.describe_new_parameters() or "")
        TrainedParameters(module, optimizer, options.method)  # Validate before closing anything.
        try:
            self.membership.finish()
            self._abort()
            return MethodTrainer(module, optimizer, self._proxy, options, self.membership, self)
        finally:
            self.end(succeeded=False)

    # Saving

    def live_state(self) -> Mapping[Tensor, Any]:
        return self.checkpoints.live_state()

    def state_dict(self, *, exact: bool | None) -> dict[str, Any]:
        if self.membership.is_elastic:
            if exact or dcp.is_called_by_dcp():
                raise_unsupported("checkpoints that need all ranks", "save one rank's state_dict()")
            exact = False
        if self.phase is not Phase.CONSENSUS and (exact or dcp.is_called_by_dcp()):
            self.require_training("state_dict()")
        if self._stopped_state is not None:
            return self._stopped_state.state_dict()
        self.rank_host.wait_for_device(True)
        self._gradient_check.read()  # Raises if a recent gradient was non-finite.
        if self._began_finite:
            require_finite(self.trained.parameters, self.rank, self.completed_steps)
        return self.checkpoints.save(
            self.completed_steps, exact=exact, in_consensus=self.phase is Phase.CONSENSUS
        )

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self.membership.load_state_dict(state_dict)

    def register_state(self, name: str, stateful: Stateful) -> bool:
        return self.membership.register_state(name, stateful)

    # The consensus model

    @contextlib.contextmanager
    def consensus(self) -> Generator[nn.Module]:
        module = self.trained.module
        self.uneven.join()
        self.stepper.take_writes()
        # The script may call a schedule-free optimizer's `eval()` on the consensus model. Note the
        # modes now, to repeat such a switch on the worker's parameters afterwards.
        own_optimizer = self.stepper.own
        with restoring_buffers(module), self.averager.paused():
            try:
                if own_optimizer is not None:
                    own_optimizer.hidden_modes = mode_flags(self.optimizer)
                with self.collective():
                    self.membership.enter_consensus()
                self.phase = Phase.CONSENSUS
                yield module
            finally:
                set_synchronizer(module, None)
                if not self.has_ended:
                    self.phase = Phase.TRAINING
                    self.stepper.load()
                    if own_optimizer is not None:
                        own_optimizer.repeat_mode_switch()

    def load_consensus(self, what: str, number: int, without: Collection[int] = ()) -> None:
        """Load the consensus model into the module. `number` identifies it on all ranks."""
        module, last_rank = self.trained.module, self.uneven.last
        with torch.inference_mode(False):
            tensors, ranks = consensus_model(self.channel, what, without)
            if self._began_finite and not all_finite(tensors):
                self._gradient_check.read()
                whose = "another rank" if all_finite(self.trained.parameters) else "it"
                raise Diverged(
                    f"rank {self.rank} cannot complete {what}: {whose} has non-finite parameters "
                    f"after step {self.completed_steps}; lower the learning rate"
                )
            self.trained.binding.assign(tensors)
        self.consensus_ranks = sorted(rank for rank in ranks if rank < self.size)
        # Take the buffers of the rank that trained longest, or else of the lowest rank.
        source = last_rank if last_rank is not None and last_rank in ranks else min(ranks)
        broadcast_buffers(self.channel, module, source)
        if self.size > 1:
            self.statistics = SharedStatistics(self.job, str(number))
            set_synchronizer(module, self.statistics)

    # Finishing

    def end(self, *, succeeded: bool) -> None:
        if self._is_released:
            return
        try:
            # A signal handler that ends the block during a step cannot wait for other ranks.
            if succeeded and not (self.has_ended or self.checkpoints.stepping.depth):
                self.membership.finish()
        finally:
            try:
                self._abort()
            finally:
                self._release()

    def restore_optimizer(self, states: OptimizerStates) -> None:
        """Leave the trained state in the user's optimizer."""
        self._has_restored_optimizer = True
        load_states(self.optimizer, self.trained.named, states)

    @contextlib.contextmanager
    def _stepping(self) -> Generator[None]:
        """Wrap a step's communication: time it, exclude snapshots, and abort on `RunError`."""
        try:
            with WAITING, self.checkpoints.stepping, self.membership.stepping():
                yield
        except RunError:
            self._abort()
            raise

    @contextlib.contextmanager
    def collective(self) -> Generator[None]:
        """Like `_stepping`, for a call that all ranks make, such as `consensus()`."""
        self.rank_host.wait_for_device(True)
        with WAITING, self.ending_on_error(), self.checkpoints.collective():
            yield

    @contextlib.contextmanager
    def ending_on_error(self, *, tolerates_failure: bool = False) -> Generator[None]:
        """Stop training on this rank if the body of the `with` statement raises `RunError`.

        Args:
            tolerates_failure: Continue if a rank is missing and the method tolerates that.
        """
        try:
            yield
        except RunError as error:
            survives = tolerates_failure and self.options.method.survives_loss
            if not (survives and isinstance(error, RankGone | RankLeft)):
                self._abort()
            raise

    def _abort(self) -> None:
        """Stop training, give the model and optimizer back to the user, and disconnect.

        This waits for no other rank. It also runs after a normal finish, and may run repeatedly.
        """
        if self._is_released:  # A signal handler has ended the block during the failing call.
            return
        # Stop waiting for the device, because a collective may block its stream forever.
        self.rank_host.wait_for_device(False)
        try:
            if not self._has_restored_optimizer:
                # Use only local state, since other ranks are unreachable. A failed GPU may raise.
                with contextlib.suppress(RuntimeError), self.host.lock:
                    self.restore_optimizer(
                        OptimizerStates.of_copies(self.host.scheduler.nodes.values())
                    )
        finally:  # Clean up even after a second Ctrl-C, and hold back further signals.
            with DeferredSignals(lambda: None):
                if self.phase is not Phase.FINISHED:
                    self.phase = Phase.STOPPED
                self.channel.loop_ended = True
                self.guard.remove()
                self.cleanup.close()
                with contextlib.suppress(RuntimeError):
                    self.trained.binding.release()
                self.host.finish()
                self.host.abort()
                has_failed = self._has_started and self.phase is Phase.STOPPED
                if has_failed and self._stopped_state is None:
                    self._stopped_state = self.checkpoints.capture_stopped_state(
                        self.completed_steps
                    )
                if self.rank_host.backends is not None:
                    self.rank_host.backends.close(succeeded=self.phase is Phase.FINISHED)
                if self.log is not None:
                    self.log.close()

    def _release(self) -> None:
        """Drop all references to the user's objects and to large tensors.

        The parts of a trainer refer to each other, so they are freed only by the garbage collector,
        which may not run until several more models have been trained.
        """
        self._is_released = True
        scheduler = self.host.scheduler
        for rank, node in scheduler.nodes.items():
            node._optimizer = None
            if self.trained.nbytes > COPIED:
                cast(LoopNode, node).free_memory()
                scheduler.mailboxes[rank].by_type.clear()
                for task in scheduler.tasks[rank]:
                    task.waiting = None
        parts = (
            self.trained,
            self._node_factory,
            self.guard,
            self.settings,
            self.gradients,
            self._gradient_check,
        )
        for part in (*parts, self.checkpoints, self.stepper, self.averager, self._discarded):
            vars(part).clear()
        self.membership.release()
        del self.optimizer, self._proxy, self._unstepped
