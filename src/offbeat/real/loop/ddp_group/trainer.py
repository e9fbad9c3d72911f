"""A worker whose ranks each hold the whole model, as under DDP.

The ranks average their gradients. The first rank, the *leader*, runs the method on that mean in a
`MethodTrainer`, and broadcasts the parameters to its *followers* whenever they may have changed.
The worker is thus the same as a single rank with a larger batch, whatever the method and optimizer.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ....encoding import decode, encode
from ....tensors.batch_norm import set_synchronizer
from ....tensors.parameters import Layout
from ....util.errors import Diverged, RunError, TrainingFinished
from ....util.torch_private import FOUND_INF
from ...host.host import Host
from ...rendezvous.rendezvous import Rendezvous
from ..checkpointing import dcp
from ..checkpointing.checkpoints import STATELESS_RANK
from ..checkpointing.optimizer_state import OptimizerStates, load_states
from ..checkpointing.portable import standard_state_dict
from ..method_trainer import MethodTrainer
from ..model.buffers import SharedStatistics, restoring_buffers
from ..model.trained_parameters import EMBEDDED_STATE_KEY, TrainedParameters, settings_of
from ..monitoring.counters import WAITING
from ..options import Options
from ..rank_trainer import Phase, RankTrainer
from ..startup import JobSettings
from ..state_dict import Stateful, is_loader, to_encodable
from ..step.nodes import applies_mean_gradient
from ..worker.siblings import Siblings
from .averaging import WorkerAverager

_FORWARDED_ERRORS = (TrainingFinished, Diverged, RunError, ValueError)
"""Leader exceptions that followers also raise. Followers see any other one as a disconnect."""
_OPEN_TRAINERS: list[DDPGroupTrainer] = []


class DDPGroupTrainer(RankTrainer):
    """The trainer on each rank of such a worker. It forwards calls to the leader's `MethodTrainer`.

    Args:
        job: The rendezvous of this worker's ranks.
        worker: The index of this worker.
        open_trainer: Creates the leader's `MethodTrainer`.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizer,
        proxy: Optimizer,
        options: Options,
        *,
        job: Rendezvous,
        worker: int,
        open_trainer: Callable[[], MethodTrainer],
    ) -> None:
        super().__init__(TrainedParameters(module, optimizer), optimizer, proxy, options)
        self.rank, self.local_rank, self.size = worker, job.rank, 0
        self._job, self._steps, self._has_ddp_wrapper = job, 0, False
        self._require_same_settings()
        self._trainer: MethodTrainer | None = None
        """The method's trainer on the leader, and None on the followers."""
        self._objects: list[Stateful] = []
        """The objects passed to `register_state`, except data loaders."""
        self._restorations = 0
        """The leader's `Membership.restorations` when the followers last copied its state."""
        self._shared_steps = 0
        """The last step count common to all ranks. The script may set `completed_steps` on one."""
        self._consensus_numbers = itertools.count()
        self._siblings = Siblings(job, worker, self.trained.device, options.timeout)
        _OPEN_TRAINERS.append(self)
        try:
            self._run_on_leader(lambda: setattr(self, "_trainer", open_trainer()))
            self._begin()
        except BaseException:
            self._abort()
            raise

    def _require_same_settings(self) -> None:
        job, options = self._job, self.options
        if callable(getattr(self.optimizer, "eval", None)):
            raise ValueError(
                f"{type(self.optimizer).__name__}.eval() would change the model of one rank only, "
                "because the first rank of a worker holds its optimizer state; use another "
                "optimizer, or ranks_per_worker=1"
            )
        settings = JobSettings.of(self.trained, self.optimizer, options.method, options.seed, "")
        try:
            settings.require_equal(
                decode(job.share("terms", encode(settings)), (JobSettings, Layout)), job.rank
            )
        except RunError as error:
            job.refuse("machine", text := f"within worker {self.rank}, {error}")
            raise RunError(text) from None

    def _begin(self) -> None:
        """Copy the leader's model and hyperparameters to the followers, and start averaging."""
        trained = self.trained
        if self._trainer is None:  # Only the leader keeps optimizer and method state.
            self.optimizer.param_groups[0].pop(EMBEDDED_STATE_KEY, None)
            for parameter in trained.parameters:
                self.optimizer.state.pop(parameter, None)
        self._share_model([p for p in trained.module.parameters() if p.device == trained.device])
        self._share_settings()
        set_synchronizer(trained.module, None)
        self._has_global_mean = False
        """Whether `.grad` holds the mean of all workers, rather than only of this one's ranks."""
        averager = WorkerAverager(
            trained,
            self._siblings,
            communicating=self._aborting_on_error,
            after_backward=self._on_backward,
        )
        self._install_hooks(averager, has_peers=True)
        self._disable_ddp(self._on_ddp_wrapper)
        if self._steps:
            self.mark_stepped()

    def _on_ddp_wrapper(self, ranks: int, is_new: bool) -> None:
        self._has_ddp_wrapper = True
        if is_new and self._trainer is not None:
            self._trainer.guard.expects_write = True  # DDP's constructor broadcasts the parameters.

    # Following the leader

    @property
    def _leader(self) -> MethodTrainer:
        if self._trainer is None:
            raise RunError("only the first rank of a worker runs the method; check local_rank")
        return self._trainer

    def _run_on_leader(
        self, action: Callable[[], Any], call: str | None = None, expected: Any = None
    ) -> Any:
        """Run `action` on the leader. All ranks return its result or raise its error.

        The followers also copy the leader's world size, step count, consensus ranks and phase.

        Args:
            call: The name of a call that is made in every step. Such a call needs only one
                collective if it has its usual outcome.
            expected: The usual result of that call, which must be the same on all ranks.
        """
        result = failure = status = None
        try:
            if self.local_rank == 0:
                result = action()
        except _FORWARDED_ERRORS as error:
            failure = error
        except BaseException:
            self._abort()
            raise
        if (trainer := self._trainer) is not None:
            status = (
                trainer.size,
                trainer.completed_steps,
                trainer.consensus_ranks,
                trainer.phase.name,
            )
        matches = (i for i, kind in enumerate(_FORWARDED_ERRORS) if isinstance(failure, kind))
        outcome: Any = result, status, next(matches, None), str(failure)
        result, status, error_index, text = self._share_outcome(outcome, call, expected)
        if status is not None:
            self.size, self._steps, self.consensus_ranks, phase = status
            self.phase, self._shared_steps = Phase[phase], self._steps
        if error_index is not None:
            raise failure or _FORWARDED_ERRORS[error_index](text)
        return result

    def _share_outcome(self, outcome: Any, call: str | None, expected: Any) -> Any:
        """Return the leader's `outcome`: its result, status, kind of error and error message."""
        # All ranks can predict the usual outcome. The barrier tells them whether the leader's
        # differs, and only then is it broadcast.
        usual_steps = self._shared_steps + 1 if call == "step()" else self._shared_steps
        usual_status = self.size, usual_steps, self.consensus_ranks, self.phase.name
        usual = expected, usual_status, None, "None"  # The last two stand for no failure.
        is_leader = self.local_rank == 0
        timeout = None if is_leader else math.inf  # Followers wait however long `action` takes.
        with self._aborting_on_error():
            is_usual = call is not None and not self._siblings.barrier(
                call, is_leader and outcome != usual, timeout
            )
            return usual if is_usual else self._siblings.share(outcome)

    def _call(
        self, name: str, action: Callable[[MethodTrainer], Any], timeout: float | None = None
    ) -> Any:
        """Wait until all ranks have made the call `name`, then run `action` on the leader."""
        with self._aborting_on_error():
            self._siblings.barrier(name, timeout=timeout)
        return self._run_on_leader(lambda: action(self._leader))

    @contextlib.contextmanager
    def _aborting_on_error(self) -> Generator[None]:
        """Take the whole worker out of the job if its ranks fail to communicate."""
        try:
            with WAITING:
                yield
        except BaseException:
            self._abort()
            raise

    def _share_parameters(self, parameters: Sequence[Tensor] | None = None) -> None:
        with self._aborting_on_error():
            self._siblings.share_tensors([p.data for p in parameters or self.trained.parameters])

    def _share_model(self, parameters: Sequence[Tensor] | None = None) -> None:
        """Broadcast the leader's buffers and these parameters, by default the trained ones."""
        module = self.trained.module
        self._share_parameters(parameters)
        with self._aborting_on_error():
            self._siblings.share_buffers([b for b in module.buffers() if b.layout == torch.strided])

    def _share_settings(self) -> None:
        settings = self._run_on_leader(lambda: settings_of(self.optimizer))
        for group, values in zip(self.optimizer.param_groups, settings, strict=True):
            group.update({k: v for k, v in values.items() if not isinstance(group.get(k), Tensor)})

    def _share_open_trainers(self) -> None:
        """Broadcast the parameters of all open trainers, since `join` may have stepped them all."""
        for other in _OPEN_TRAINERS:
            if other.phase is Phase.TRAINING:
                other._share_parameters()

    # The attributes of a `RankTrainer`

    @property
    def completed_steps(self) -> int:
        return self._steps

    @completed_steps.setter
    def completed_steps(self, steps: int) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self._steps = steps
        if self._trainer is not None:
            self._trainer.completed_steps = steps

    @property
    def host(self) -> Host:  # pyright: ignore[reportIncompatibleVariableOverride]
        return self._leader.host

    # Training

    def _on_backward(self) -> None:
        self._has_global_mean, options = False, self.options
        if options.sync_gradients or (options.follows_wrapper and self._has_ddp_wrapper):
            self.average_gradients()
        elif (
            options.sync_gradients is None
            and self.size > 1
            and applies_mean_gradient(options.method)
        ):
            self.averager.remember(self.trained.parameters)

    def _average_within_worker(self) -> None:
        if not self.averager.is_averaged:
            self._has_global_mean = False
            self.averager.average()

    def average_gradients(self) -> None:
        self._average_within_worker()
        if self._has_global_mean or not applies_mean_gradient(self.options.method):
            return
        trained = self.trained

        def average_across_workers() -> list[int]:
            self._leader.average_gradients()
            return trained.missing(has_data=True)

        missing = self._run_on_leader(average_across_workers, "average_gradients()", expected=[])
        with self._aborting_on_error():
            self._siblings.share_tensors(tensors := trained.gradients())
        trained.set_gradients(tensors, missing)
        self._has_global_mean = True

    def step(self, loss: Any) -> bool:
        self.mark_stepped()
        self._average_within_worker()
        if not self._has_global_mean:
            channel = None if self._trainer is None else self._trainer.channel
            self.averager.require_unchanged(self._proxy, channel)
        found_inf: Tensor | None = getattr(self._proxy, "found_inf", None)
        # If the gradients of any rank have overflowed, the whole worker counts as overflowed.
        if found_inf is not None:
            with self._aborting_on_error():
                if self._siblings.barrier("step() with a GradScaler", bool(found_inf)):
                    vars(self._proxy)["found_inf"] = 1.0
        is_taken, restorations = self._run_on_leader(
            lambda: (self._leader.step(loss), self._leader.membership.restorations),
            "step()",
            expected=(True, self._restorations),
        )
        # Count the step only now, because the loop may discard a step that raised an error.
        self._discarded.begin_step()
        self.averager.consume()
        self._share_parameters()
        # With `min_workers`, the leader may have taken over a peer's buffers and objects.
        if restorations != self._restorations:
            self._restorations = restorations
            self._share_model()
            self._share_objects(self._objects)
        # Tell this rank's scaler that the step was skipped, so that it lowers its scale too.
        if not is_taken and found_inf is not None and (scaler := self.options.scaler) is not None:
            for flag in FOUND_INF.of(scaler)(self._proxy).values():
                flag.fill_(1.0)
        return is_taken

    def discard_gradients(self) -> None:
        if self.phase is not Phase.TRAINING:
            return
        # Averaged gradients are non-finite on all ranks or on none.
        is_averaged, self.averager.is_averaged = self.averager.is_averaged, False
        if self._discarded.discards_whole_step() and is_averaged:
            self._call("zero_grad()", lambda trainer: trainer.discard_gradients())
            self._share_parameters()
        elif self._trainer is not None:
            self._trainer.discard_gradients(may_step=False)

    def require_joinable(self) -> None:
        if not self.has_ended:
            self._run_on_leader(lambda: self._leader.require_joinable())

    def join(self) -> None:
        self._call("join()", lambda trainer: trainer.join())
        self._share_open_trainers()

    # Changing the set of trained parameters

    def require_restartable(self, change: str) -> None:
        self._call("add_param_group()", lambda trainer: trainer.require_restartable(change))

    def restarted(self) -> DDPGroupTrainer:
        self._call("a restart", lambda trainer: setattr(self, "_trainer", trainer.restarted()))
        self.cleanup.close()
        self.trained = TrainedParameters(
            self.trained.module, self.optimizer, kept=self.trained.parameters
        )
        self._begin()
        return self

    # Saving

    def live_state(self) -> Mapping[Tensor, Any]:
        if not dcp.is_called_by_dcp():
            return {} if self._trainer is None else self._trainer.live_state()
        parameters = self.trained.parameters
        states = self._call("DCP", lambda trainer: [*map(trainer.live_state().get, parameters)])
        return dict(zip(parameters, states, strict=True))

    def state_dict(self, *, exact: bool | None) -> dict[str, Any]:
        if dcp.is_called_by_dcp():  # DCP needs the same state dict on all ranks.
            return self._call("DCP", lambda trainer: trainer.state_dict(exact=exact))
        if self._trainer is not None:
            return self._trainer.state_dict(exact=exact)
        return standard_state_dict(self.optimizer) | {STATELESS_RANK: True}

    def register_state(self, name: str, stateful: Stateful) -> bool:
        if is_loaded := self._run_on_leader(lambda: self._leader.register_state(name, stateful)):
            self._share_objects([stateful])
        if not is_loader(stateful):
            self._objects.append(stateful)
        return is_loaded

    def _share_objects(self, objects: Sequence[Stateful]) -> None:
        states = self._run_on_leader(
            lambda: encode([each.state_dict() for each in objects], to_encodable)
        )
        if self._trainer is None:
            for each, state in zip(objects, decode(states, device="cpu"), strict=True):
                each.load_state_dict(state)
        self._share_settings()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self._call("load_state_dict()", lambda trainer: trainer.load_state_dict(state_dict))
        self._share_parameters()
        self._share_settings()

    # The consensus model

    @contextlib.contextmanager
    def consensus(self) -> Generator[nn.Module]:
        module, parameters = self.trained.module, self.trained.parameters
        self._call("consensus()", lambda trainer: trainer.join())
        self._share_open_trainers()
        with contextlib.ExitStack() as stack:
            # Ranks leave this context at different times, so a follower restores its own model.
            if self._trainer is None:
                stack.enter_context(restoring_buffers(module))
                for parameter in parameters:
                    stack.callback(parameter.data.copy_, parameter.data.clone())

            def enter() -> None:
                stack.enter_context(self._leader.consensus())

            self._run_on_leader(enter)
            stack.enter_context(self.averager.paused())
            try:
                self._share_consensus()
                yield module
            finally:
                set_synchronizer(module, None)
                if not self.has_ended:
                    self.phase = Phase.TRAINING

    def _share_consensus(self) -> None:
        """Broadcast the consensus model, and route re-estimated statistics through the leader."""
        self._share_model()
        within_worker = SharedStatistics(self._job, str(next(self._consensus_numbers)))
        across_workers = None if self._trainer is None else self._trainer.statistics

        @contextlib.contextmanager
        def synchronize(statistics: Sequence[Tensor]) -> Generator[None]:
            with within_worker(statistics), (across_workers or contextlib.nullcontext)(statistics):
                yield

        set_synchronizer(self.trained.module, synchronize)

    # Finishing

    def end(self, *, succeeded: bool) -> None:
        try:
            if succeeded and not self.has_ended:
                self._call("close()", lambda trainer: trainer.end(succeeded=True), math.inf)
                self._share_consensus()
                self._share_optimizer()
                self._siblings.close(succeeded=True)
        finally:
            self._abort()
            # Drop the references to the user's objects, so that they are freed promptly.
            for name in ("trained", "averager", "_discarded", "_proxy", "_unstepped", "_objects"):
                vars(self).pop(name, None)

    def _share_optimizer(self) -> None:
        """Give the followers the trained optimizer state, one parameter at a time."""
        self._share_settings()
        named, state = self.trained.named, self.optimizer.state
        states = OptimizerStates({name: state[p] for name, p in named if p in state})
        parts = states.split(omitted=[])
        while (part := self._run_on_leader(lambda: next(parts, None))) is not None:
            if self._trainer is None:
                load_states(self.optimizer, named, part)

    def _abort(self) -> None:
        if self.phase is not Phase.FINISHED:
            self.phase = Phase.STOPPED
        if self in _OPEN_TRAINERS:
            _OPEN_TRAINERS.remove(self)
            self.cleanup.close()
            self._siblings.close(succeeded=False)
            if self._trainer is not None:
                self._trainer.end(succeeded=False)
