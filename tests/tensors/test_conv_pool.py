"""Fused convolution, ReLU and pooling, against PyTorch."""

import copy
import pickle

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.autograd import forward_ad

from offbeat import conv_relu_pool, fuse_conv
from offbeat.models import lenet5
from offbeat.tensors import conv_pool
from offbeat.tensors.conv_pool import _unfused

pytest.importorskip("offbeat.tensors._conv_pool")


def is_fused_output(y):
    return type(y.grad_fn).__name__ == "_ConvPoolBackward"


def results(function, tensors, padding, dy=None, groups=1):
    y = function(*tensors, padding, groups)
    if dy is None:
        dy = torch.randint(-3, 4, y.shape, generator=torch.Generator().manual_seed(0)).to(y)
    wanted = [t for t in tensors if t is not None and t.requires_grad]
    return [y, *torch.autograd.grad(y, wanted, dy)]


def example():
    torch.manual_seed(0)
    return [torch.randn(s, requires_grad=True) for s in [(2, 3, 9, 9), (5, 3, 3, 3), (5,)]]


def pairs(low, high):
    return st.tuples(st.integers(low, high), st.integers(low, high))


@pytest.mark.parametrize("lanes", [n for n in (4, 8, 16) if n <= conv_pool.LANES])
@settings(max_examples=40, deadline=None, derandomize=True)
@given(
    counts=st.tuples(st.integers(1, 3), st.integers(1, 18), st.integers(1, 50)),
    kernel=pairs(1, 5),
    padding=pairs(0, 3),
    extra=pairs(1, 8),
    groups=st.sampled_from([1, 1, 3]),
    has_bias=st.booleans(),
    needs=st.sampled_from([(1, 1, 1), (0, 1, 1), (1, 0, 0), (0, 1, 0)]),
)
def test_conv_relu_pool_matches_pytorch_exactly_on_small_integers(
    lanes, counts, kernel, padding, extra, groups, has_bias, needs
):
    """Their sums are exact in any order, and they often tie within a window or equal zero."""
    torch.manual_seed(0)
    batch, channels, filters = counts
    size = [max(1, k + e - 2 * p) for k, e, p in zip(kernel, extra, padding, strict=True)]
    filters *= groups
    shapes = [(batch, groups * channels, *size), (filters, channels, *kernel), (filters,)]
    tensors = [torch.randint(-2, 3, shape).float() for shape in shapes]
    tensors = [t.requires_grad_(bool(need)) for t, need in zip(tensors, needs, strict=True)]
    tensors[2] = tensors[2] if has_bias else None
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(conv_pool, "LANES", lanes)
        patch.setattr(conv_pool, "MAX_WEIGHTS_PER_WINDOW", 1 << 20)
        ours = results(conv_relu_pool, tensors, padding, groups=groups)
        with torch.no_grad():
            assert torch.equal(conv_relu_pool(*tensors, padding, groups), ours[0])
    assert is_fused_output(ours[0])
    assert ours[0].is_contiguous()
    torch.testing.assert_close(
        ours, results(_unfused, tensors, padding, groups=groups), rtol=0, atol=0
    )


@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
def test_values_that_are_not_finite_propagate_as_in_pytorch(value):
    for spoiled in range(4):
        *tensors, dy = everything = [*example(), torch.ones(2, 5, 3, 3)]
        everything[spoiled].data.view(-1)[-1] = value  # For x, outside every pooling window.
        found, expected = (results(f, tensors, (0, 0), dy) for f in (conv_relu_pool, _unfused))
        assert value < 0 or not all(t.isfinite().all() for t in expected)
        torch.testing.assert_close(found, expected, equal_nan=True)


def test_fused_convolution_does_not_overflow_on_inputs_near_the_float32_limit():
    x, w = torch.tensor([3e38, -3e38]).repeat(1, 1, 4, 2), torch.zeros(1, 1, 2, 2)
    w[0, 0, 0, 0] = 0.25
    assert conv_relu_pool(x, w).item() == pytest.approx(7.5e37)


def test_rounding_errors_are_small_and_preserve_pooling_ties():
    """Like MNIST, the image has a constant background, where the first position has to win."""
    torch.manual_seed(0)
    x = torch.full((2, 20, 16, 16), -0.42)
    x[..., :5, :5] = torch.randn(2, 20, 5, 5)
    tensors = [t.requires_grad_() for t in (x, torch.randn(24, 20, 5, 5), torch.randn(24))]
    expected = results(_unfused, [t.double() for t in tensors], (0, 0))
    for found, exact in zip(results(conv_relu_pool, tensors, (0, 0)), expected, strict=True):
        assert (found - exact).norm() < 1e-6 * exact.norm()


def second_derivatives(f, x, w, b):
    shared = w[:3]  # The second layer's input depends on its own weights.
    y = f(f(x, shared, None, (1, 1)), shared, b[:3], (1, 1))
    first = torch.autograd.grad(y.square().sum(), (x, w), create_graph=True)
    return *first, *torch.autograd.grad(sum(g.square().mean() for g in first), (x, w, b))


def batched_gradients(f, x, w, b):
    y = f(x, w, b, (0, 0))
    return torch.autograd.grad(y, w, torch.stack([y, -y]).detach(), is_grads_batched=True)


def forward_mode(f, x, w, b):
    with forward_ad.dual_level():
        return forward_ad.unpack_dual(f(forward_ad.make_dual(x, x.cos()), w, b, (0, 0))).tangent


def counted(f, x, w, b):
    calls = []

    class Counter(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            calls.append(function)
            return function(*args, **kwargs or {})

    with Counter():
        f(x, w, b, (0, 0))
    return calls.count(torch.conv2d)


def with_strided_saved_tensors(f, x, w, b):
    with torch.autograd.graph.saved_tensors_hooks(torch.detach, strided):
        return results(f, [x, w, b], (0, 0))


def strided(tensor):
    return torch.stack([tensor, tensor], -1)[..., 0]


OTHER_USES = {
    "second derivatives": second_derivatives,
    "batched gradients": batched_gradients,
    "function mode": counted,
    "saved tensor hooks": with_strided_saved_tensors,
    "in place": lambda f, x, w, b: torch.autograd.grad(f(x, w, b, (0, 0)).mul_(2).sum(), w),
    "vmap": lambda f, x, w, b: torch.func.vmap(lambda one: f(one[None], w, b, (0, 0)))(x),
    "autocast": torch.autocast("cpu")(lambda f, *tensors: f(*tensors, (0, 0))),
    "float64": lambda f, *tensors: results(f, [t.double() for t in tensors], (0, 0)),
    "strided": lambda f, x, w, b: results(f, [x.mT, w.mT, strided(b)], (0, 0)),
    "unbatched": lambda f, x, w, b: results(f, [x[0], w, b], (0, 0)),
    "empty": lambda f, x, w, b: f(x[:0], w, b, (0, 0)),
}


@pytest.mark.parametrize("use", OTHER_USES.values(), ids=OTHER_USES)
def test_fused_convolution_matches_pytorch_in_unusual_uses(use):
    found, expected = use(conv_relu_pool, *example()), use(_unfused, *example())
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)


def test_only_dense_cpu_tensors_qualify_for_the_fused_kernels():
    x = torch.ones(2, 2)
    assert conv_pool.are_plain(x)
    assert not any(map(conv_pool.are_plain, [x.to("meta"), x.to_sparse(), x.to_mkldnn()]))


def test_invalid_shapes_raise_pytorchs_errors():
    x, w, b = example()
    for arguments in (x[:, :2].contiguous(), w, b), (x, w, b[:4]), (x, w, b, -1), (w, w, b):
        with pytest.raises(RuntimeError):
            conv_relu_pool(*arguments)


def test_a_fused_model_keeps_its_state_and_can_be_copied():
    torch.manual_seed(0)
    plain, x = lenet5(), torch.randn(4, 1, 28, 28)
    fused = fuse_conv(copy.deepcopy(plain))
    assert (repr(fused), list(fused.state_dict())) == (repr(plain), list(plain.state_dict()))
    plain(x).square().sum().backward()
    for model in copy.deepcopy(fused), pickle.loads(pickle.dumps(fused)), fused:
        model(x).square().sum().backward()
        gradients = [[p.grad for p in m.parameters()] for m in (model, plain)]
        torch.testing.assert_close(*gradients)


def block(pool=None, **convolution):
    return [nn.Conv2d(4, 4, **{"kernel_size": 3} | convolution), nn.ReLU(), pool or nn.MaxPool2d(2)]


class Subclass(nn.Sequential):
    pass


def test_fuse_conv_fuses_only_the_supported_conv_relu_pool_pattern():
    x = torch.randn(2, 4, 9, 9)
    conv, relu, pool = block(bias=False)
    supported = [block(padding="same"), block(padding="valid"), [conv, pool, relu]]
    others = [
        *(block(**{name: 2}) for name in ("stride", "dilation", "groups")),
        block(padding=1, padding_mode="reflect"),
        *(block(nn.MaxPool2d(*window)) for window in [(3, 2), (2, 1), (2, 2, 1), (2, 2, 0, 2)]),
        block(nn.MaxPool2d(2, ceil_mode=True)),
        [conv, nn.LeakyReLU(), pool],
        [conv, relu, nn.AvgPool2d(2)],
    ]
    for layers in supported + others:
        y = fuse_conv(nn.Sequential(Subclass(*layers)))(x)
        assert is_fused_output(y) == (layers in supported)
        torch.testing.assert_close(y, nn.Sequential(*layers)(x))


def test_hooks_registered_after_fuse_conv_are_called():
    model, x, calls = fuse_conv(nn.Sequential(*block())), torch.randn(2, 4, 9, 9), []
    registers = [layer.register_forward_hook for layer in model]
    registers += [
        model[1].register_full_backward_hook,
        nn.modules.module.register_module_forward_hook,
    ]
    for register in registers:
        with register(lambda module, *_: calls.append(module)):
            model(x).sum().backward()
    assert calls == [*model, model[1], *model, model]
    assert is_fused_output(model(x))
