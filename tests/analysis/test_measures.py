"""Compare the measures with closed forms and dense Hessians."""

import copy
import math
import weakref
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from threadpoolctl import ThreadpoolController
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from offbeat.analysis import (
    ball_sharpness,
    gradient_noise_scale,
    hessian_eigenvalues,
    hessian_trace,
    loss_path,
    loss_slice,
    sensitivity,
    spectral_density,
)
from offbeat.analysis.objective import FiniteDifferenceWarning
from offbeat.models.linear import SparseLinear
from offbeat.problems.least_squares import LinearModel

MEASURES = [
    partial(ball_sharpness, radius=0.1, directions=2),
    gradient_noise_scale,
    hessian_eigenvalues,
    partial(hessian_trace, probes=2),
    partial(loss_slice, points=3),
    partial(sensitivity, by="layer", probes=1),
    partial(spectral_density, steps=3, probes=1),
]


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


class Point(nn.Module):
    def __init__(self, values):
        super().__init__()
        self.w = nn.Parameter(torch.as_tensor(values, dtype=torch.float64))

    def forward(self, x):
        return self.w - x


def quadratic(curvatures, at=0.0):
    h = torch.tensor(curvatures, dtype=torch.float64)
    return Point(torch.full_like(h, at)), lambda w, _: (h * w * w).sum() / 2, [torch.zeros(1)]


def network():
    """Return the arguments of a measure, with uneven batches, and the dense Hessian."""
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3)).double()
    x, y = torch.randn(30, 4).double(), torch.randint(3, (30,))
    y[3:9] = y[-2:] = -100

    def loss(flat):
        a, b, c, d = flat.split([24, 6, 18, 3])
        return F.cross_entropy(F.linear(F.linear(x, a.view(6, 4), b).tanh(), c.view(3, 6), d), y)

    dense = torch.autograd.functional.hessian(
        loss, nn.utils.parameters_to_vector(model.parameters())
    )
    batches = list(zip(x.split([23, 5, 2]), y.split([23, 5, 2]), strict=True))
    return (model, F.cross_entropy, batches), dense.numpy()


@pytest.mark.parametrize(
    "curvatures",
    [[3.0], [1, -9, 4], [-90, *range(50)], [2.0] * 64, [0.0] * 50, [5.0] + [0.0] * 50],
    ids=["scalar", "small", "indefinite", "identity", "zero", "rank one"],
)
def test_eigenvalues_and_trace_of_a_quadratic_are_exact_and_its_density_integrates_to_one(
    curvatures,
):
    arguments, top = quadratic(curvatures), sorted(curvatures, reverse=True)[:3]
    assert hessian_eigenvalues(*arguments, len(top)) == pytest.approx(top, rel=1e-3, abs=1e-8)
    assert hessian_trace(*arguments, probes=4).value == pytest.approx(sum(curvatures))
    result = spectral_density(*arguments, steps=12)
    assert np.trapezoid(result.density, result.grid) == pytest.approx(1, abs=0.01)


def test_eigenvalues_and_trace_match_the_dense_hessian():
    arguments, dense = network()
    exact = np.linalg.eigvalsh(dense)[::-1]
    assert hessian_eigenvalues(*arguments, 4, tolerance=1e-6) == pytest.approx(exact[:4])
    assert hessian_trace(*arguments, probes=51).value == pytest.approx(exact.sum())
    trace = hessian_trace(*arguments, probes=50)
    error = math.sqrt(2 * ((dense**2).sum() - (np.diag(dense) ** 2).sum()) / 50)
    assert trace.value == pytest.approx(exact.sum(), abs=3 * error)
    assert trace.standard_error == pytest.approx(error, rel=0.4)


def test_spectral_density_has_the_mass_of_each_eigenvalue_cluster():
    result = spectral_density(*quadratic([1.0] * 3000 + [5.0] * 1000))
    for center, mass in (1, 0.75), (3, 0), (5, 0.25):
        near = abs(result.grid - center) < 0.5
        assert np.trapezoid(result.density * near, result.grid) == pytest.approx(mass, abs=0.03)


@pytest.mark.slow
@pytest.mark.parametrize(("p", "mean_square"), [(1, 3 / 10), (2, 3 / 5), (math.inf, 1)])
def test_ball_sharpness_of_an_isotropic_quadratic_matches_closed_forms(p, mean_square):
    ball = ball_sharpness(*quadratic([4.0] * 3, at=9.0), [2, 1], p, directions=300)
    assert ball.loss_change == pytest.approx(2 * mean_square * np.array([1, 4]), rel=0.08)
    if p == 2:
        assert ball.gradient_change == pytest.approx([3, 6], rel=0.04)
    assert ball.spread == pytest.approx([0, 0], abs=1e-9)
    assert ball.top_ratio == pytest.approx([1, 1])
    assert ball.verdict == "isotropic"


def test_ball_top_ratio_detects_a_sharp_direction_that_random_directions_miss():
    ball = ball_sharpness(*quadratic([10.0] + [1.0] * 9999), 1.0)
    assert ball.spread[0] < 0.05
    assert ball.top_ratio == pytest.approx([10], rel=0.02)
    assert ball.verdict == "anisotropic"


@pytest.mark.parametrize(
    ("top", "verdict"),
    [(1.5, "isotropic"), (1.9, "borderline"), (2.1, "borderline"), (2.5, "anisotropic")],
)
def test_ball_is_borderline_on_both_sides_of_the_limit(top, verdict):
    assert ball_sharpness(*quadratic([top] + [1.0] * 99), 1.0, directions=2).verdict == verdict


def test_ball_warns_about_the_radii_at_which_the_loss_changes_only_by_rounding():
    with pytest.warns(UserWarning, match="at radius 1e-12 is within its rounding error"):
        ball_sharpness(*quadratic([4.0] * 3, at=9.0), [1e-12, 1.0])


def test_ball_spread_detects_an_anisotropic_valley():
    ball = ball_sharpness(*quadratic([1.0, 0.0]), 1.0, directions=300)
    assert ball.spread == pytest.approx([math.sqrt(math.pi**2 / 8 - 1)], rel=0.1)
    assert ball.verdict == "anisotropic"


def test_lanczos_limits_only_the_threads_of_scipys_blas():
    blas, seen = ThreadpoolController().select(prefix="libscipy_openblas"), set()

    def loss(outputs, targets):
        seen.update((each["num_threads"], torch.get_num_threads()) for each in blas.info())
        return F.mse_loss(outputs, targets)

    with blas.limit(limits=2):
        hessian_eigenvalues(nn.Linear(30, 1), loss, [(torch.randn(40, 30), torch.randn(40, 1))])
        assert {each["num_threads"] for each in blas.info()} <= {2}
    assert not blas.info() or (1, torch.get_num_threads()) in seen


def test_sensitivity_of_least_squares_matches_the_closed_form():
    x = torch.randn(40, 3) * torch.tensor([1e-3, 1, 1e3])
    z = x / x.square().mean(0).sqrt()
    expected = (2 * z.T @ z / 40).norm(dim=0).tolist()
    batches = [(F.pad(x, (0, 1)), torch.zeros(40, 1))]
    result = sensitivity(nn.Linear(4, 1, bias=False), F.mse_loss, batches)
    assert result == pytest.approx(
        {f"weight[0,{k}]": v for k, v in enumerate([*expected, 0])}, rel=1e-4
    )
    sparse = torch.stack([torch.arange(3.0).expand(40, 3), x], dim=-1)
    for model, inputs in (LinearModel(3, x.dtype), x), (SparseLinear(3), sparse):
        result = sensitivity(model, F.mse_loss, [(inputs, torch.zeros(40))])
        assert list(result.values()) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize("by", ["coordinate", "layer"])
@pytest.mark.parametrize("convolution", [False, True])
def test_sensitivity_is_unchanged_by_rescaling_inputs(by, convolution):
    first = nn.Conv1d(4, 2, 3, groups=2) if convolution else nn.Linear(4, 2)
    model = nn.Sequential(first, nn.Tanh(), nn.Flatten(), nn.Linear(2, 1))
    x, y = torch.randn((20, 4, 3) if convolution else (20, 4)), torch.randn(20, 1)
    before = sensitivity(model, F.mse_loss, [(x, y)], by=by)
    units = torch.tensor([0.01, 1, 30, 500])
    first.weight.data /= units.view(2, 2, 1) if convolution else units
    x = x * (units[:, None] if convolution else units)
    assert sensitivity(model, F.mse_loss, [(x, y)], by=by) == pytest.approx(before, rel=1e-3)


def test_sensitivity_is_not_decided_by_a_barely_active_relu():
    torch.manual_seed(0)
    x, y = torch.randn(256, 10), torch.randint(3, (256,))
    model = nn.Sequential(nn.Linear(10, 32), nn.ReLU(), nn.Linear(32, 3))
    largest = []
    for margin in (-1e-5, 1e-5):  # Unit 0 fires on no sample, and then barely on one.
        model[0].bias.data[0] = margin - (x @ model[0].weight.data[0]).max()
        largest.append(max(sensitivity(model, F.cross_entropy, [(x, y)]).values()))
    assert largest[1] == pytest.approx(largest[0], rel=0.05)


def test_layer_sensitivity_is_the_root_mean_square_of_its_coordinates():
    arguments, _ = network()
    exact = sensitivity(*arguments)
    for layer, value in sensitivity(*arguments, by="layer", probes=100).items():
        squares = [v * v for name, v in exact.items() if name.startswith(layer)]
        assert value == pytest.approx(np.mean(squares) ** 0.5, rel=0.15)


def test_noise_scale_of_mean_estimation_matches_the_closed_form():
    x = 3 * torch.randn(200, 50).double() + 1
    model, loss = Point([0.0] * 50), lambda r, _: r.square().sum(1).mean() / 2
    exact = gradient_noise_scale(model, loss, x.split(1), fraction=1)
    assert exact.scale == pytest.approx(float(x.var(0).sum() / x.mean(0).square().sum()))
    assert gradient_noise_scale(model, loss, x.split(7)).scale == pytest.approx(9, rel=0.15)
    assert gradient_noise_scale(Point(x.mean(0)), loss, x.split(7)).scale == math.inf


def test_loss_slice_scales_its_direction_by_the_norm_of_each_filter():
    w = torch.tensor([[3.0, 4.0], [0.0, 100.0]])
    arguments = Point(w), lambda r, _: r[0].square().sum(), [w]
    line, plane = (loss_slice(*arguments, dimensions=n, points=5) for n in (1, 2))
    assert line.losses == pytest.approx(25 * line.steps**2)
    assert plane.losses[2] == pytest.approx(line.losses)
    assert plane.losses[:, 2] == pytest.approx(line.losses)


def test_loss_path_finds_the_barrier_of_a_double_well():
    path = loss_path(
        Point([-1.0]), lambda w, _: (w * w - 1) ** 2 + w, [torch.zeros(1)], Point([1.0])
    )
    assert (path.barrier, path.distance, *path.losses[[0, -1]]) == pytest.approx((1, 2, -1, 1))


class Mixed(nn.Module):
    """Has state, randomness, fused kernels, and tied, frozen, sparse and unused parameters."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(5, 4, sparse=True)
        self.lstm = nn.LSTM(4, 4, batch_first=True)
        self.attention = nn.TransformerEncoderLayer(4, 2, 4, batch_first=True)
        self.norm, self.head, self.unused = nn.BatchNorm1d(4), nn.Linear(4, 5), nn.Linear(1, 1)
        self.head.weight = self.embedding.weight
        self.head.bias.requires_grad = False

    def forward(self, tokens):
        return self.head(self.norm(self.attention(self.lstm(self.embedding(tokens))[0]).mean(1)))


@pytest.mark.slow
def test_measures_are_repeatable_and_leave_the_model_unchanged():
    model, other = Mixed(), Mixed()
    tokens, labels = torch.randint(5, (8, 3)), torch.randint(5, (8,))
    batches = [{"tokens": tokens[k::2], "labels": labels[k::2]} for k in range(2)]
    other(tokens)
    model.lstm.eval()
    state, rng = copy.deepcopy(model.state_dict()), torch.get_rng_state()

    def identity():
        return [m.training for m in model.modules()], [p.data_ptr() for p in model.parameters()]

    before = identity()
    for measure in MEASURES:
        first = measure(model, F.cross_entropy, iter(batches))
        with torch.no_grad():
            assert repr(measure(model, F.cross_entropy, batches)) == repr(first)
        with pytest.raises(ZeroDivisionError):
            measure(model, lambda *_: 1 / 0, batches)
    end = loss_path(model, F.cross_entropy, batches, other, points=3).losses[-1]
    assert end == pytest.approx(F.cross_entropy(other.eval()(tokens), labels).item(), rel=1e-5)
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)
    assert identity() == before
    assert model.embedding.sparse
    assert all(p.grad is None for p in model.parameters())
    assert torch.equal(torch.get_rng_state(), rng)


class PeakMemory(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.live, self.bytes = weakref.WeakSet(), 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor):
            self.live.add(result.untyped_storage())
            # A parameter's own storage shares the memory of the vector.
            blocks = {(storage.data_ptr(), storage.nbytes()) for storage in self.live}
            self.bytes = max(self.bytes, sum(nbytes for _, nbytes in blocks))
        return result


@pytest.mark.slow
def test_peak_memory_is_a_bounded_number_of_parameter_vectors():
    model, loss, batches = quadratic(np.geomspace(1, 100, 20_000))
    with PeakMemory() as peak:
        ball_sharpness(model, loss, batches, 1.0, directions=25)
        hessian_trace(model, loss, batches, probes=25)
        spectral_density(model, loss, batches, steps=25, probes=1)
        sensitivity(model, loss, batches, probes=25)
        gradient_noise_scale(model, loss, batches * 25)
    assert 3 < peak.bytes / model.w.nbytes < 20


@pytest.mark.parametrize(
    ("function", "changes", "message"),
    [
        (ball_sharpness, {"radius": [1, math.nan]}, "radius must be positive and finite, not nan"),
        (ball_sharpness, {"p": 0.5}, "p is 0.5; it must be at least 1"),
        (hessian_eigenvalues, {"k": 3}, "at most the number of parameters, 2, not 3"),
        (gradient_noise_scale, {}, "at least 2 batches"),
        (loss_path, {"other": Point([1.0])}, r"no w of shape \(2,\)"),
        (loss_slice, {"batches": []}, "no samples"),
        (loss_slice, {"loss_function": lambda w, _: w}, "return the mean loss"),
        (sensitivity, {"model": Point([math.nan, 0])}, "diverged"),
        (sensitivity, {"model": Point([0, 0]).half()}, "convert the model to float32"),
        (sensitivity, {"model": nn.ReLU()}, "no parameters"),
    ],
)
def test_measures_reject_invalid_arguments(function, changes, message):
    arguments = dict(zip(("model", "loss_function", "batches"), quadratic([1, 2]), strict=True))
    with pytest.raises(ValueError, match=message):
        function(**arguments | changes)


def test_hessian_eigenvalues_are_returned_with_their_multiplicity():
    x, y = torch.randn(256, 20), torch.randn(256, 4)
    block = torch.linalg.eigvalsh(2 * x.T @ x / y.numel()).flip(0)  # One for each output.
    found = hessian_eigenvalues(nn.Linear(20, 4, bias=False), F.mse_loss, [(x, y)], k=6)
    np.testing.assert_allclose(found, block.repeat_interleave(4)[:6], rtol=2e-3)


class Squash(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return x.tanh()

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx, upstream):
        return upstream * (1 - ctx.saved_tensors[0].tanh() ** 2)


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


def with_kinks(function):
    """Return a measure's arguments, with zero biases, blank images and float32 class weights."""
    torch.manual_seed(0)
    head = nn.Flatten(), nn.Linear(64, 8), Apply(function), nn.Linear(8, 3)
    model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.ReLU(), nn.MaxPool2d(2), *head)
    nn.init.zeros_(model[0].bias)
    x, y = 3 * torch.randn(64, 1, 10, 10), torch.randint(3, (64,))
    x[::2] = 0
    return model, partial(F.cross_entropy, weight=torch.tensor([1.0, 2, 3])), [(x, y)]


@pytest.mark.parametrize("function", [Squash.apply, lambda x: x + (x.round() - x).detach()])
def test_hessian_measures_raise_if_the_second_derivative_is_wrong(function):
    for measure in (hessian_eigenvalues, partial(sensitivity, probes=1)):
        with pytest.raises(RuntimeError, match="differs from finite differences"):
            measure(*with_kinks(function))


def test_hessian_check_accepts_relu_kinks_dtype_casts_and_dropout():
    expected = hessian_eigenvalues(*with_kinks(torch.tanh))
    cast = hessian_eigenvalues(*with_kinks(lambda x: x.float().tanh()))
    np.testing.assert_allclose(cast, expected, rtol=1e-3)
    # With a new mask for each product, the iteration would not converge to any eigenvalue.
    sampling = with_kinks(lambda x: F.dropout(x, training=True))
    loose, tight = (hessian_eigenvalues(*sampling, tolerance=t) for t in (1e-3, 1e-5))
    np.testing.assert_allclose(loose, tight, rtol=1e-3)


def test_an_operator_without_a_second_derivative_uses_finite_differences():
    model, loss, [(x, y)] = with_kinks(F.hardsigmoid)
    warns = partial(pytest.warns, FiniteDifferenceWarning, match="differentiate aten::hardsigmoid")
    with pytest.raises(RuntimeError, match="the gradient is not continuous"):
        hessian_eigenvalues(model, loss, [(x, y)])
    nn.init.normal_(model[0].bias)
    x, y = x[:8], y[:8]
    batches = list(zip(x.split(5), y.split(5), strict=True))
    with warns():
        found = hessian_eigenvalues(model, loss, batches)
    model[5].function = lambda x: F.relu6(x + 3) / 6
    assert found == pytest.approx(hessian_eigenvalues(model, loss, [(x, y)]), rel=1e-4)
    model[5].function = lambda x: F.hardsigmoid(x.float())
    with pytest.raises(RuntimeError, match="casts to a dtype narrower than float64"):
        hessian_eigenvalues(model, loss, batches)


def test_finite_difference_hessian_of_an_embedding_bag_includes_zero_eigenvalues():
    model, tokens = nn.EmbeddingBag(3, 2, mode="sum"), torch.tensor([[0], [1]])
    nn.init.zeros_(model.weight)
    with pytest.warns(FiniteDifferenceWarning, match="embedding_bag"):
        found = hessian_eigenvalues(model, F.cross_entropy, [(tokens, tokens[:, 0])], k=6)
    assert found == pytest.approx([0.25, 0.25, 0, 0, 0, 0], abs=1e-6)
