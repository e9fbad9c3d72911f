"""Monitor a script that trains with plain DDP, which is how `offbeat launch` runs AllReduceSGD.

`hooks` calls `PlainSession` as it would call `Session`, but training is left untouched. The session
only counts steps, traffic and waiting time for the progress report, checks that the ranks resumed
from the same checkpoint, and saves the final model if asked to.
"""

from __future__ import annotations

import gc
import itertools
import weakref
from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import PrefixStore
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from ...integrations._common import parameters_of, temporarily_unfreeze
from ...real.loop import at_exit
from ...real.loop.model.trained_parameters import EMBEDDED_STATE_KEY
from ...real.loop.monitoring.counters import WAITING
from ...real.loop.monitoring.monitor import Monitor
from ...real.rendezvous.torchrun import Rank
from ...util.torch_private import after_backward, default_store, set_timeout
from .environment import Settings, mark_wrapper
from .failures import ResumeCheck, explain_lost_ranks, finish_at_exit, note_load, was_loaded
from .reporting import Reporter

MAX_LEADING_STEPS = 10
"""The steps that a model may take before an older one's first step, as a GAN's critic does."""
_STORE_NUMBERS = itertools.count()


def _this_rank() -> Rank:
    """Return the default process group's ranks and store, without a collective."""
    prefix = f"offbeat/monitor/{next(_STORE_NUMBERS)}"
    store = PrefixStore(prefix, default_store())
    return Rank(rank=dist.get_rank(), size=dist.get_world_size(), store=store)


class _Model:
    """Measures the training of one DDP wrapper, without keeping it alive."""

    def __init__(
        self,
        wrapper: DistributedDataParallel,
        trained: Sequence[Tensor],
        optimizers: Iterable[Optimizer],
    ) -> None:
        self.wrapper = weakref.ref(wrapper)
        self.resume_check = ResumeCheck(wrapper.process_group)
        self._parameter_ids, self._optimizers = set(map(id, trained)), optimizers
        self.to_save: list[nn.Module] = []
        """The wrapped module if it must be saved at the end, which keeps it alive. Else empty."""
        self.reductions = self._reported_reductions = 0
        """The number of DDP's all-reduces so far, and at the last call of `take_bytes`."""
        self.has_run_forward, self.steps = False, 0
        """Whether a forward pass has run since the last step, and the number of steps so far."""
        ranks = dist.get_world_size(wrapper.process_group)
        self._ring_bytes = 2 * (ranks - 1) / ranks * sum(p.nbytes for p in trained)
        # Only a parameter that requires gradients accepts a hook.
        with temporarily_unfreeze(trained):
            self._hooks = {
                id(p): p.register_post_accumulate_grad_hook(self._on_gradient) for p in trained
            }
        self.last_ready: int | None = None
        """The id of the parameter that got its gradient last. DDP waits when that pass ends."""

    def remove_hooks(self, *, keep: int | None = None) -> None:
        for key in self._hooks.keys() - {keep}:
            self._hooks.pop(key).remove()

    def is_trained_by(self, optimizer: Optimizer) -> bool:
        return not self._parameter_ids.isdisjoint(map(id, parameters_of(optimizer)))

    def _on_gradient(self, parameter: Tensor) -> None:
        """Count a backward pass in which DDP reduces gradients.

        This hooks all parameters in the first such pass, and from then on only `last_ready`. Others
        may be unused, or get their gradients in a nested pass of reentrant checkpointing.
        """
        wrapper = None if torch.compiler.is_compiling() else self.wrapper()
        if wrapper is not None and wrapper.require_backward_grad_sync:
            if not self.reductions:  # Announce before the first all-reduce, which all wait for.
                self.resume_check.announce([*filter(self.is_trained_by, self._optimizers)])
            self.reductions = self.reductions + 1 if len(self._hooks) == 1 else 1
            self.last_ready = id(parameter)
            after_backward(self._before_wait)

    def _before_wait(self) -> None:
        """Time DDP's wait for the mean gradient.

        DDP waits in its own callback, which is queued after this one and before the one added here.
        """
        WAITING.__enter__()
        after_backward(WAITING.__exit__)

    def take_bytes(self) -> int:
        """Return the bytes that a ring all-reduce would have sent since the last call."""
        new_reductions = self.reductions - self._reported_reductions
        self._reported_reductions = self.reductions
        return round(new_reductions * self._ring_bytes)


class PlainSession:
    """Replaces `Session` when DDP trains. Issues no collectives, since the script expects none."""

    def __init__(self, settings: Settings) -> None:
        self._settings, self._reporter = settings, Reporter(settings)
        self._has_wrapper = False
        self._optimizers = weakref.WeakSet[Optimizer]()
        self._models: list[_Model] = []
        register_optimizer_step_post_hook(self._after_step)

    def add_optimizer(self, optimizer: Optimizer) -> None:
        self._optimizers.add(optimizer)

    def after_load(self, optimizer: Optimizer) -> None:
        note_load(optimizer)
        # Drop any state that another method saved.
        optimizer.param_groups[0].pop(EMBEDDED_STATE_KEY, None)

    def add_wrapper(self, wrapper: DistributedDataParallel) -> None:
        self._has_wrapper = True
        mark_wrapper()
        explain_lost_ranks()
        at_exit.register(self._finish_at_exit)
        if (seconds := self._settings.options.get("timeout")) is not None:
            set_timeout(timedelta(seconds=seconds), wrapper.process_group)

    def before_forward(self, wrapper: DistributedDataParallel) -> None:
        if not (torch.is_grad_enabled() and dist.is_initialized()):
            return
        model = next((m for m in self._models if m.wrapper() is wrapper), None)
        model = model or self._start_measuring(wrapper)
        if model is not None:
            model.has_run_forward = True
            # The first all-reduce is complete, so every rank has announced what it loaded.
            if model.reductions == 1:
                model.remove_hooks(keep=model.last_ready)
                model.resume_check.require_agreement(is_synchronous=True)

    def _start_measuring(self, wrapper: DistributedDataParallel) -> _Model | None:
        """Start monitoring a wrapper, or return None if its model does not train.

        A frozen model still trains if an optimizer holds it, since GANs freeze theirs temporarily.
        """
        optimized = {p for optimizer in self._optimizers for p in parameters_of(optimizer)}
        differentiable = [
            p for p in wrapper.parameters() if p.is_floating_point() or p.is_complex()
        ]
        trained = [p for p in differentiable if p.requires_grad] or [
            p for p in differentiable if p in optimized
        ]
        if not trained:
            return None
        # Collect dropped wrappers that are in reference cycles, so that their models are saved now.
        gc.collect()
        self._stop_measuring([model for model in self._models if model.wrapper() is None])
        model = _Model(wrapper, trained, self._optimizers)
        self._models.append(model)
        if self._settings.consensus_file is not None:
            model.to_save.append(wrapper.module)
        self._reporter.opened([wrapper.module], dist.get_world_size())
        if (optimizer := next(filter(model.is_trained_by, self._optimizers), None)) is not None:
            self._start_monitor(optimizer)
        return model

    def _start_monitor(self, optimizer: Optimizer) -> Monitor:
        """Return the job's monitor, which is started with this optimizer if there is none."""
        if (monitor := self._reporter.monitor) is None:
            job = _this_rank()
            return self._reporter.follow(optimizer, job, job.rank, job.size, was_loaded(optimizer))
        return monitor

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        """Report one step if any of the optimizer's models has run since its last step."""
        if torch.compiler.is_compiling():
            return
        stepped = [m for m in self._models if m.has_run_forward and m.is_trained_by(optimizer)]
        if not stepped:
            return
        for model in stepped:
            model.has_run_forward = False
            model.steps += 1
        monitor = self._start_monitor(optimizer)
        # With several models, the progress report follows the oldest one that steps. At first,
        # any model that has an optimizer is expected to.
        expected = self._optimizers if stepped[0].steps <= MAX_LEADING_STEPS else ()
        oldest = next(m for m in self._models if m.steps or any(map(m.is_trained_by, expected)))
        if oldest in stepped:
            monitor.follow(optimizer)
        monitor.on_step(optimizer, sum(model.take_bytes() for model in stepped))

    def _stop_measuring(self, models: list[_Model]) -> None:
        for model in models:
            self._models.remove(model)
            model.remove_hooks()
        self._reporter.save([module for model in models for module in model.to_save])

    def finish(self, *, succeeded: bool) -> None:
        at_exit.unregister(self._finish_at_exit)
        self._reporter.stop_monitor(succeeded=succeeded)
        # Without a wrapper, this may be the parent that spawned the ranks, so report nothing.
        if succeeded and self._has_wrapper:
            self._stop_measuring(list(self._models))
            self._reporter.finished()
        elif self._models:
            self._models.clear()
            self._reporter.report_unsaved_consensus()

    def _finish_at_exit(self, succeeded: bool) -> None:
        finish_at_exit(self.finish, succeeded)
