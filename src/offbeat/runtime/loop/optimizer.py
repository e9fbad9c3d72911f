"""The optimizer returned by `distribute`."""

from __future__ import annotations

import contextlib
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable, Generator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, NoReturn, Self

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from ...cluster import AllReduce
from ...collectives import require_carried
from ...core.method import Method
from ...core.node import Node
from ...core.suspensions import GradientRequest
from ...system.allocator import keep_freed_memory
from ...system.signals import DeferredSignals
from ...tensors.fast_paths import is_observed
from ...tensors.parameters import PiecewiseVector
from ...util.errors import RunError
from ...util.notices import NOTICE, say
from ..engine.tasks import Task
from ..launch.rendezvous import Rendezvous
from ..training.gradient_backends import EvaluationBuffer
from ..worker.devices import as_in_any_thread, make_present
from .checkpointing import Checkpoints
from .consensus import common_model
from .gradient_log import GradientLog
from .gradients import UserGradients
from .guard import Guard
from .hyperparameters import NO_NEW_GROUPS, Settings
from .nodes import Team
from .optimizer_state import Memories, memories, remember_alike, take_over
from .protocol.channel import RankGone, RankLeft
from .startup import Terms, begin_alike, connected, require_possible
from .trained_parameters import Trained, overwrite


class DistributedOptimizer(Optimizer):
    """An optimizer whose `step` runs one step of a distributed training method.

    Create it with `offbeat.distribute` and use it as a context manager. On exit, the rank keeps
    serving the other ranks until they finish, then loads the consensus model into the module.

    `param_groups` is shared with the wrapped optimizer, so a learning rate scheduler can be
    attached to either. Creating this optimizer also configures the process's allocator to retain
    freed memory for reuse.

    Attributes:
        rank: The rank of this process.
        world_size: The number of ranks in the job.
    """

    _step_supports_amp_scaling = True
    """A GradScaler calls `step` also when gradients have overflowed here: others have to know."""

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizer,
        method: Method,
        *,
        scaler: GradScaler | None,
        clip_norm: float | None,
        seed: int,
        record: Path | None,
        timeout: float,
        all_reduce: AllReduce,
    ) -> None:
        if clip_norm is not None and not clip_norm > 0:
            raise ValueError(f"clip_norm is {clip_norm:g}; it must be positive")
        if timeout <= 0:
            raise ValueError(f"timeout is {timeout:g}; it must be positive, in seconds")
        self._trained = Trained(module, optimizer)
        self._user = optimizer
        self.buffer = EvaluationBuffer(self._trained)
        keep_freed_memory()
        job = Rendezvous.of_job(timeout)
        self.rank, self.world_size = job.rank, job.size
        require_possible(method, self.world_size)
        require_carried(all_reduce, self.buffer.flat.device)
        self._current: tuple[Task, GradientRequest] | None = None
        self._notice = min(NOTICE, timeout)
        self._ended = self._has_left = self._gave_back = self._shows_common = False
        # The base class's constructor would wrap the groups anew; they stay the user's own.
        self.defaults = optimizer.defaults
        self.param_groups = optimizer.param_groups
        for hooks in ("step", "state_dict", "load_state_dict"):
            for when in ("pre", "post"):
                setattr(self, f"_optimizer_{hooks}_{when}_hooks", OrderedDict[int, Any]())
        self._patch_step_function()
        self._log: GradientLog | None = None
        terms = Terms.of(self._trained, optimizer, method, seed, all_reduce)
        self._local = connected(job, method, terms, record, timeout)
        self.host, self._channel = self._local.host, self._local.channel
        make_present(self.buffer.flat.device, self.host.transport)
        self._guard = Guard(self._trained, optimizer, self.buffer)
        try:
            if record is not None:
                self._log = GradientLog(record, self.rank)
            self._settings = Settings(optimizer, self._local, self._log)
            self._gradients = UserGradients(
                self,
                self._trained,
                self.buffer,
                self._channel,
                self._log,
                scaler=scaler,
                clip_norm=clip_norm,
            )
            self._checkpoints = Checkpoints(
                local=self._local,
                trained=self._trained,
                optimizer=optimizer,
                settings=self._settings,
                gradients=self._gradients,
                is_recorded=record is not None,
                new_nodes=self._new_nodes,
                restart=self._go,
                ending_on_error=self._ending_on_error,
            )
            self._begin(method, seed)
            self._checkpoints.start()
        except BaseException:
            self._abort()
            raise

    # Beginning

    def _begin(self, method: Method, seed: int) -> None:
        begin_alike(self._channel, self.buffer.flat, self._trained.constants())
        if method.replicated:
            remember_alike(self._channel, self._user, self._trained.named)
        self._team = Team(
            self._trained.named, self._user, self.buffer, method, self.world_size, seed
        )
        if self._log is not None:
            self._log.begin(self.buffer.flat)
        for node in self._new_nodes():
            self.host.add(node)
        self._go()

    def _new_nodes(self) -> list[Node]:
        """The worker of this rank, and the servers that live on it."""
        placement = self.host.placement
        ranks = [rank for rank, place in enumerate(placement) if place == self.rank]
        return [self._team.node(rank, self.host) for rank in ranks]

    @property
    def node(self) -> Node:
        """The worker node of this rank."""
        return self.host.scheduler.nodes[self.rank]

    def _go(self) -> None:
        with as_in_any_thread(self.buffer.flat.device):
            self._local.begin(time.monotonic_ns())
            self._go_on(self._awaited(time.monotonic()))

    # Stepping

    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Pass the gradients in `.grad` to the method and block until it needs the next ones.

        Args:
            closure: An optional callable that computes the gradients and returns the loss.

        Returns:
            The result of `closure`, or None.

        Raises:
            RunError: If the method cannot continue because of a failure on this or another rank.
            ValueError: If parameters were frozen, unfrozen, moved or modified inside the block, or
                a parameter group was added.
        """
        if not is_observed(self):
            return self._step(closure)
        return self._observed_step() if closure is None else self._observed_step(closure)

    step.hooked = True  # pyright: ignore[reportFunctionMemberAccess]  # torch shall not do it again.

    def _step(self, closure: Callable[[], Any] | None = None) -> Any:
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._require_going_on("step()")
        assert self._current is not None
        self._user._opt_called = True  # pyright: ignore[reportAttributeAccessIssue]  # For schedulers on it.
        with self._checkpoints.stepping:
            if self._skipped():
                return loss
            self._settings.follow()
            self._guard.require_untouched()
            device = self.buffer.flat.device
            if device.type == "cuda" or torch.is_autocast_enabled(device.type):
                with as_in_any_thread(device):
                    self._hand_over(*self._current, loss)
            else:
                self._hand_over(*self._current, loss)
        return loss

    def _hand_over(self, task: Task, request: GradientRequest, loss: Any) -> None:
        gradient = self._gradients.take(request.step)
        self._current = None
        pieces = weakref.ref(gradient) if isinstance(gradient, PiecewiseVector) else None
        value = float("nan") if loss is None else float(torch.as_tensor(loss).detach())
        host, began = self.host, time.monotonic()
        # Of half a message nobody would know.
        with DeferredSignals(host.transport.wake) as arrived:
            host.fulfil(task, request, gradient, value, host.elapsed)
            del gradient
            asked = self._local.request_unless(arrived, self._notice)
        self._go_on(asked or self._awaited(began))
        # The pieces are `.grad`, which the user's loop will write to again. Under the lock, for the
        # transport's thread may just be stepping who reads them.
        if pieces is not None:
            with self.host.lock:
                if (still_wanted := pieces()) is not None:
                    still_wanted.keep()

    _observed_step = Optimizer.profile_hook_step(_step)

    @property
    def inner(self) -> Optimizer:
        """The wrapped optimizer, available after the `with` block.

        Raises:
            ValueError: If the block has not ended.
        """
        if not self._ended:
            raise ValueError("this optimizer is already distributed; exit its with block first")
        return self._user

    def _require_going_on(self, what: str) -> None:
        if self._has_left:
            raise RunError(
                f"{what} was called after the with block ended; call distribute() again to "
                "continue distributed training, or use optimizer.inner to train locally"
            )
        if self._ended or self._current is None:
            raise RunError(f"{what} was called after an error stopped training on this rank")
        if self._shows_common:
            raise RunError(
                f"{what} cannot be called inside consensus(), while the module holds the "
                "consensus model; exit that block first"
            )

    def _skipped(self) -> bool:
        """Whether the gradients are not handed over, for a GradScaler has found them too large."""
        found: Tensor | float | None = getattr(self, "found_inf", None)
        if found is None:
            return False
        with self._ending_on_error():
            return self._gradients.are_skipped(overflow=bool(found))

    def _go_on(self, asked: tuple[Task, GradientRequest]) -> None:
        """Load the snapshot of the worker's next request into the module."""
        self._current = asked
        snapshot = asked[1].snapshot
        self.buffer.hold(snapshot, again=snapshot is self.node.parameters)
        self._guard.note(self.node.requests)

    def _awaited(self, began: float) -> tuple[Task, GradientRequest]:
        """The worker's next request, for which this rank has waited since `began`."""
        host, due = self.host, self._notice
        while (asked := self._local.await_request(began + due - time.monotonic())) is None:
            with self._ending_on_error():
                self._channel.require_alive()
                waited = time.monotonic() - began
                if waited < due:
                    continue  # A signal came.
                due += self._notice
                waits = "; ".join(host.status().waiting)
                if waited >= self._channel.timeout:
                    raise RunError(f"rank {self.rank} has waited for {waited:.0f} s: {waits}")
            say(f"rank {self.rank} has waited for {waited:.0f} s: {waits}")
        return asked

    def zero_grad(self, set_to_none: bool = True) -> None:
        for _, parameter in self._trained.named:
            if set_to_none:
                parameter.grad = None
            elif parameter.grad is not None:
                parameter.grad.zero_()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        raise ValueError(NO_NEW_GROUPS)

    # Saving

    @property
    def state(self) -> Any:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The optimizer state of each parameter."""
        return self._user.state if self._ended else self._checkpoints.live_state()

    def state_dict(self, *, exact: bool | None = None) -> dict[str, Any]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return a copy of the training state, for `torch.save`. Any rank may call this.

        It contains the trainable parameters, optimizer state and method state. Save
        `model.state_dict()` too for buffers and frozen parameters. If all ranks call this after
        the same number of steps, their results together allow an exact resume. After the `with`
        block, this returns the state dict of the wrapped optimizer.

        Args:
            exact: True requires all ranks to call and returns only the data for an exact resume.
                False omits that data and does not wait for slower ranks. By default it is
                included unless another rank has continued without saving.

        Raises:
            RunError: If a rank has failed or timed out. Training can continue after a failure if
                the method tolerates node failure.
        """
        if self._has_left:
            return self._user.state_dict()
        if self._ended or not self._shows_common:
            self._require_going_on("state_dict()")
        return self._checkpoints.save(exact=exact, in_consensus=self._shows_common)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Resume from a saved state and load its parameters into the module.

        This is a collective. If every rank passes its own state dict from one save at this world
        size, training resumes exactly. Otherwise all ranks continue from the one that rank 0
        passes, which may also come from a plain optimizer or `torch.distributed.checkpoint`.

        Raises:
            ValueError: If the state dict is corrupt, or its checkpoint, method, model or optimizer
                does not match. This rank is left unchanged.
            RunError: If a rank has exited its loop or timed out.
        """
        if self._has_left:
            self._user.load_state_dict(dict(state_dict))
            return
        self._require_going_on("load_state_dict()")
        self._checkpoints.load(state_dict)

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a distributed optimizer is connected to other ranks and cannot be copied or "
            "pickled; save its state_dict() instead"
        )

    # The common model

    @contextlib.contextmanager
    def consensus(self) -> Generator[nn.Module]:
        """Temporarily load the consensus model into the module, for evaluation or export.

        This is a collective: every rank must enter it after the same number of steps. The local
        parameters and buffers are restored on exit. Buffers are not synchronized; with batch norm,
        call `offbeat.reestimate_statistics(model, batches)` inside the block.

        Yields:
            The module passed to `distribute`.
        """
        self._require_going_on("consensus()")
        module = self._trained.whole
        buffers = [buffer.clone() for buffer in module.buffers()]
        with self._ending_on_error(), self._checkpoints.collective():
            self._local.quiescence.settle("consensus()")
            common = common_model(self._channel, "consensus()")
        self._shows_common = True
        try:
            with self.buffer.showing(common):
                yield module
        finally:
            self._shows_common = False
            self._guard.note(self.node.requests)
            for buffer, before in zip(module.buffers(), buffers, strict=True):
                overwrite(buffer, before)

    # The end

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None and not self._ended:
                self._leave()
        finally:
            self._abort()

    def _leave(self) -> None:
        self._ended = True
        self._channel.require_alive()
        with self._checkpoints.collective():
            self._local.departures.leave_loop()
            self._local.quiescence.settle_last("the final synchronization")
            self.buffer.load(common_model(self._channel, "the final synchronization"))
            found = memories(self._channel)
            self._local.departures.hang_up()
        self._give_back(found)
        self._has_left = True

    def _give_back(self, found: Memories) -> None:
        self._gave_back = True
        take_over(self._user, self._trained.named, found)

    @contextlib.contextmanager
    def _ending_on_error(self, *, bears_loss: bool = False) -> Generator[None]:
        """What the ranks cannot settle ends this one's part, and shows as one line.

        Args:
            bears_loss: but not that one of them is missing, if the method goes on without it.
        """
        try:
            yield
        except RunError as error:
            survives = self.host.scheduler.method.survives_loss
            if not (bears_loss and survives and isinstance(error, RankGone | RankLeft)):
                self._abort()
            raise

    def _abort(self) -> None:
        try:
            if not self._gave_back:
                # As the module keeps what was trained; of servers on other ranks nothing is to be
                # had, nor anything of a GPU that has failed.
                with contextlib.suppress(RuntimeError), self.host.lock:
                    self._give_back(Memories.of(self.host.scheduler.nodes.values()))
        finally:  # Also when a second Ctrl-C comes.
            with DeferredSignals(lambda: None):
                self._ended = self._channel.over = True
                self._guard.remove()
                self.host.finish()
                self.host.abort()
                if self._log is not None:
                    self._log.close()
