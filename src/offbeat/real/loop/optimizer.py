"""The optimizer returned by `distribute`.

It presents the `torch.optim` interface and delegates the training to a `RankTrainer`, which it
replaces when parameters are added. It also owns the features that outlast such a restart: shared
batches, balanced batches and monitoring.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self, cast

import torch
from torch import nn
from torch.distributed import PrefixStore
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from ...core.method import Method
from ...core.node import Node
from ...methods.elastic import min_workers_of
from ...util.errors import RunError
from ...util.private_names import require
from ...util.torch_private import (
    STEP_UNSCALES_GRADIENTS,
    enable_hooks,
    has_step_hooks,
    hooks_of,
    is_profiling,
)
from ..host.host import Host
from ..rendezvous.rendezvous import Rendezvous
from ..rendezvous.separate import as_one_job
from ..rendezvous.store import find_store
from ..rendezvous.torchrun import Rank, is_single_rank
from . import at_exit
from .balancing.settings import Balance, require_balanceable
from .membership import FixedMembership
from .method_trainer import Membership, MethodTrainer
from .model.dtensors import worker_mesh
from .model.trained_parameters import require_types
from .monitoring.counters import STEP_OBSERVERS, Counters
from .options import Options
from .rank_trainer import Phase, RankTrainer
from .sharing.iterables import Shared
from .sharing.job import SharingJob
from .sharing.loop import OPEN_LOOPS, require_outside_loop, step_context
from .state_dict import Stateful
from .worker.layout import split_into_workers, with_worker_size, worker_rendezvous

if TYPE_CHECKING:
    from .balancing.balancer import Balancer


class DistributedOptimizer(Optimizer):
    """An optimizer whose `step` runs one step of a distributed training method.

    Create it with `offbeat.distribute`. It finishes at the end of its `with` block, in `close` or
    when the program exits: the rank serves the other ranks until they finish too, then loads the
    consensus model into the module.

    `param_groups` is shared with the wrapped optimizer, so a learning rate scheduler can be
    attached to either. Other public attributes, such as a schedule-free optimizer's `eval`, are
    forwarded to the wrapped optimizer.

    Attributes:
        rank: The index of this worker. Unless workers have several ranks, it is the process's rank.
        world_size: The number of workers.
        local_rank: The index of this process within its worker.
        step_was_skipped: Whether the last `step` was skipped because gradients overflowed.
    """

    _step_supports_amp_scaling = True
    """Makes a GradScaler call `step` even after an overflow, so that other ranks can be told."""

    def __init__(
        self, module: nn.Module, optimizer: Optimizer, method: Method, **options: Any
    ) -> None:
        checked_options = Options(method=method, **options)
        require(STEP_UNSCALES_GRADIENTS)
        self._user_optimizer = optimizer
        # Do not call the base class's constructor, which would create new groups and state.
        self.defaults = getattr(optimizer, "defaults", {})
        enable_hooks(self)
        self._trainer, all_ranks = _open_trainer(module, optimizer, self, checked_options)
        self.rank, self.world_size = self._trainer.rank, self._trainer.size
        self._sharing = SharingJob(
            method=method, ranks=all_ranks, worker=self.rank, workers=self.world_size
        )
        self.local_rank, self.step_was_skipped = self._trainer.local_rank, False
        self._counters, self._monitor = Counters(), None
        self._balancer: Balancer | None = None
        output = checked_options.output
        if output is not None and all_ranks is not None and self.local_rank == 0:
            from .monitoring.monitor import Monitor

            try:
                arguments = all_ranks, method, optimizer, output, self.rank, self.world_size
                self._monitor = Monitor(*arguments, has_resumed=self.completed_steps > 0)
            except BaseException:
                self._trainer.end(succeeded=False)
                raise
        at_exit.register(self._end)

    def __getattr__(self, name: str) -> Any:
        # A GradScaler sets and deletes `found_inf` and `grad_scale` here, so never forward them.
        if name.startswith("_") or name in ("found_inf", "grad_scale"):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self._user_optimizer, name)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return self._user_optimizer.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self._user_optimizer.param_groups = groups

    @property
    def completed_steps(self) -> int:
        """The number of steps so far, including skipped ones.

        It continues from a loaded state dict or, with `min_workers`, from the job that this rank
        joined.
        """
        return self._trainer.completed_steps

    @completed_steps.setter
    def completed_steps(self, steps: int) -> None:
        self._trainer.completed_steps = steps

    @property
    def consensus_ranks(self) -> list[int]:
        """The workers that contributed to the latest consensus model."""
        return self._trainer.consensus_ranks

    @property
    def has_final_consensus(self) -> bool:
        """Whether the block has ended with the consensus model, rather than after an error."""
        return self._trainer.phase is Phase.FINISHED

    @property
    def host(self) -> Host:
        """The runtime of this rank's worker and servers."""
        return self._trainer.host

    @property
    def node(self) -> Node:
        """The worker node of this rank."""
        return self._trainer.node

    @property
    def rendezvous(self) -> Rendezvous | None:
        """All ranks of the job and their store, or None if the method has `min_workers`."""
        return self._sharing.ranks

    @property
    def inner(self) -> Optimizer:
        """The wrapped optimizer, available once distributed training has finished.

        Raises:
            ValueError: If it has not.
        """
        if not self._trainer.has_ended:
            raise ValueError(
                "this optimizer is already distributed; exit its with block or call close() first"
            )
        return self._user_optimizer

    # Stepping

    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Pass the gradients in `.grad` to the method and block until it needs the next ones.

        Args:
            closure: An optional callable that computes the gradients and returns the loss.

        Returns:
            The result of `closure`, or None.

        Raises:
            RunError: If the method cannot continue because of a failure on this or another rank,
                or, without `min_workers`, if a gradient is not finite.
            ValueError: If a parameter was moved or converted, or the job cannot honor a change to
                the parameters.
        """
        # Skip PyTorch's step wrapper: with cold CPU caches it doubles a small model's step time.
        if not (has_step_hooks(self) or is_profiling()):
            return self._step(closure)
        return self._observed_step() if closure is None else self._observed_step(closure)

    step.hooked = True  # pyright: ignore[reportFunctionMemberAccess]  # PyTorch must not wrap it.

    def _step(self, closure: Callable[[], Any] | None = None) -> Any:
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        trainer = self._current_trainer("step()")
        if not (OPEN_LOOPS or STEP_OBSERVERS or self._sharing.schedule):
            # No sharing or monitoring.
            self.step_was_skipped = not trainer.step(loss)
            return loss
        with step_context(self._user_optimizer, self._sharing) as is_surplus:
            if is_surplus:  # Another worker has already trained on this batch; see `BatchLoop`.
                self.step_was_skipped = False
                return loss
            if STEP_OBSERVERS:
                self._counters.before_step(self.host)
            self.step_was_skipped = not trainer.step(loss)
            if STEP_OBSERVERS:
                sent, staleness, recorded = self._counters.after_step(self.host)
                for observer in STEP_OBSERVERS:
                    observer(self._user_optimizer, sent, staleness, recorded)
        return loss

    _observed_step = Optimizer.profile_hook_step(_step)  # Also runs step hooks and the profiler.

    def _current_trainer(self, what: str) -> RankTrainer:
        """Return the trainer, after restarting it if the optimizer has new parameters."""
        self._trainer.require_training(what)
        if self._trainer.trained.describe_new_parameters() is not None:
            require_outside_loop("step() with new parameters")
            old_host = self.host if self.local_rank == 0 else None
            self._trainer = self._trainer.restarted()
            if old_host is not None:
                self._counters.carry_over(old_host)
        return self._trainer

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients.

        If the loop skips `step` because its gradients are not finite, and other ranks wait for that
        step, this call takes the step without gradients.
        """
        self._trainer.discard_gradients()
        if not set_to_none:
            self._user_optimizer.zero_grad(set_to_none=False)
        elif getattr(self._user_optimizer.zero_grad, "__func__", None) is Optimizer.zero_grad:
            # Inline `Optimizer.zero_grad`, whose profiler and compiler calls dominate its time.
            for group in self._user_optimizer.param_groups:
                for parameter in group["params"]:
                    parameter.grad = None
        else:
            self._user_optimizer.zero_grad()  # Some wrappers take no argument.

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group and restart the method from the consensus. All ranks must call it.

        Raises:
            ValueError: If the job is recorded or has `min_workers`.
        """
        if self._trainer.phase is Phase.FINISHED:
            self._user_optimizer.add_param_group(param_group)
            return
        self._trainer.require_training("add_param_group()")
        self._trainer.require_restartable("a new parameter group")
        self._user_optimizer.add_param_group(param_group)
        self._current_trainer("add_param_group()")

    def share(self, items: DataLoader[Any] | range) -> Shared:
        """Return an iterable that gives faster workers more items, so none waits for a slow one.

        All ranks must run the same shared loops in the same order, without a collective inside.

        Args:
            items: A `DataLoader` with a `DistributedSampler`, or a `range` of steps. With a loader,
                a worker gets its own batches, then those that others have not reached, and the
                learning rate follows the whole job's progress. With a range, each number is yielded
                `world_size` times across all workers, so one worker may skip or repeat it.

        Raises:
            TypeError: If `items` is neither.
            ValueError: If the loader has another sampler, or the method's workers wait for each
                other.
        """
        self._trainer.require_training("share()")
        return Shared(items, self._sharing)

    def balance[Loader: DataLoader[Any]](
        self,
        loader: Loader,
        *,
        speeds: Sequence[float] | None = None,
        max_batch_size: int | None = None,
        loss: Literal["mean", "sum"] | None = None,
    ) -> Loader:
        """Divide each step's samples among the ranks in proportion to their speeds.

        Every rank takes the same steps as before, and each step uses the same samples. The loader
        is balanced until the block ends. If it cannot be, rank 0 says why and batches stay equal.

        Args:
            loader: A `DataLoader` of a map-style dataset, which must be the same on all ranks.
            speeds: The relative speed of each rank. By default they are measured while training.
            max_batch_size: The largest batch that a rank may get.
            loss: Whether the loss is a mean or a sum over the batch. By default, that is read from
                the autograd graph.

        Returns:
            `loader`.

        Raises:
            TypeError: If `loader` is not a `DataLoader`.
            ValueError: If the method is asynchronous or has `min_workers`, the model is sharded, or
                the settings are invalid or differ from those of an earlier call.
        """
        from .balancing.balancer import Balancer

        self._trainer.require_training("balance()")
        if not isinstance(cast(object, loader), DataLoader):
            raise TypeError(f"balance() takes a DataLoader, got {type(loader).__name__}")
        fixed_speeds = None if speeds is None else tuple(speeds)
        settings = Balance(speeds=fixed_speeds, max_batch_size=max_batch_size, loss=loss)
        options, trained, job = self._trainer.options, self._trainer.trained, self.rendezvous
        require_balanceable(options.method)
        if job is None or options.mesh is not None or trained.mesh is not None:
            raise ValueError("balance() does not support min_workers or a sharded model; omit it")
        if self._balancer is None:
            store, worker_size = PrefixStore("balance", job.store), job.size // self.world_size
            ranks = Rank(rank=job.rank, size=job.size, store=store)
            self._balancer = Balancer(ranks, settings, options.method, worker_size)
            self._balancer.add_model(trained.module)
        self._balancer.add_loader(loader, settings)
        return loader

    def stats(self) -> dict[str, float]:
        """Return this worker's current statistics, without communicating.

        Returns:
            A dict in which `steps` is `completed_steps`, and `seconds`, `wait_seconds` and `bytes`
            are totals since training started. `learning_rate` is the latest one. With `out`, `loss`
            and `staleness` describe the latest step, and rank 0 has the latest `consensus`
            distance. Unknown values are NaN. Values of `node.record` are included.
        """
        figures = self._counters.totals(self.host if self.local_rank == 0 else None)
        rate = float(self.param_groups[0].get("lr") or 0)
        latest = {} if self._monitor is None else self._monitor.latest_figures()
        return {"steps": self.completed_steps, **figures, "learning_rate": rate} | latest

    def average_gradients(self) -> None:
        """Replace `.grad` with the mean of all ranks now, for example to clip it.

        This is a collective under `AllReduceSGD`, whose next `step()` then does not communicate.
        Under other methods it does nothing, so that clipping acts on the local gradient.

        Raises:
            ValueError: If `clip_norm` or `record` was passed to `distribute`.
        """
        trainer = self._current_trainer("average_gradients()")
        trainer.options.require_averageable()
        trainer.average_gradients()

    def no_sync(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which backward accumulates locally despite `sync_gradients`."""
        return self._trainer.no_sync()

    def join(self) -> contextlib.AbstractContextManager[None]:
        """On exit, take steps without gradients until all ranks have run out of data.

        Wrap an epoch in this if loaders are uneven and a collective or a checkpoint follows.
        `consensus()` and the end of the block do not need it. Asynchronous methods ignore it.
        """
        self._trainer.require_joinable()
        return self._joining()

    @contextlib.contextmanager
    def _joining(self) -> Generator[None]:
        yield
        self._trainer.require_training("join()")
        if self._balancer is not None:
            self._balancer.leave()
        self._trainer.join()

    @contextlib.contextmanager
    def consensus(self) -> Generator[nn.Module]:
        """Temporarily load the consensus model into the module, for evaluation or export.

        This is a collective: every rank must enter it. All ranks get rank 0's buffers or, if a
        synchronous method's inputs were uneven, those of the rank that trained longest. The local
        parameters and buffers are restored on exit.

        Yields:
            The module passed to `distribute`.
        """
        require_outside_loop("consensus()")
        self._trainer.require_training("consensus()")
        with self._trainer.consensus() as module:
            yield module

    # Saving

    @property
    def state(self) -> Any:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The optimizer state of each parameter."""
        trainer = self._trainer
        return self._user_optimizer.state if trainer.has_ended else trainer.live_state()

    def state_dict(self, *, exact: bool | None = None) -> dict[str, Any]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return a copy of the training state, for `torch.save`. Any rank may call this.

        It contains the trainable parameters, optimizer state and method state. Save
        `model.state_dict()` too for buffers and frozen parameters. If all ranks call this after
        the same number of steps, their results together allow an exact resume. After the `with`
        block, this returns the state dict of the wrapped optimizer.

        It also works in a signal handler, and after an error or an interrupt has stopped training.

        Args:
            exact: True requires all ranks to call and returns only the data for an exact resume.
                False omits that data and does not wait for slower ranks. By default it is
                included unless another rank has continued without saving, or is gone.

        Raises:
            RunError: If a rank has timed out or, with `exact=True`, has failed. Training can
                continue after a failure if the method tolerates node failure.
        """
        if self._trainer.phase is Phase.FINISHED:
            return self._user_optimizer.state_dict()
        if exact:
            require_outside_loop("state_dict(exact=True)")
        for hook in hooks_of(self, "state_dict", "pre"):
            hook(self)
        saved = self._trainer.state_dict(exact=exact)
        for hook in hooks_of(self, "state_dict", "post"):
            saved = hook(self, saved) or saved
        return saved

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
        if self._trainer.phase is Phase.FINISHED:
            self._user_optimizer.load_state_dict(dict(state_dict))
            return
        require_outside_loop("load_state_dict()")
        trainer = self._current_trainer("load_state_dict()")
        for hook in hooks_of(self, "load_state_dict", "pre"):
            state_dict = dict(state_dict)
            state_dict = hook(self, state_dict) or state_dict
        trainer.load_state_dict(state_dict)
        if self._monitor is not None:
            self._monitor.note_resume()
        for hook in hooks_of(self, "load_state_dict", "post"):
            hook(self)

    def register_state(self, name: str, stateful: Stateful) -> None:
        """Include a scheduler, data loader or other object in the state that a joining rank gets.

        Call this on all ranks before the first step. On a rank that has joined a job with
        `min_workers`, it loads the peer's state into the object. Otherwise it changes nothing.
        `state_dict()` does not include registered objects.

        Args:
            name: Identifies the object across ranks.
            stateful: Has `state_dict` and `load_state_dict`. The state of an iterable, such as a
                data loader, is copied during a step, and that of other objects before the next one.

        Raises:
            TypeError: If the object lacks one of these methods.
            ValueError: If the name is in use or unknown to the peer, or the state dict holds more
                than tensors, arrays, numbers, strings, containers and dataclasses.
        """
        if not isinstance(cast(object, stateful), Stateful):
            raise TypeError(
                f"{name!r} is a {type(stateful).__name__}, which lacks state_dict() or "
                "load_state_dict(); for a data loader, use torchdata's StatefulDataLoader"
            )
        self._trainer.require_training("register_state()")
        self._trainer.register_state(name, stateful)

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a distributed optimizer is connected to other ranks and cannot be copied or "
            "pickled; save its state_dict() instead"
        )

    # Finishing

    def close(self) -> None:
        """Finish distributed training, as the end of a `with` block does. All ranks must call it.

        It is called when the program exits. Call it earlier to use the consensus model.
        """
        self._end(True)

    def __enter__(self) -> Self:
        at_exit.unregister(self._end)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._end(error is None)

    def _end(self, succeeded: bool) -> None:
        """End the block. `SharingJob.finish` ends the trainer, even if nothing was shared."""
        at_exit.unregister(self._end)
        exception = sys.exception()
        # The error for the job's record. It is cleared below if training finishes.
        error = exception.as_note() if isinstance(exception, RunError) else "the script failed"
        try:
            if self._balancer is not None:
                self._balancer.leave()
            if self._monitor is not None and succeeded:
                self._monitor.send_last_report()
            self._sharing.finish(self._trainer, succeeded=succeeded)
            if self.has_final_consensus:
                error = None
        finally:
            if self._monitor is not None:
                self._monitor.close(error)
            if (balancer := self._balancer) is not None:
                self._balancer = None
                balancer.close(succeeded=succeeded)


def _open_trainer(
    module: nn.Module, optimizer: Optimizer, wrapper: Optimizer, options: Options
) -> tuple[RankTrainer, Rendezvous | None]:
    """Connect to the other ranks and start the method. This is a collective.

    Returns:
        The trainer, and the `Rendezvous` of all ranks, which is None with `min_workers`.
    """
    require_types(module, optimizer)
    arguments = module, optimizer, wrapper
    has_min_workers = min_workers_of(options.method) is not None
    with as_one_job(is_elastic=has_min_workers) as launched:
        options = with_worker_size(options, worker_mesh(module.parameters()), launched)
        membership: Membership = FixedMembership()
        if has_min_workers and not is_single_rank():
            from .elastic.membership import ElasticMembership

            membership = ElasticMembership()
        if (worker_size := options.ranks_per_worker or 1) == 1:
            return MethodTrainer(*arguments, options, membership), membership.all_ranks
        # Each worker has several ranks, and only the first of them, its leader, runs the method.
        from .ddp_group.trainer import DDPGroupTrainer

        all_ranks = None
        if membership.is_elastic:
            connect = find_store(options.timeout, options.access)
            worker, worker_ranks = worker_rendezvous(connect, worker_size, options.timeout)
        else:
            all_ranks = Rendezvous.of_job(options.timeout, options.access)
            worker_ranks, leaders = split_into_workers(all_ranks, worker_size)
            worker, membership = leaders.rank, FixedMembership(leaders)
        open_leader = functools.partial(MethodTrainer, *arguments, options, membership)
        trainer = DDPGroupTrainer(
            *arguments, options, job=worker_ranks, worker=worker, open_trainer=open_leader
        )
        return trainer, all_ranks
