"""Shortcuts around `optimizer.step`: the same results, and no hook or patch is skipped."""

import functools
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from offbeat.tensors.fast_paths import functional_step, gradients, has_unmodified_step
from offbeat.tensors.flat_optimizer import ELEMENTWISE_OPTIMIZERS, ParameterOptimizer, _fast_step
from offbeat.tensors.parameters import Layout

SGDS = [
    {"momentum": 0.9},
    {"momentum": 0.9, "dampening": 0.3},
    {"momentum": 0.9, "nesterov": True},
    {"weight_decay": 0.1},
    {"momentum": 0.5, "weight_decay": 0.1, "maximize": True},
    {"momentum": 0.5, "weight_decay": 0.1, "foreach": True},
    {"weight_decay": 0.1, "fused": True},
    {"momentum": 0.5, "dampening": 0.3, "fused": True},
    {"momentum": 0.9, "nesterov": True, "maximize": True, "weight_decay": 0.1, "fused": True},
    {"lr": torch.tensor(0.2), "momentum": 0.5},
]
CASES = [
    *((kind, {}) for kind in ELEMENTWISE_OPTIMIZERS),
    *((torch.optim.SGD, given) for given in SGDS),
    (torch.optim.Adam, {"amsgrad": True, "betas": (0.5, 0.6), "eps": 0.1, "weight_decay": 0.1}),
    (torch.optim.AdamW, {"fused": True, "maximize": True}),
    (torch.optim.Adagrad, {"lr_decay": 0.1, "initial_accumulator_value": 1.0}),
    (torch.optim.NAdam, {"decoupled_weight_decay": True, "weight_decay": 0.1}),
    (torch.optim.RMSprop, {"centered": True, "momentum": 0.5, "foreach": True}),
]


@pytest.mark.parametrize(("kind", "settings"), CASES)
def test_functional_step_is_bitwise_identical_to_the_optimizer_step(
    kind: Any, settings: dict[str, Any]
) -> None:
    ours, theirs = (
        [nn.Parameter(torch.linspace(-1, 1, 37)), nn.Parameter(torch.ones(2, 3))] for _ in range(2)
    )
    bare, own = (kind(tensors, **{"lr": 0.1, **settings}) for tensors in (ours, theirs))
    for seed in range(4):
        generator = torch.Generator().manual_seed(seed)
        ours[0].grad = torch.randn(37, generator=generator)
        theirs[0].grad = ours[0].grad.clone()
        # The second parameter starts without a gradient. Fused SGD with momentum cannot do that.
        if seed or settings.get("fused"):
            ours[1].grad = torch.randn(2, 3, generator=generator)
            theirs[1].grad = ours[1].grad.clone()
        for optimizer in (bare, own):
            optimizer.param_groups[0]["lr"] *= 0.9
        if not functional_step(bare):
            assert seed < 2 or kind is torch.optim.Rprop  # Only `step` creates state.
            bare.step()
        own.step()
        assert torch.is_grad_enabled()
        assert all(map(torch.equal, ours, theirs))
        assert all(x.grad_fn is None for x in ours)
        assert ours[0].grad.equal(theirs[0].grad)
        for one, other in zip(ours, theirs, strict=True):
            state, expected = bare.state.get(one, {}), own.state.get(other, {})
            assert state.keys() == expected.keys()
            for name, value in expected.items():
                assert torch.equal(torch.as_tensor(state[name]), torch.as_tensor(value))


@pytest.mark.parametrize("obstacle", ["new state", "sparse", "complex", "scaler"])
def test_a_declined_functional_step_changes_no_parameter_group(obstacle):
    dtype = torch.complex64 if obstacle == "complex" else torch.float32
    first, second = nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(3, dtype=dtype))
    optimizer = torch.optim.Adam([{"params": [first]}, {"params": [second]}])
    first.grad, second.grad = torch.ones_like(first), torch.ones_like(second)
    optimizer.step()
    if obstacle == "new state":
        del optimizer.state[second]
    elif obstacle == "sparse":
        second.grad = second.grad.to_sparse()
    elif obstacle == "scaler":
        optimizer.found_inf = torch.ones(())
    before = first.clone()
    assert not functional_step(optimizer)
    assert first.equal(before)


def test_fast_step_runs_hooks_and_keeps_differentiable_steps() -> None:
    x = nn.Parameter(torch.ones(3))
    x.grad = torch.ones(3)
    seen: list[bool] = []
    hooked = torch.optim.SGD([x], lr=0.1)
    hooked.register_step_pre_hook(lambda *_: seen.append(True))
    _fast_step(hooked)()
    assert seen == [True]
    start = torch.ones(3, requires_grad=True)
    moved = start.clone()
    moved.grad = torch.ones(3)
    _fast_step(torch.optim.SGD([moved], lr=0.1, differentiable=True))()
    assert moved.grad_fn is not None
    assert "AddBackward" in type(moved.grad_fn).__name__


def step_of(make: Callable[[list[nn.Parameter]], torch.optim.Optimizer]) -> torch.Tensor:
    """Return three ones after one `ParameterOptimizer` step with a gradient of ones."""
    x = torch.ones(3)
    layout = Layout(("x",), ((3,),))
    ParameterOptimizer(x, layout, lambda named: make([p for _, p in named])).step(torch.ones(3))
    return x


class Clipped(torch.optim.SGD):
    # Copies the attributes of PyTorch's `step`, so that it looks like the original.
    @functools.wraps(torch.optim.SGD.step)
    def step(self, closure: Any = None) -> Any:
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1e-3)
        return super().step(closure)


def test_an_overridden_or_replaced_step_is_not_bypassed() -> None:
    torch.optim.SGD([nn.Parameter(torch.ones(1))], lr=0.1)  # Makes PyTorch wrap `SGD.step`.
    assert (step_of(lambda tensors: Clipped(tensors, lr=0.1)) > 0.999).all()

    def replaced(tensors: list[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer = torch.optim.SGD(tensors, lr=0.1)
        own = optimizer.step

        def step(closure: Any = None) -> Any:
            nn.utils.clip_grad_norm_(tensors, 1e-3)
            return own(closure)

        optimizer.step = step
        return optimizer

    assert (step_of(replaced) > 0.999).all()


@pytest.mark.parametrize("wraps", [True, False])
@pytest.mark.parametrize("before", [True, False], ids=["before the first", "later"])
@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam])
def test_a_step_patched_on_the_optimizer_class_is_called(
    kind: Any, before: bool, wraps: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[object] = []
    kind([nn.Parameter(torch.ones(1))], lr=0.1)
    # `__wrapped__` is the step from before PyTorch added its hook wrapper.
    own = kind.step.__wrapped__ if before else kind.step

    def patched(*arguments: Any) -> Any:
        calls.append(arguments)
        return own(*arguments)

    monkeypatch.setattr(kind, "step", functools.wraps(own)(patched) if wraps else patched)
    step_of(lambda tensors: kind(tensors, lr=0.1))
    assert len(calls) == 1
    assert not has_unmodified_step(kind([nn.Parameter(torch.ones(1))], lr=0.1))


def test_has_unmodified_step_is_true_for_pytorch_optimizers_until_they_are_patched(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    x = [nn.Parameter(torch.ones(2, 2))]
    kinds: Any = (
        *ELEMENTWISE_OPTIMIZERS,
        torch.optim.Adafactor,
        torch.optim.LBFGS,
        getattr(torch.optim, "Muon", torch.optim.SGD),  # PyTorch 2.9 added it.
    )
    for kind in kinds:
        assert has_unmodified_step(kind(x, lr=0.1)), kind
    # PyTorch's own decorator around foreign code.
    monkeypatch.setattr(torch.optim.SGD, "step", torch.no_grad()(lambda optimizer: None))
    assert not has_unmodified_step(torch.optim.SGD(x, lr=0.1))


def test_a_class_step_patched_after_creation_is_called(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[object] = []
    x = nn.Parameter(torch.ones(3))
    x.grad = torch.ones(3)
    optimizer = torch.optim.SGD([x], lr=0.1)
    step, own = _fast_step(optimizer), torch.optim.SGD.step

    def patched(*arguments: Any) -> Any:
        calls.append(arguments)
        return own(*arguments)

    monkeypatch.setattr(torch.optim.SGD, "step", patched)
    assert not has_unmodified_step(optimizer)
    step()
    assert len(calls) == 1


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam])
def test_global_step_hooks_run_exactly_while_they_are_registered(kind: Any) -> None:
    seen: list[torch.optim.Optimizer] = []
    x = nn.Parameter(torch.ones(3))
    x.grad = torch.ones(3)
    optimizer = kind([x], lr=0.1)
    step = _fast_step(optimizer)
    assert has_unmodified_step(optimizer)
    handle = register_optimizer_step_post_hook(lambda optimizer, *_: seen.append(optimizer))
    try:
        assert not has_unmodified_step(optimizer)
        step()
    finally:
        handle.remove()
    assert seen == [optimizer]
    step()
    assert seen == [optimizer]
    assert has_unmodified_step(optimizer)


def test_a_patched_step_of_a_custom_optimizer_class_is_called() -> None:
    class Own(torch.optim.SGD):
        def step(self, closure: Any = None) -> Any:
            return super().step(closure)

    calls: list[object] = []
    x = nn.Parameter(torch.ones(3))
    x.grad = torch.ones(3)
    step = _fast_step(Own([x], lr=0.1))
    Own.step = lambda *arguments: calls.append(arguments)
    step()
    Own([x], lr=0.1)  # Makes PyTorch wrap the new `step` in its hooks.
    step()
    assert len(calls) == 2


def test_a_step_from_a_package_named_like_torch_is_not_bypassed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names: dict[str, Any] = {"calls": []}
    file = f"{torch.__path__[0]}_elsewhere/optim.py"
    exec(compile("def step(self, closure=None):\n    calls.append(1)", file, "exec"), names)
    monkeypatch.setattr(torch.optim.SGD, "step", names["step"])
    step_of(lambda tensors: torch.optim.SGD(tensors, lr=0.1))
    assert names["calls"] == [1]


def test_a_patched_sgd_init_group_is_called(monkeypatch: pytest.MonkeyPatch) -> None:
    own: Any = torch.optim.SGD._init_group

    def tenfold(self: Any, group: Any, tensors: Any, gradients: Any, *others: Any) -> Any:
        found = own(self, group, tensors, gradients, *others)
        gradients[:] = [10 * gradient for gradient in gradients]
        return found

    def sgd(tensors: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(tensors, lr=0.1)

    plain = step_of(sgd)
    monkeypatch.setattr(torch.optim.SGD, "_init_group", tenfold)
    torch.testing.assert_close(step_of(sgd) - 1, 10 * (plain - 1))
    # The same patch inside one of PyTorch's decorators.
    monkeypatch.setattr(torch.optim.SGD, "_init_group", torch.no_grad()(tenfold))
    torch.testing.assert_close(step_of(sgd) - 1, 10 * (plain - 1))


def test_sgd_init_group_patched_after_creation_is_called(monkeypatch: pytest.MonkeyPatch) -> None:
    parameter = nn.Parameter(torch.ones(3))
    optimizer = torch.optim.SGD([parameter], lr=0.1)
    step, calls = _fast_step(optimizer), []
    own: Any = torch.optim.SGD._init_group

    def noted(*arguments: Any) -> Any:
        calls.append(1)
        return own(*arguments)

    monkeypatch.setattr(torch.optim.SGD, "_init_group", noted)
    parameter.grad = torch.ones(3)
    step()
    assert calls


def test_gradients_match_autograd_and_are_zero_for_unused_parameters():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 1))
    inputs, parameters = torch.randn(5, 4), list(model.parameters())
    expected = torch.autograd.grad(model(inputs).square().mean(), parameters)
    found = gradients(model(inputs).square().mean(), parameters)
    assert all(map(torch.equal, found, expected))
    assert not any(gradient.requires_grad for gradient in found)
    assert all(parameter.grad is None for parameter in parameters)
    with pytest.raises(RuntimeError, match="only for scalar outputs"):
        gradients(model(inputs), parameters)
    of_first = gradients(model[0](inputs).sum(), parameters)
    assert [bool(gradient.any()) for gradient in of_first] == [True, True, False, False]
    with pytest.raises(RuntimeError, match="complex"):
        gradients(model(inputs).sum() * 1j, parameters)
