"""Create independent, identically initialized instances of a problem's model."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...problems import Problem, call_model
from ...problems.seeding import GlobalRandomState
from ...tensors.checks import require_same_dtype_and_device
from ...tensors.conv_pool import fuse_sequentials
from ...tensors.fused_model import defer, deferrable, stop_deferring, worth_deferring
from ...tensors.parameters import trained_parameters
from ...util.torch_private import ACCUMULATION_HOOKS, GRADIENT_HOOKS
from .determinism import fork_generators
from .gradient_backends import seed_generators
from .thread_checks import is_compiled
from .validation import require_trainable


class Models:
    """Creates instances of a problem's model, all initialized identically from the seed.

    If the problem creates new layers on every call, its models are used as they are. Some problems
    reuse parts, such as a backbone that is loaded once, or always return the same model. Their
    originals are left unchanged: each instance is a copy that shares only the frozen parameters.

    As in a plain loop, the model's own `train()` decides which layers are in training mode. `fuse`
    fuses each instance's convolutions; see `choose_deferred`. See `ExperimentSetup` for `legacy`.

    Raises:
        ValueError: if the model's parameters cannot be trained separately on each node.
    """

    def __init__(
        self,
        problem: Problem,
        seed: int,
        device: torch.device,
        *,
        fuse: bool = False,
        legacy: bool = False,
    ) -> None:
        self._legacy = legacy
        self._fuse = fuse
        self._problem = problem
        self._seed = seed
        self._device = device
        self.notes: list[str] = []
        self.deferred: list[str] = []
        """The names of the convolutions that are fused inside the model's own `forward`."""
        # Build the model twice, to find out whether the problem reuses any layers or tensors.
        pair = [self._from_problem(), self._from_problem()]
        self.are_copies = bool(_mutable_object_ids(pair[0]) & _mutable_object_ids(pair[1]))
        self._prebuilt = [] if self.are_copies else pair
        first_ids, second_ids = ({id(p) for _, p in trained_parameters(module)} for module in pair)
        if first_ids and first_ids == second_ids:
            self.notes.append(
                "model: the factory returns the same parameters on every call, so all seeds share "
                "one initialization; to vary it, create the model inside the factory"
            )

    def make(self) -> nn.Module:
        original = self._prebuilt.pop() if self._prebuilt else self._from_problem()
        try:
            require_trainable(original)
            module = (_copy_of(original) if self.are_copies else original).to(self._device)
            if not self._legacy:
                _copy_hooks(original, module)
                self._enter_training_mode(module)
            require_same_dtype_and_device(trained_parameters(module))
        except ValueError as error:
            raise ValueError(f"{type(self._problem).__name__}: {error}") from None
        # After `fuse_conv` in the factory, rounding would depend on an instance's past calls.
        stop_deferring(module)
        if self._fuse and not is_compiled(module):
            defer(fuse_sequentials(module), self.deferred)
        return module

    def choose_deferred(self, module: nn.Module, inputs: Callable[[], Any]) -> None:
        """Select the convolutions that later instances defer, from one forward pass.

        Deciding once makes all instances round alike. `module` is an instance, and is not changed.
        """
        if self._fuse and not is_compiled(module) and deferrable(module):
            with fork_generators(self._device), GlobalRandomState(0).active():
                self.deferred = worth_deferring(self.make(), partial(call_model, inputs=inputs()))

    def _enter_training_mode(self, module: nn.Module) -> None:
        """Call `train()`. Add a note, or raise, if that takes a layer out of eval mode."""
        in_eval = {name: layer for name, layer in module.named_modules() if not layer.training}
        module.train()
        require_trainable(module)
        switched = [name for name, layer in in_eval.items() if layer.training]
        advice = "to keep a layer in eval mode, override the model's train()"
        if switched:
            subject = switched[0] or "the model"
            note = f"model: {subject} was created in eval mode, and train() was called; {advice}"
            if note not in self.notes:
                self.notes.append(note)
        # If only some layers were in eval mode (the root is named ""), they were frozen on purpose.
        # Reject unfreezing them, which would overwrite their pretrained statistics.
        if "" not in in_eval:
            for name in switched:
                if getattr(in_eval[name], "track_running_stats", False):
                    raise ValueError(
                        f"{name} ({type(in_eval[name]).__name__}) is frozen in eval mode, but "
                        f"train() unfreezes it; {advice}, or else call train() in the factory"
                    )

    def _from_problem(self) -> nn.Module:
        with fork_generators(self._device):
            seed_generators(self._seed, self._device)
            return self._problem.model()


def _mutable_object_ids(module: nn.Module) -> set[int]:
    """Return the ids of the objects that training changes: layers, parameters and buffers."""
    trained = [parameter for _, parameter in trained_parameters(module)]
    return {*map(id, module.modules()), *map(id, trained), *map(id, module.buffers())}


def _copy_of(module: nn.Module) -> nn.Module:
    """Return a deep copy whose frozen parameters share memory with the original."""
    frozen = [parameter for parameter in module.parameters() if not parameter.requires_grad]
    same_memory: dict[int, Tensor] = {id(parameter): copy.copy(parameter) for parameter in frozen}
    try:
        return copy.deepcopy(module, same_memory)
    except Exception as error:  # Non-leaf tensors, locks, open files and more cannot be copied.
        raise ValueError(
            "the model factory reuses modules or parameters between calls, and they cannot "
            f"be copied: {error}; create new ones on each call"
        ) from error


def _copy_hooks(original: nn.Module, module: nn.Module) -> None:
    """Copy the parameters' hooks, which `deepcopy` leaves out."""
    for source, target in zip(original.parameters(), module.parameters(), strict=True):
        if target is not source and target.requires_grad:
            for hook in (GRADIENT_HOOKS.of(source) or {}).values():
                target.register_hook(hook)
            for hook in (ACCUMULATION_HOOKS.of(source) or {}).values():
                target.register_post_accumulate_grad_hook(hook)
