"""The entry point of balanced batches, which give faster ranks more of each step's samples.

`optimizer.balance()` and `offbeat launch --balance-batches` create a `Balancer`. The script *draws*
a batch by calling `next` on its loader. In each backward pass, the balancer finds the loader and
the batch that *feed* it, weights the gradient so that the mean over ranks is unchanged, and times
the step. If `Checks` or another observation shows that unequal batches would break the script,
balancing is turned off with a notice.
"""

from __future__ import annotations

import contextlib
import functools
import time
import weakref
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, dataloader

from ....core.method import Method
from ....tensors.batch_norm import is_batch_norm
from ....util.callers import is_called_from
from ....util.errors import RunError
from ....util.notices import say
from ....util.patches import wrap
from ....util.private_names import require
from ....util.torch_private import KEPT_ITERATOR, LOADER_ITERATOR, disable_dynamo
from ...rendezvous.torchrun import Rank
from ..backward_calls import outermost
from ..collective_calls import CollectiveCall, observe_collectives
from ..monitoring.clock import BusyClock
from ..monitoring.counters import BalancingStatus
from . import loaders
from .agreement import Agreement
from .checks import Checks
from .collectives import STREAK_STEPS, CollectiveWatch, Phase
from .epoch import Epoch, Split
from .settings import Balance, averages_every_gradient
from .terms import Kind

MAX_UNFED_PASSES = 10
"""Balancing is turned off after this many backward passes without a batch from a loader."""
RECENT_STEPS = 5
"""If the script fails within this many steps of a change of sizes, the change is reported."""


class Balancer:
    """Balances the batches of one rank until `close`. The constructor does not communicate.

    It patches `DataLoader.__iter__` to route sample indices through an `Epoch`, and
    `torch.autograd.backward` to weight each gradient by its batch size and to time the step.

    Args:
        worker_size: The number of consecutive ranks that form a worker.
    """

    def __init__(self, job: Rank, settings: Balance, method: Method, worker_size: int) -> None:
        require(KEPT_ITERATOR)
        settings.require_ranks(job.size)
        is_lockstep = averages_every_gradient(method)
        self.settings, self.agreement = settings, Agreement(job, settings, is_lockstep=is_lockstep)
        group_size = job.size if is_lockstep else worker_size
        first_rank = job.rank // group_size * group_size
        self._averaged_ranks = slice(first_rank, first_rank + group_size)
        """The ranks whose gradients are averaged with this one's in every step."""
        self._records_every_rank = worker_size == 1
        """Whether a record of the job has the loss of each rank, not only of a worker's first."""
        self.loaders = None if settings.is_launched else weakref.WeakSet[DataLoader[Any]]()
        """The loaders to balance, or None for all that feed a DDP wrapper."""
        self.loss_weight = 1.0
        """The weight of the latest loss in the mean over all ranks."""
        self.collectives, self._checks = CollectiveWatch(self.agreement), Checks(self.agreement)
        self._bypassing_loader: str | None = None
        """The class of a loader that the script has iterated without `DataLoader.__iter__`."""
        self._first_draws: list[int] = []
        """The cursor's `first_draws` in the last two epochs that have trained."""
        self._iterated_loaders = weakref.WeakSet[DataLoader[Any]]()
        self._training_epoch: Epoch | None = None
        self._drawn_from: dict[Epoch, None] = {}
        """The epochs that have yielded a batch since the last backward pass, in order of use."""
        self._has_forward = False
        self._unfed_passes = self._double_fed_passes = 0
        """The numbers of consecutive backward passes that no loader, or several loaders, fed."""
        self._passes = self._divided_passes = 0
        self._last_change, self._recent_draws = Split(0), 0
        """The latest change of sizes, and for how many more draws a failure is blamed on it."""
        self._last_lap_split: Split | None = None
        self._last_lap_end = time.monotonic()
        self._clock: BusyClock[tuple[Split | None, float]] | None = None
        """Its laps are labeled with the batch's split, and with their seconds including waits."""
        self.cleanup = cleanup = contextlib.ExitStack()
        cleanup.enter_context(observe_collectives(self._on_collective))
        reason = "Exchange the indices of a step's samples between ranks"
        cleanup.enter_context(wrap(DataLoader, "__iter__", self.iterate, reason))
        reason = "Name a loader that replaces `DataLoader.__iter__`"
        iterator_class = LOADER_ITERATOR.of(dataloader)
        cleanup.enter_context(wrap(iterator_class, "__init__", self._create_iterator, reason))
        reason = "Read the loss, and weight the gradient by this rank's share of the samples"
        patch = wrap(torch.autograd, "backward", outermost(self._backward), reason, disable_dynamo)
        cleanup.enter_context(patch)

    def add_model(self, model: nn.Module) -> None:
        if self._clock is None:
            self.agreement.device = next(model.parameters()).device
            self._clock = BusyClock[tuple[Split | None, float]](self.agreement.device)
            self.cleanup.callback(self._clock.close)
        if any(map(is_batch_norm, model.modules())):
            self.agreement.least = 2  # Batch norm cannot train on one value per channel.

    # Loaders

    def add_loader(self, loader: DataLoader[Any], settings: Balance) -> None:
        if settings != self.settings:
            raise ValueError("balance() was called with other settings before; pass the same ones")
        if self.loaders is not None and self.agreement.job.size > 1:
            self.loaders.add(getattr(loader, "base_dataloader", loader))  # Accelerate wraps it.

    def iterate(self, original: Any, loader: DataLoader[Any], /) -> Any:
        """Stand in for `DataLoader.__iter__`, and route the loader's indices through an `Epoch`."""
        if self.loaders is not None and loader not in self.loaders:
            return original(loader)
        if loaders.has_indices(loader):
            sampler = loaders.EpochSampler(loader.batch_sampler, self._begin_epoch)
            is_new = loader not in self._iterated_loaders
            iterator = loaders.iterate(original, loader, sampler, is_new)
            self._iterated_loaders.add(loader)
        else:
            iterator = original(loader)
            self._begin_epoch(iter(()))  # If this loader trains, its epoch reports the problem.
        epoch = self._newest_epoch  # Either branch has called `_begin_epoch`.
        on_draw = functools.partial(self._on_draw, epoch)
        on_drop = functools.partial(self._on_drop, epoch)
        epoch.loader, epoch.is_accelerated = loader, is_called_from("accelerate.data_loader")
        return loaders.WatchedIterator(iterator, on_draw, on_drop)

    def _create_iterator(self, original: Any, iterator: Any, /, loader: DataLoader[Any]) -> None:
        has_own_iterator = type(loader).__iter__ is not DataLoader.__iter__
        if has_own_iterator and not isinstance(loader.batch_sampler, loaders.EpochSampler):
            self._bypassing_loader = type(loader).__name__
        original(iterator, loader)

    def _begin_epoch(self, batches: Iterator[Any]) -> Epoch:
        self._newest_epoch = Epoch(batches, self.agreement)
        return self._newest_epoch

    def _on_draw(self, epoch: Epoch, has_ended: bool) -> None:
        """Record that the script has drawn a batch, or has found the epoch at its end."""
        epoch.cursor.on_draw(has_ended=has_ended)
        split = epoch.splits.get(epoch.cursor.latest)
        self._recent_draws -= 1
        if split is not None and split.speeds not in (None, self._last_change.speeds):  # New sizes.
            self._last_change, self._recent_draws = split, RECENT_STEPS + epoch.cursor.first_draws
        # Make this the latest epoch that may feed a backward pass, unless it has ended or is
        # only evaluating under `no_grad`.
        self._drawn_from.pop(epoch, None)
        if not has_ended and (epoch.has_joined or torch.is_grad_enabled()):
            self._drawn_from[epoch] = None
        if has_ended or not epoch.has_joined:  # Relax the checks, since validation may gather.
            self.collectives.phase, self.collectives.batch_size = Phase.OTHER, None
        elif self.collectives.phase is Phase.OTHER and self.loaders is not None:
            # Only `launch` calls `on_forward`. Otherwise, assume that the forward pass begins now.
            self.collectives.phase = Phase.FORWARD

    def _on_drop(self, epoch: Epoch) -> None:
        """Leave an epoch whose iterator the script has released."""
        self._drawn_from.pop(epoch, None)
        epoch.leave()
        del epoch.loader  # Break the cycle through the loader's persistent workers.
        if epoch is self._training_epoch and not epoch.cursor.has_ended:
            self._training_epoch = None
            self.collectives.phase, self.collectives.batch_size = Phase.OTHER, None

    # Steps

    def on_forward(self, inputs: Any) -> None:
        """Call this when a DDP wrapper begins a forward pass that records gradients."""
        self._has_forward, self.collectives.phase = True, Phase.FORWARD
        self.collectives.restart_count()
        self._checks.on_forward(inputs)

    def _feeding_epoch(self) -> Epoch | None:
        """Return the epoch whose batch this backward pass is for."""
        if self._training_epoch is not None and self._training_epoch.cursor.has_unused_batches:
            return self._training_epoch
        epochs, self._drawn_from = list(self._drawn_from), {}
        if epochs:
            self._double_fed_passes = self._double_fed_passes + 1 if len(epochs) > 1 else 0
            # Prefer an epoch that is being balanced already, and else take the latest.
            self._training_epoch = next((e for e in epochs if e.has_joined), epochs[-1])
        if self._double_fed_passes == STREAK_STEPS:
            self.agreement.decline("two loaders feed one step")
        return self._training_epoch

    def _next_split(self) -> Split | None:
        """Return how the batch of this backward pass was divided, or None if it is unknown.

        The first training pass that an epoch feeds also starts that epoch's exchanges with the
        other ranks.
        """
        # Under `launch`, a backward pass counts as training only after a DDP forward pass.
        is_training = self._has_forward or self.loaders is not None
        self._has_forward = False
        epoch = self._feeding_epoch()
        batch_number = None if epoch is None else epoch.cursor.on_backward()
        if epoch is None or batch_number is None:
            self._training_epoch = None
            if is_training:
                self._unfed_passes += 1
            if is_training and (name := self._bypassing_loader):
                self.agreement.decline(f"{name} replaces DataLoader's iterator with its own")
            elif self._unfed_passes == MAX_UNFED_PASSES:
                caveat = "; stored batches, as in itertools.cycle, keep their sizes without weights"
                problem = "no DataLoader feeds the steps"
                self.agreement.decline(problem + caveat if self.agreement.has_divided else problem)
            return None
        self._unfed_passes = 0
        if is_training and not (epoch.has_joined or epoch.cursor.has_ended):
            epoch.join()
            self._first_draws = [*self._first_draws[-1:], epoch.cursor.first_draws]
        if not epoch.has_joined:
            return None
        self._leave_if_skipped(epoch)
        split = epoch.splits.get(batch_number)
        if split is not None and not epoch.cursor.has_ended:
            self.collectives.batch_size = split.own
        return split

    def _leave_if_skipped(self, epoch: Epoch) -> None:
        """Keep an epoch's batches equal if it is unclear which one a backward pass is for."""
        usual_first_draws = self._first_draws[0] if len(self._first_draws) > 1 else None
        epoch.cursor.check_lead(usual_first_draws, usual_lag=int(epoch.is_accelerated))
        if epoch.cursor.is_in_doubt and self.agreement.problem is None:
            epoch.leave()
            self.agreement.say_once(
                f"{self.settings.name()} keeps equal batches in this epoch, because the script has "
                "drawn batches that it may either have skipped or prefetched"
            )

    def _backward(
        self, original: Any, /, tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        """Stand in for `torch.autograd.backward`: weight the loss's gradient and time the step."""
        roots = tensors if isinstance(tensors, list | tuple) else [tensors]
        losses = [root for root in roots if isinstance(root, Tensor) and root.requires_grad]
        if self.collectives.has_hidden_collectives():
            self.agreement.decline("a functional or compiled collective may depend on the batch")
        if any(loss.numel() > 1 for loss in losses):
            self.agreement.decline("the script calls backward() on a tensor that is not a loss")
        split = self._next_split()
        fits = split is not None and self._checks.before_backward(losses, split)
        weight = self._weight(split if fits else None)
        if self._records_every_rank:
            BalancingStatus.loss_weight = self.loss_weight
        with contextlib.ExitStack() as stack:
            if weight != 1:
                for loss in losses:
                    stack.enter_context(loss.register_hook(lambda gradient: gradient * weight))
            self.collectives.phase = Phase.BACKWARD
            stack.callback(setattr, self.collectives, "phase", Phase.OTHER)
            original(tensors, grad_tensors, *args, **kwargs)
        self.collectives.restart_count()
        self._publish_status(split)
        self._record_step_time(split)

    def _weight(self, split: Split | None) -> float:
        """Return the weight that turns the mean over ranks into the gradient of all samples.

        With batch sizes of 6 and 10, a mean loss gets the weights 6/8 and 10/8, and a summed loss
        needs none. This also updates `loss_weight`.
        """
        if split is None or split.sizes is None:
            self.loss_weight = 1.0
            return 1.0
        averaged_sizes = split.sizes[self._averaged_ranks]
        equal_size = sum(split.sizes) / len(split.sizes)
        size = equal_size if self._checks.kind is Kind.SUM else split.own
        self.loss_weight = size / equal_size
        return size * len(averaged_sizes) / sum(averaged_sizes)

    def _publish_status(self, split: Split | None) -> None:
        self._passes += 1
        self._divided_passes += split is not None and split.sizes is not None
        BalancingStatus.sizes = self.agreement.sizes
        BalancingStatus.divided_share = self._divided_passes / self._passes

    def _record_step_time(self, split: Split | None) -> None:
        """Time this step, and record each finished step that had the planned batch sizes."""
        if self._clock is None:
            return
        agreement = self.agreement
        start, self._last_lap_end = self._last_lap_end, time.monotonic()
        self._clock.lap((split, self._last_lap_end - start))
        for (lap_split, whole), busy in self._clock.finished():  # An accelerator may lag behind.
            sizes = lap_split and (lap_split.sizes or [lap_split.own] * agreement.job.size)
            if sizes == agreement.sizes:
                agreement.times.add(busy, whole, is_new_batch=lap_split is not self._last_lap_split)
            self._last_lap_split = lap_split

    # Problems

    def _on_collective(self, call: CollectiveCall) -> None:
        """Stop balancing if a collective needs equal batches, or raise if they differ already."""
        if (problem := self.collectives.problem(call)) is None:
            return
        if self.agreement.has_divided:
            raise RunError(
                f"{problem}, which now differs between ranks; remove that call, or train without "
                f"{self.settings.name()}"
            )
        self.agreement.decline(problem)

    def leave(self) -> None:
        """Leave the current epoch, if any. Call this before waiting for ranks that still train."""
        if self._training_epoch is not None:
            self._training_epoch.leave()

    def close(self, *, succeeded: bool) -> None:
        """Remove the patches. If the script failed just after a change of sizes, point that out."""
        if not succeeded and self._recent_draws > 0:
            say(
                f"{self.settings.name()} has just changed rank {self.agreement.job.rank}'s batch "
                f"size to {self._last_change.own}; remove it if the script needs a fixed size, or "
                f"limit the memory with {self.settings.name('max_batch_size')}"
            )
        self.leave()
        self.agreement.close()
        self.cleanup.close()
        self._training_epoch, self._drawn_from = None, {}
        BalancingStatus.sizes, BalancingStatus.loss_weight = None, 1.0
        BalancingStatus.divided_share = 0.0
