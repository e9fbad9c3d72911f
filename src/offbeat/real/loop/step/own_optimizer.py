"""Take a worker's steps with the user's own optimizer object.

This is the usual case; `Options.copy_reason` lists the exceptions. When the method applies a
gradient, `OwnOptimizer` points the module's parameters at the worker's vector, puts the gradient in
`.grad` and calls `step()`, so that the optimizer's hooks and custom state work as in a plain loop.
"""

from __future__ import annotations

import contextlib
import functools
import operator
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from ....tensors.fast_paths import functional_step, has_original_step, is_simple_sgd, sgd_step_in_c
from ....tensors.flat_optimizer import _preserves_gradients
from ....tensors.missing import missing_parameters
from ....tensors.optimizer_state import ExternalOptimizer, OptimizerState
from ....tensors.parameters import COPIED, Dense, PiecewiseVector, as_flat_tensor
from ....tensors.vectors import LARGE
from ....util.errors import CaptureError
from ....util.torch_private import has_step_hooks
from ..model.dtensors import state_like
from ..model.inner_optimizer import (
    has_replaced_step,
    local_state,
    nested_optimizers,
    unpack_combined,
)
from ..model.trained_parameters import (
    IMPLEMENTATION_FLAGS,
    TrainedParameters,
    hyperparameters,
    plain_settings,
)
from ..model.write_guard import WriteGuard

_GROUP_INDEX, _COUNTERS = "original", "counted"
"""Extra entries of a saved parameter group: its index in the user's optimizer, and the names of
its *counters*, which are the settings that the optimizer's own `step` changes."""


class ModuleGradients(PiecewiseVector):
    """The module's `.grad` as a vector, whose `tensors` are collected only if they are read."""

    def __init__(self, trained: TrainedParameters, new: Callable[[], Tensor]) -> None:
        self.layout, self.new, self._trained = trained.layout, new, trained

    @functools.cached_property
    def tensors(self) -> Sequence[Tensor]:  # pyright: ignore[reportIncompatibleVariableOverride]
        return self._trained.gradients()

    @property
    def is_unread(self) -> bool:
        return "tensors" not in vars(self)


def has_standard_state(optimizer: Optimizer) -> bool:
    """Return whether an optimizer's state dict holds only `state` and `param_groups`."""
    return all(
        type(member).state_dict is Optimizer.state_dict
        and all(isinstance(key, Tensor) for key in list[object](member.state))
        for member in unpack_combined(optimizer)
    )


def mode_flags(optimizer: Optimizer) -> list[dict[str, bool]]:
    """Return each group's boolean flags, such as a schedule-free optimizer's train or eval mode."""
    return [
        {
            key: value
            for key, value in group.items()
            if type(value) is bool and key not in IMPLEMENTATION_FLAGS
        }
        for group in optimizer.param_groups
    ]


def _is_intercepted(optimizer: Optimizer) -> bool:
    """Return whether a hook other than the guard's, or a replacement of `step`, sees the steps."""
    is_replaced = has_replaced_step(optimizer) or not has_original_step(type(optimizer))
    return is_replaced or has_step_hooks(optimizer, ignored=1)


class OwnOptimizer(ExternalOptimizer):
    """Presents the user's optimizer to a method as the inner optimizer of the vector `x`.

    It is the worker's `node.optimizer`. `node.apply` calls `step`, `Hyperparameters` calls
    `retune`, and saving calls `capture`. Loading has two stages: `restore` only keeps a state, and
    `commit` writes it into the user's optimizer, at the latest in the next `step`.
    """

    def __init__(
        self, x: Tensor, trained: TrainedParameters, optimizer: Optimizer, guard: WriteGuard
    ) -> None:
        self.inner, self.part, self.has_stepped = optimizer, None, True
        self._vector, self._layout, self._trained, self._guard = x, trained.layout, trained, guard
        self.skipped: Collection[int] | None = None
        """The parameters without a gradient, if the next gradient does not mark them."""
        self.hidden_modes: list[dict[str, bool]] | None = None
        """The worker's own `mode_flags`, saved while the module holds the consensus model."""
        self._counter_keys = set[str]()
        """The counters that steps have changed so far; see `_COUNTERS`."""
        self._overrides: dict[tuple[int, str], Any] = {}
        """Another rank's hyperparameters by (group index, key), for steps without data here."""
        self._restored: OptimizerState | None = None
        """A state from `restore` that `commit` has yet to load into the optimizer."""
        self._scale = 1.0
        # The shortcuts in `_step_inner` gain nothing for a large model, and fragment the heap more.
        self._is_small = self._vector.nbytes < LARGE
        self._is_simple_sgd = is_simple_sgd(optimizer)

    # Stepping

    def scale(self, scale: float) -> None:
        self._scale = scale  # The user's groups keep their rates outside `step`.

    def step(self, gradient: Dense, scale: float = 1.0) -> None:
        if self._trained.binding.is_in_use:
            raise RuntimeError(
                "node.apply() was called while the training loop was computing a gradient; call "
                "it from step() or from a coroutine listed in `background`"
            )
        self.commit()
        self._scale = scale
        if isinstance(gradient, ModuleGradients) and gradient.is_unread:
            self._step_inner(scale)  # The gradient is the loop's own `.grad`, already in place.
            return
        parameters, missing = self._trained.parameters, self.skipped
        if missing is None:
            missing = missing_parameters(gradient, self._layout)
        if len(missing) == len(parameters):
            return
        originals = [parameter.grad for parameter in parameters]
        try:
            self._trained.set_gradients(self._tensors_of(gradient), missing)
            self._step_inner(scale)
        finally:
            for parameter, original in zip(parameters, originals, strict=True):
                parameter.grad = original

    def _tensors_of(self, gradient: Dense) -> Sequence[Tensor]:
        """Return one tensor per parameter, copied if the optimizer may write to it."""
        if gradient.nbytes <= COPIED:
            buffer, views = self._small_gradient_scratch  # Copying costs less than creating views.
            buffer.copy_(as_flat_tensor(gradient))
            return views
        tensors = self._layout.views(gradient) if isinstance(gradient, Tensor) else gradient.tensors
        return tensors if self.only_reads else [tensor.clone() for tensor in tensors]

    @functools.cached_property
    def _small_gradient_scratch(self) -> tuple[Tensor, list[Tensor]]:
        buffer = torch.empty_like(self._vector)
        return buffer, self._layout.views(buffer)

    def _step_inner(self, scale: float) -> None:
        """Step on `.grad`, by a shortcut with the same result if nothing observes the step."""
        inner, binding = self.inner, self._trained.binding
        is_plain = scale == 1.0 and not (self._overrides or binding.copied)
        if self._is_small and is_plain and not _is_intercepted(inner):
            binding.alias(self._vector)
            if (self._is_simple_sgd and self._step_in_c()) or functional_step(inner):
                return
        with (
            binding.applying_updates_to(self._vector),
            self._overriding_settings(scale),
            self._guard,
        ):
            inner.step()

    def _step_in_c(self) -> bool:
        """Take a step of SGD on small tensors in C, if possible."""
        group = self.inner.param_groups[0]
        if not sgd_step_in_c(self.inner, [p.grad for p in group["params"]]):
            return False
        if not group["fused"]:  # As PyTorch does, so that backward refuses an outdated graph.
            torch.autograd.graph.increment_version(group["params"])
        return True

    @contextlib.contextmanager
    def _overriding_settings(self, scale: float) -> Generator[None]:
        """Override hyperparameters temporarily, and record which counters the step changes."""
        groups = self.inner.param_groups
        temporary = dict(self._overrides)
        if scale != 1.0:
            temporary |= {(i, "lr"): self._lr_of(i) * scale for i in range(len(groups))}
        originals = {(i, key): groups[i].get(key) for i, key in temporary}
        for (i, key), value in temporary.items():
            groups[i][key] = value
        before = [dict(group) for group in groups]
        try:
            yield
        finally:
            for old, group in zip(before, groups, strict=False):
                is_replaced = map(operator.is_not, old.values(), group.values())
                if len(old) != len(group) or any(is_replaced):
                    self._counter_keys.update(
                        key for key in group if group[key] is not old.get(key)
                    )
            for (i, key), value in temporary.items():
                if groups[i][key] is value:
                    groups[i][key] = originals[i, key]
                else:  # The step has set this value itself, so stop overriding it.
                    self._overrides.pop((i, key), None)

    @property
    def only_reads(self) -> bool:
        """Whether a step leaves the gradient that it is given unchanged."""
        if self._vector.nbytes <= COPIED:
            return True  # The optimizer gets a copy of the gradient.
        stepped = (self.inner, *unpack_combined(self.inner))
        return _preserves_gradients(self.inner) and not any(map(_is_intercepted, stepped))

    def retune(self, settings: Sequence[Mapping[str, Any]]) -> None:
        """Override the hyperparameters that differ from the user's, without changing the groups."""
        for index, (changed, group) in enumerate(
            zip(settings, self.inner.param_groups, strict=False)
        ):
            current = plain_settings(group) if changed else {}
            for key, value in changed.items():
                if current.get(key) == value:
                    self._overrides.pop((index, key), None)
                else:
                    self._overrides[index, key] = value

    def _lr_of(self, index: int) -> Any:
        return self._overrides.get((index, "lr"), self.inner.param_groups[index]["lr"])

    @property
    def lr(self) -> float:
        return self._scale * max(float(self._lr_of(index)) for index, _ in self._trained_groups())

    @property
    def rates(self) -> float | Tensor:
        rate_of = {
            p: float(self._lr_of(i)) * self._scale for i, g in self._trained_groups() for p in g
        }
        if len(set(rate_of.values())) == 1:
            return self.lr
        rates = torch.zeros_like(self._vector)
        for parameter, span in zip(self._trained.parameters, self._layout.spans, strict=True):
            rates[span] = rate_of[parameter]
        return rates

    def reset(self) -> None:
        for member in nested_optimizers(self.inner):
            for parameter in self._trained.parameters:
                getattr(member, "state", {}).pop(parameter, None)

    def repeat_mode_switch(self) -> None:
        """If `eval()` or `train()` was called on the consensus model, repeat it on the worker."""
        before, self.hidden_modes, wanted = self.hidden_modes, None, mode_flags(self.inner)
        if before is None or before == wanted or not hasattr(self.inner, "eval"):
            return
        for group, flags in zip(self.inner.param_groups, before, strict=False):
            group.update(flags)
        for switch in ("eval", "train"):  # Try each until the flags match.
            if mode_flags(self.inner) != wanted:
                getattr(self.inner, switch)()

    # Saving and loading

    def _trained_groups(self) -> list[tuple[int, list[Tensor]]]:
        """Return the index and the trained parameters of each group that has any."""
        trained = set[Tensor](self._trained.parameters)
        groups = ([p for p in g["params"] if p in trained] for g in self.inner.param_groups)
        return [(index, parameters) for index, parameters in enumerate(groups) if parameters]

    def _in_group_order(self) -> list[Tensor]:
        return [parameter for _, parameters in self._trained_groups() for parameter in parameters]

    def states(self) -> tuple[dict[str, Any] | None, ...]:
        if self._restored is not None:
            return self._restored.buffers
        state: Mapping[Tensor, Any] = getattr(self.inner, "state", {})
        return tuple(local_state(state[p]) if p in state else None for p in self._in_group_order())

    def states_by_name(self) -> dict[str, dict[str, Any]]:
        names: dict[Tensor, str] = {parameter: name for name, parameter in self._trained.named}
        pairs = zip(self._in_group_order(), self.states(), strict=True)
        return {names[parameter]: state for parameter, state in pairs if state is not None}

    def counted(self) -> dict[int, dict[str, Any]]:
        """Return the counters of each group, by the group's index in the user's optimizer."""
        groups = self._groups_to_save() if self._restored is None else self._restored.groups
        return {g[_GROUP_INDEX]: {k: g[k] for k in g.get(_COUNTERS, ()) if k in g} for g in groups}

    def _groups_to_save(self) -> list[dict[str, Any]]:
        flags, groups = self.hidden_modes or mode_flags(self.inner), self.inner.param_groups
        return [
            hyperparameters(groups[index])
            | flags[index]
            | {_GROUP_INDEX: index, _COUNTERS: sorted(self._counter_keys - {"params"})}
            for index, _ in self._trained_groups()
        ]

    def custom_state(self) -> dict[str, Any] | None:
        """Return the optimizer's state dict if it has a format of its own. Nothing is copied."""
        if self._trained.mesh is not None or has_standard_state(self.inner):
            return None
        with self._guard:
            return dict(self.inner.state_dict())

    def capture(self) -> OptimizerState:
        if self._restored is not None:
            return self._restored
        groups = self._groups_to_save()
        return OptimizerState(
            groups=tuple(groups),
            buffers=self.states(),
            own=self.custom_state(),
            base_rates=tuple(group.get("lr") for group in groups),
            scale=1.0,
        )

    def restore(self, state: OptimizerState) -> None:
        """Check a state and keep it for `commit`, so that a failed load changes nothing."""
        expected = len(self._trained_groups()), len(self._trained.parameters)
        if expected != (len(state.groups), len(state.buffers)):
            raise CaptureError(
                f"the saved optimizer state has {len(state.groups)} groups and "
                f"{len(state.buffers)} parameters; expected {expected[0]} and {expected[1]}"
            )
        self._restored = state

    def restored_custom_state(self) -> dict[str, Any] | None:
        """Return the `custom_state` of the restored state, if the optimizer can load it."""
        state = self._restored
        if state is None or self._trained.mesh is not None:
            return None
        # A state without `_COUNTERS` is from an optimizer copy with only the trained parameters,
        # and fits only if all parameters are trained.
        size = sum(len(group["params"]) for group in self.inner.param_groups)
        fits = _COUNTERS in state.groups[0] or size == len(state.buffers)
        return state.own if fits else None

    def commit(self, *, with_settings: bool = False) -> None:
        """Load the restored state, if there is one, into the user's optimizer.

        Args:
            with_settings: Whether to load all hyperparameters but the learning rate. Otherwise
                they stay as this rank's scheduler set them.
        """
        if (state := self._restored) is None:
            return
        custom, self._restored = self.restored_custom_state(), None
        if custom is None:
            for parameter, buffers in zip(self._in_group_order(), state.buffers, strict=True):
                self.inner.state.pop(parameter, None)
                if buffers:
                    self.inner.state[parameter] = state_like(self.inner, parameter, buffers)
        else:
            settings = [*map(hyperparameters, self.inner.param_groups)]
            with self._guard:
                self.inner.load_state_dict(custom)
            for group, previous in zip(self.inner.param_groups, settings, strict=True):
                group.update(previous)
        for saved in state.groups:  # Counters and boolean flags are always loaded.
            counters = saved.get(_COUNTERS, ())
            self._counter_keys.update(counters)
            self.inner.param_groups[saved[_GROUP_INDEX]].update(
                (key, value)
                for key, value in saved.items()
                if key not in (_GROUP_INDEX, _COUNTERS, *IMPLEMENTATION_FLAGS)
                and (key in counters or type(value) is bool or (with_settings and key != "lr"))
            )
