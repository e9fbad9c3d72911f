"""One of the script's optimizers, while `distribute` manages it.

`Session` creates a `ManagedOptimizer` when training begins, and redirects the script's calls of
`step`, `state_dict` and so on to it (see `routing.py`).
"""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import patch

import torch.distributed as dist
from torch import nn
from torch.amp.grad_scaler import GradScaler, OptState
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ...integrations._common import override_attribute, parameters_of
from ...real.loop import DistributedOptimizer, distribute
from ...real.loop.model.buffers import restoring_buffers
from ...real.loop.sharing.loop import current_loop
from ...real.loop.step.nodes import applies_mean_gradient
from ...util.callers import OWN_OPTIMIZERS, set_context_var
from ...util.errors import RunError
from ...util.notices import say
from ...util.torch_private import COMM_HOOKS, SCALER_STATES
from .environment import Settings
from .restarts import will_restart
from .routing import unrouted_twin


class ManagedOptimizer:
    """Runs `distribute` for one optimizer and its DDP wrappers or FSDP2 modules.

    Creating it is a collective.

    Raises:
        RunError: If the script uses DDP in a way that the method cannot replace.
    """

    def __init__(
        self, optimizer: Optimizer, wrappers: Sequence[nn.Module], settings: Settings
    ) -> None:
        self.modules = [*map(unwrap_ddp, wrappers)]
        model = self.modules[0] if len(wrappers) == 1 else nn.ModuleList(self.modules)
        for wrapper in wrappers:
            if isinstance(wrapper, DistributedDataParallel):
                _require_replaceable(wrapper, settings.options.get("ranks_per_worker"))
        _require_all_wrapped(optimizer, model)
        self.owner = weakref.ref(optimizer)
        """A weak reference to the script's optimizer."""
        self.inner = unrouted_twin(optimizer)
        """The optimizer that `distribute` steps. It does not keep the script's object alive."""
        self.is_sharded = not all(isinstance(each, DistributedDataParallel) for each in wrappers)
        self._is_like_ddp = applies_mean_gradient(settings.method) and not self.is_sharded
        """Whether the method only applies the mean gradient, so its results must match DDP's."""
        self.distributed = _distribute_over_group(model, self.inner, settings, self.is_sharded)
        self.steps, self._will_restart = 0, will_restart()
        self.has_loaded_weights = False
        """Whether the script has loaded a state dict into the model since its last step."""
        self._has_stepped = False
        """True while `scaled_step` calls the script's `step`, which must not step again."""

    def overlaps(self, optimizer: Optimizer) -> bool:
        return not parameters_of(optimizer).isdisjoint(parameters_of(self.inner))

    def lost_workers(self) -> list[int]:
        """Return the workers that have disconnected. Only a worker's first rank knows them."""
        distributed = self.distributed
        departed = [*distributed.host.router.departed] if distributed.local_rank == 0 else []
        # Higher node numbers are parameter servers.
        return sorted(worker for worker in departed if worker < distributed.world_size)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        if self._has_stepped:
            return None
        if self._will_restart and (lost := self.lost_workers()):
            # A restart gets the lost worker's data back, so do not continue without it.
            raise RunError(f"worker {lost[0]} {self.distributed.host.executor.absence(lost[0])}")
        with set_context_var(OWN_OPTIMIZERS):  # The optimizer may create others for its own use.
            loss = self.distributed.step(closure)
        self.steps += 1
        self.has_loaded_weights = False
        return loss

    def scaled_step(self, scaler: GradScaler, optimizer: Optimizer, step: Callable[[], Any]) -> Any:
        """Replace `GradScaler.step`, which would not tell the other ranks about an overflow.

        The method steps even after an overflow, with `found_inf` set, and decides whether to skip
        the update. The script's own `step` is then called without effect, so that wrappers around
        it, such as a learning rate scheduler's, see that a step was taken.

        Args:
            optimizer: The optimizer passed to the scaler: the managed one or a wrapper of it.
            step: Calls its `step`, which the script may have patched to detect skipped steps.
        """
        state = SCALER_STATES.of(scaler)[id(optimizer)]
        if state["stage"] is not OptState.UNSCALED:
            scaler.unscale_(optimizer)
        state["stage"] = OptState.STEPPED
        overflow_flags = state["found_inf_per_device"].values()
        is_managed_optimizer = optimizer is self.owner()
        vars(self.distributed)["found_inf"] = sum(overflow_flags)  # As the scaler would.
        try:
            result = self.step() if is_managed_optimizer else step()
        finally:
            del vars(self.distributed)["found_inf"]
        if self.distributed.step_was_skipped:
            for flag in overflow_flags:
                flag.fill_(1.0)  # All ranks that skip the step lower their scales.
        if not is_managed_optimizer:
            return result
        # When batches are shared, report a skipped step as taken too. Only this rank has
        # overflowed, and its learning rate schedule must keep pace with the others.
        if current_loop() is not None or not self.distributed.step_was_skipped:
            with override_attribute(self, "_has_stepped", True):
                step()
        return result

    def state_dict(self) -> dict[str, Any]:
        """Return a state that any rank can load. For a method like DDP, it is PyTorch's format."""
        saved = self.distributed.state_dict(exact=False)  # All ranks load one rank's file.
        if not (self._is_like_ddp and "parameters" in saved):
            return saved
        # "custom" holds the state dict of an optimizer that has its own format.
        return saved.get("custom") or {key: saved[key] for key in ("state", "param_groups")}

    def close(self) -> None:
        """Load the consensus model. A method like DDP keeps each rank's buffers, as DDP would."""
        with contextlib.ExitStack() as stack:
            for module in self.modules if self._is_like_ddp else ():
                stack.enter_context(restoring_buffers(module))
            self.distributed.close()

    def abort(self) -> None:
        self.distributed.__exit__(RunError, RunError("the script failed"), None)


def unwrap_ddp(wrapper: nn.Module) -> nn.Module:
    return wrapper.module if isinstance(wrapper, DistributedDataParallel) else wrapper


def _distribute_over_group(
    model: nn.Module, optimizer: Optimizer, settings: Settings, is_sharded: bool
) -> DistributedOptimizer:
    """Enter `distribute` on the ranks of the process group, by hiding the launcher's variables."""
    with patch.dict(os.environ):
        for name in ("WORLD_SIZE", "MASTER_PORT"):
            os.environ.pop(name, None)
        if dist.get_world_size() == 1:
            os.environ.update(RANK="0", WORLD_SIZE="1")
        return distribute(
            model,
            optimizer,
            method=settings.method,
            tolerate_failures=False,  # The script's process group cannot survive a failure.
            sync_gradients=is_sharded or None,  # FSDP2 averages in backward too, as DDP does.
            **settings.options,
        ).__enter__()


def _require_all_wrapped(optimizer: Optimizer, model: nn.Module) -> None:
    """Raise RunError if the optimizer trains a parameter outside the wrapped `model`."""
    outside_model = parameters_of(optimizer) - set(model.parameters())
    if shapes := sorted(tuple(p.shape) for p in outside_model if p.requires_grad):
        raise RunError(
            f"{type(optimizer).__name__} has a parameter of shape {shapes[0]} outside the DDP "
            "wrappers, which DDP does not synchronize; move it into the wrapped model, or give "
            "it its own optimizer"
        )


def _require_replaceable(wrapper: DistributedDataParallel, ranks_per_worker: int | None) -> None:
    """Raise RunError if the wrapper uses a feature of DDP that a method cannot replace."""
    size, world_size = dist.get_world_size(wrapper.process_group), dist.get_world_size()
    if size not in (world_size, ranks_per_worker):
        raise RunError(
            f"DDP's process group has {size} of the {world_size} ranks; pass --ranks-per-worker "
            f"{size} if they form a worker, or call offbeat.distribute(mesh=...) in the script to "
            "combine a method with model parallelism"
        )
    if ignored := sorted(wrapper.parameters_to_ignore):
        raise RunError(
            f"DDP is set to ignore {ignored[0]}, but a method synchronizes the whole model; move "
            "it out of the wrapped model"
        )
    if wrapper.mixed_precision is not None:
        raise RunError("DDP's mixed_precision argument is not supported; use torch.autocast")
    if COMM_HOOKS.of(wrapper) and dist.get_rank() == 0:
        say("the method replaces DDP's communication hook, which will not run")
