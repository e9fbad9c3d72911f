"""Run a torch optimizer on views of a flat parameter vector."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from ..optim.combined import Combined
from ..optim.delayed import Delayed
from ..optim.layerwise import Layerwise
from ..util.callers import OWN_OPTIMIZERS, marked
from .fast_paths import functional_step, is_simple_sgd, is_untouched, sgd_step_in_c
from .fused_parameters import Stepped, is_like, join_neighbours, join_states, own_count
from .parameters import COPIED, Dense, Layout

OptimizerFactory = Callable[[Iterable[tuple[str, nn.Parameter]]], Optimizer]
"""Builds the inner optimizer on named parameters: a `torch.optim` class with its settings bound."""
COPIED_AS_ONE = 1 << 14
"""Like `COPIED`, but for the gradient of fused tensors, in bytes."""
ELEMENTWISE = (
    torch.optim.SGD,
    torch.optim.Adam,
    torch.optim.AdamW,
    torch.optim.NAdam,
    torch.optim.RAdam,
    torch.optim.Adamax,
    torch.optim.Adagrad,
    torch.optim.Adadelta,
    torch.optim.RMSprop,
    torch.optim.ASGD,
    torch.optim.Rprop,
)
"""Optimizers whose update of each element depends only on that element's gradients."""
UNUSABLE = {
    "LBFGS": "it evaluates the loss several times per step",
    "SparseAdam": "it requires sparse gradients, but optimizers receive dense ones",
}


class ParameterOptimizer:
    """A `torch.optim` optimizer over the views of one flat vector, which it updates in place.

    For a small model and an elementwise optimizer, adjacent parameters are fused ("joined") into
    one tensor to reduce call overhead. `states` still reports each parameter separately.
    """

    unusable: ClassVar[Mapping[str, str]] = UNUSABLE
    is_separate = False

    def __init__(self, parameters: Tensor, layout: Layout, factory: OptimizerFactory) -> None:
        self._layout = layout
        self._vector = parameters
        self._tensors = [nn.Parameter(view) for view in layout.views(parameters)]
        with marked(OWN_OPTIMIZERS):
            self.inner = factory(list(zip(layout.names, self._tensors, strict=True)))
        self._groups: list[list[nn.Parameter]] = [g["params"] for g in self.inner.param_groups]
        self._only_reads = _only_reads(self.inner)
        self.part: slice | None = None
        """The slice of the vector that is updated, or None for all of it."""
        self._may_join = (
            not self.is_separate and parameters.nbytes <= COPIED and _may_join(self.inner)
        )
        """Whether fusing adjacent tensors is valid and worthwhile."""
        self._arrange(joined=self._may_join and not self.inner.state)
        if self._may_join and not self.joined:
            self.load_states(self.states())
        self._step = _fast_step(self.inner)
        self._is_simple_sgd = is_simple_sgd(self.inner)
        refusal = self.unusable.get(type(self.inner).__name__)
        if refusal is not None:
            raise ValueError(f"optimizer {type(self.inner).__name__} cannot be used: {refusal}")
        self._base_rates = [group["lr"] for group in self.inner.param_groups]
        self._given = [_without_params(group) for group in self.inner.param_groups]
        """Each group's hyperparameters as set by the caller, without the optimizer's changes."""
        self._scale = 1.0
        self.has_stepped = False
        """Whether it has stepped, or was restored from saved state."""

    def step(self, gradient: Dense, scale: float = 1.0) -> None:
        """Take one step with `gradient` (d,), multiplying every learning rate by `scale`.

        If `part` is set, the gradient covers only that slice.
        """
        if scale != self._scale:
            self.scale(scale)
        if (
            isinstance(gradient, Tensor)
            and self._is_one
            and self._is_simple_sgd
            and is_untouched(self.inner)
            and sgd_step_in_c(self.inner, [gradient])
        ):
            self.has_stepped = True
            return
        if isinstance(gradient, Tensor):
            if self._copies:
                self._buffer().copy_(gradient)
            elif self._is_one:
                self._stepped[0].parameter.grad = gradient
            else:
                self._point_at(self._cut(gradient))
        elif self._copies:
            self._layout.flatten(gradient.tensors, out=self._buffer())
        elif self.joined:
            self._point_at(self._cut(self._layout.flatten(gradient.tensors)))
        else:
            self._point_at(gradient.tensors)
        self._step()
        self.has_stepped = True
        if not self._copies:
            self._let_go()

    @property
    def delay(self) -> int:
        """The number of steps by which the gradient of the latest step is applied late."""
        return self.inner.latest_delay if type(self.inner) is Delayed else 0

    @property
    def only_reads(self) -> bool:
        """Whether a step leaves its gradient unchanged, which also requires having no hooks."""
        return self._only_reads and is_untouched(self.inner)

    def states(self) -> tuple[dict[str, Any] | None, ...]:
        """Return each parameter's optimizer state, or None, in the order of the groups.

        A parameter that `part` cuts has only the state of that slice. Large tensors are not copied.
        """
        homes = {tensor: stepped for stepped in self._stepped for tensor in stepped.spans}
        return tuple(
            self._remembered_of(tensor, homes.get(tensor))
            for tensors in self._groups
            for tensor in tensors
        )

    def states_by_name(self) -> dict[str, dict[str, Any]]:
        """Return the optimizer state by parameter name, omitting parameters without state."""
        names = dict(zip(self._tensors, self._layout.names, strict=True))
        order = [names[tensor] for tensors in self._groups for tensor in tensors]
        pairs = zip(order, self.states(), strict=True)
        return {name: state for name, state in pairs if state is not None}

    def counted(self) -> dict[int, dict[str, Any]]:
        """Return the numeric group settings that the optimizer changed itself, such as counters.

        The keys are the groups' indices in the original optimizer. Learning rates are excluded.
        """
        found: dict[int, dict[str, Any]] = {}
        for position, group in enumerate(self.inner.param_groups):
            given = self._given[position]
            found[group.get("original", position)] = {
                key: value
                for key, value in _without_params(group).items()
                if key != "lr" and isinstance(value, int | float) and value != given.get(key)
            }
        return found

    def load_states(self, states: Sequence[dict[str, Any] | None]) -> None:
        """Replace the optimizer's state with a result of `states` that covers whole tensors.

        Adjacent tensors are fused only if their states are compatible.
        """
        known = dict(zip((t for tensors in self._groups for t in tensors), states, strict=True))
        self._arrange(joined=self._may_join)
        held: list[dict[str, Any] | None] = []
        if self.joined:
            held = [join_states([known[t] for t in s.tensors], s.tensors) for s in self._stepped]
            if None in held:
                self._arrange(joined=False)
        if not self.joined:
            held = [known.get(stepped.parameter) for stepped in self._stepped]
        self.inner.state.clear()
        for stepped, state in zip(self._stepped, held, strict=True):
            if state:
                self.inner.state[stepped.parameter] = state

    def _remembered_of(
        self, tensor: nn.Parameter, stepped: Stepped | None
    ) -> dict[str, Any] | None:
        state = None if stepped is None else self.inner.state.get(stepped.parameter)
        if stepped is None or state is None or stepped.parameter is tensor:
            return None if state is None else dict(state)
        span = stepped.spans[tensor]
        within = slice(span.start - stepped.span.start, span.stop - stepped.span.start)
        shape = tensor.shape if span.stop - span.start == tensor.numel() else (-1,)
        return {
            name: value.reshape(-1)[within].view(shape)
            if is_like(value, stepped.parameter)
            else own_count(value)
            for name, value in state.items()
        }

    @property
    def has_extra_state(self) -> bool:
        """Whether the optimizer has state that belongs to none of the tensors it updates."""
        return not {s.parameter for s in self._stepped}.issuperset(self.inner.state)

    def _arrange(self, *, joined: bool) -> None:
        """Rebuild the groups, fusing adjacent tensors within each group if `joined` is true."""
        pairs = zip(self._tensors, self._layout.spans, strict=True)
        apart = {tensor: Stepped(tensor, span, {tensor: span}) for tensor, span in pairs}
        # Unfused, this follows the layout's order and includes tensors that are in no group.
        self._stepped = list(apart.values())
        if joined:
            self._stepped = []
        for group, tensors in zip(self.inner.param_groups, self._groups, strict=True):
            own = [apart[tensor] for tensor in tensors]
            if joined:
                own = join_neighbours(own, self._vector)
                self._stepped += own
            group["params"] = [stepped.parameter for stepped in own]
        self.joined = joined
        limit = COPIED_AS_ONE if joined else COPIED
        copies = not self._only_reads or self._vector.nbytes <= limit
        self._copies = copies and not self.is_separate
        self._make_gradient(len(self._vector))

    def separate(self) -> None:
        """Stop fusing tensors and buffering gradients, for a subclass that sets each `.grad`."""
        if not self.is_separate:
            self.is_separate, self._may_join = True, False
            if self.joined:
                self.load_states(self.states())
            else:
                self._arrange(joined=False)
            self._let_go()

    def keep(self, part: slice) -> None:
        """Update only this slice of the vector from now on, and discard the state of the rest.

        The optimizer must be in `ELEMENTWISE`.
        """
        kept: dict[nn.Parameter, nn.Parameter] = {}
        for stepped in self._stepped:
            parameter, span = stepped.parameter, stepped.span
            state = self.inner.state.pop(parameter, None)
            stepped.cut(part, self._vector)
            if not stepped.spans:
                continue
            kept[parameter] = stepped.parameter
            if state is not None:
                start = stepped.span.start - span.start
                within = slice(start, start + stepped.parameter.numel())
                self.inner.state[stepped.parameter] = {
                    name: value.reshape(-1)[within].clone()
                    if is_like(value, parameter) and stepped.parameter is not parameter
                    else value
                    for name, value in state.items()
                }
        for group in self.inner.param_groups:
            group["params"] = [kept[p] for p in group["params"] if p in kept]
        self._let_go()
        self._stepped = [stepped for stepped in self._stepped if stepped.spans]
        self.part = part
        self._make_gradient(part.stop - part.start)

    def _make_gradient(self, size: int) -> None:
        """Prepare for gradients of `size` elements."""
        self._is_one = self.joined and [s.parameter.numel() for s in self._stepped] == [size]
        """Whether a single fused tensor takes the whole gradient."""
        self._size = size
        self._gradient: Tensor | None = None
        self._views: list[tuple[Tensor, Tensor, int]] = []
        """Each stepped tensor, its part of `_gradient`, and the address of that part."""

    def _buffer(self) -> Tensor:
        """Return the memory that gradients are copied to. Direct steps never allocate it."""
        if self._gradient is None:
            self._gradient = self._vector.new_zeros(self._size)
        elif all(p.grad is view and view.data_ptr() == at for p, view, at in self._views):
            return self._gradient
        # An optimizer or its hooks may have replaced or cleared `.grad`.
        views = self._cut(self._gradient.view(-1))
        self._point_at(views)
        pairs = zip(self._stepped, views, strict=True)
        self._views = [(stepped.parameter, view, view.data_ptr()) for stepped, view in pairs]
        return self._gradient

    def _cut(self, gradient: Tensor) -> list[Tensor]:
        """Split a gradient of the vector, or of `part`, into one view per stepped tensor."""
        if self._is_one:
            return [gradient]
        begin = 0 if self.part is None else self.part.start
        return [
            gradient[s.span.start - begin : s.span.stop - begin].view(s.parameter.shape)
            for s in self._stepped
        ]

    def _point_at(self, gradients: Sequence[Tensor]) -> None:
        for stepped, gradient in zip(self._stepped, gradients, strict=True):
            stepped.parameter.grad = gradient

    def _let_go(self) -> None:
        """Clear `.grad`, because its memory may belong to another node that waits to reuse it."""
        for stepped in self._stepped:
            stepped.parameter.grad = None

    def scale(self, scale: float) -> None:
        if scale != self._scale:
            self._scale = scale
            for group, rate in zip(self.inner.param_groups, self._base_rates, strict=True):
                group["lr"] = rate * scale

    def retune(self, settings: Sequence[Mapping[str, Any]]) -> None:
        """Apply changed hyperparameters, given as one mapping per group of the original."""
        for position, group in enumerate(self.inner.param_groups):
            # A server's optimizer may hold only some of the groups.
            changed = settings[group.get("original", position)]
            group.update(changed)
            self._given[position].update(changed)
            if "lr" in changed:
                self._base_rates[position] = group["lr"]
                group["lr"] *= self._scale

    @property
    def lr(self) -> float:
        """The current learning rate, or the largest one if the parameter groups differ."""
        return max(float(group["lr"]) for group in self.inner.param_groups)

    @property
    def rates(self) -> float | Tensor:
        """The current learning rate, or one per element (d,) if the parameter groups differ."""
        groups = self.inner.param_groups
        if all(group["lr"] == groups[0]["lr"] for group in groups):
            return float(groups[0]["lr"])
        rates = torch.zeros_like(self._vector)
        spans = dict(zip(self._tensors, self._layout.spans, strict=True))
        for group, tensors in zip(groups, self._groups, strict=True):
            for tensor in tensors:
                rates[spans[tensor]] = group["lr"]
        return rates

    @property
    def heeds_length(self) -> bool:
        """Whether the step is proportional to the gradient's magnitude, as with SGD."""
        return type(self.inner) is SGD

    def reset(self) -> None:
        """Clear the momentum and all other optimizer state."""
        self.inner.state.clear()


class OuterOptimizer:
    """A method's outer optimizer, with its own copy of the parameters.

    That copy and the optimizer's state stay on the device of `start`, which may be the host.
    """

    def __init__(self, start: Tensor, factory: OptimizerFactory) -> None:
        self.parameters = start.clone()
        layout = Layout(("outer",), (tuple(start.shape),))
        self._optimizer = ParameterOptimizer(self.parameters, layout, factory)

    def pseudo_gradient(self, x: Tensor) -> Tensor:
        """Return `parameters - x` on the device of `x`."""
        if self.parameters.device == x.device:
            return self.parameters - x
        return self.parameters.to(x.device).sub_(x)

    def step(self, gradient: Tensor) -> Tensor:
        """Apply `gradient` and return the updated parameters, on the gradient's device."""
        self._optimizer.step(gradient.to(self.parameters.device))
        torch.autograd.graph.increment_version(self.parameters)  # Fast paths may skip this.
        return self.parameters.to(gradient.device)


def _fast_step(optimizer: Optimizer) -> Callable[[], object]:
    """Return the equivalent of `optimizer.step` that takes the functional shortcut if it can."""
    if type(optimizer) is Delayed:
        optimizer._step_wrapped = _fast_step(optimizer.optimizer)
    return lambda: (is_untouched(optimizer) and functional_step(optimizer)) or optimizer.step()


def _without_params(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key != "params"}


def _may_join(optimizer: Optimizer) -> bool:
    """Return whether fusing adjacent tensors leaves the result of a step bitwise identical.

    With `fused=True`, the last few elements of each tensor round differently. That is accepted.
    """
    return type(optimizer) in ELEMENTWISE and is_untouched(optimizer) and _are_wide(optimizer)


def _are_wide(optimizer: Optimizer) -> bool:
    """Return whether all dtypes are float32 or float64, where SIMD and scalar code round alike."""
    groups = optimizer.param_groups
    return all(p.dtype in (torch.float32, torch.float64) for g in groups for p in g["params"])


def steps_alike_in_parts(optimizer: Optimizer, threads: int) -> bool:
    """Return whether stepping slices cut at multiples of `ALIGNED` matches a whole step bitwise.

    Several threads split a tensor at arbitrary points, so they require dtypes in which every
    element is rounded the same way.
    """
    if type(optimizer) not in ELEMENTWISE or not is_untouched(optimizer):
        return False
    fused = any(group.get("fused") for group in optimizer.param_groups)
    if fused:  # A tensor's tail rounds differently, and in half precision always does.
        return threads == 1 and _are_wide(optimizer)
    return threads == 1 or _are_wide(optimizer)


def _only_reads(optimizer: Optimizer) -> bool:
    """Return whether the optimizer never modifies gradients, so large ones need not be copied."""
    if type(optimizer) is Combined:
        return all(map(_only_reads, optimizer.optimizers))
    if isinstance(optimizer, SGD):
        # With `foreach`, PyTorch adds the Nesterov momentum to the gradients in place.
        groups = optimizer.param_groups
        if any(group["nesterov"] and group["foreach"] is not False for group in groups):
            return False
    torchs = type(optimizer).__module__.startswith("torch.optim.")
    return torchs or isinstance(optimizer, Layerwise)
