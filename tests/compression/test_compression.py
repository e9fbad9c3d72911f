"""Compressors: their error, message sizes and use of randomness."""

import math
import random

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from offbeat.compression import E3M0, QSGD, Compressed, Half, Identity, RandomK, Sign, TopK
from offbeat.compression.e3m0 import LEVELS
from offbeat.compression.packing import BIT_WIDTHS, pack, unpack
from offbeat.compression.qsgd import quantize_stochastically
from offbeat.core.messages import codec_of
from offbeat.core.messages import unpack as unpack_message
from offbeat.tensors.parameters import Layout

# 1,003 elements fill no whole number of bytes or buckets. One tensor has one element and one is
# empty.
LAYOUT = Layout(("matrix", "one", "none", "vector"), ((30, 20), (1,), (0, 3), (402,)))
D = LAYOUT.size
COMPRESSORS = [
    Identity(),
    Half(),
    Half(dtype="bfloat16"),
    TopK(),
    TopK(fraction=0.1),
    TopK(fraction=1.0),
    RandomK(),
    RandomK(fraction=0.3),
    RandomK(fraction=0.6, unbiased=True),
    Sign(),
    E3M0(),
    QSGD(),
    QSGD(bits=4, bucket=100),
    QSGD(bits=2, bucket=100, unbiased=False),
    QSGD(bits=4, bucket=5000),
]
every_compressor = pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)


def vector(seed=0, dtype=torch.float64, size=D):
    x = torch.randn(size, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return (x * torch.linspace(0.01, 3.0, size, dtype=torch.float64)).to(dtype)


def sent(compressor, x, seed=0, layout=LAYOUT):
    """Return Q(x), and check that x is unchanged."""
    before = x.clone()
    compressed = compressor.compress(x, layout, random.Random(seed))
    result = compressor.decompress(compressed, layout)
    assert torch.allclose(x, before, rtol=0, atol=0, equal_nan=True)
    return result


def mean_square_error(compressor, x, draws=200):
    """Estimate E|Q(x) - x|^2 / |x|^2 and E Q(x) (d,)."""
    values = torch.stack([sent(compressor, x, seed) for seed in range(draws)])
    error = (values - x).square().sum(dim=1).mean() / x.square().sum()
    return error.item(), values.mean(dim=0)


# Properties of every compressor


@every_compressor
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
def test_decompress_returns_new_vector_of_same_shape_and_dtype(compressor, dtype):
    x = vector(dtype=dtype)
    result = sent(compressor, x)
    assert (result.shape, result.dtype) == (x.shape, dtype)
    assert result.isfinite().all()
    compressed = compressor.compress(x, LAYOUT, random.Random(0))
    copy = codec_of(Compressed).copy(compressed)
    compressor.decompress(compressed, LAYOUT).zero_()
    assert torch.equal(compressed.coded, copy.coded)


@every_compressor
def test_receiver_decompresses_bitwise_identically_to_sender(compressor):
    compressed = compressor.compress(vector(), LAYOUT, random.Random(3))
    header, *tensors = codec_of(Compressed).parts(compressed)
    raw = [bytearray(t.contiguous().view(torch.uint8).numpy().tobytes()) for t in tensors]
    received = unpack_message([bytearray(header), *raw])
    here, there = (compressor.decompress(c, LAYOUT) for c in (compressed, received))
    assert torch.equal(here, there)


@every_compressor
def test_compressing_a_zero_vector_gives_zeros(compressor):
    assert not sent(compressor, torch.zeros(D)).any()


@every_compressor
def test_nan_survives_compression(compressor):
    x = vector()
    x[700] = math.nan
    # RandomK may keep only one coordinate in a hundred.
    draws = 600 if isinstance(compressor, RandomK) else 5
    seen = [sent(compressor, x, seed).isnan().any() for seed in range(draws)]
    assert any(seen)
    assert all(seen) or isinstance(compressor, RandomK)


@every_compressor
def test_result_depends_on_seed_only_for_random_compressors(compressor):
    x = vector()
    assert torch.equal(sent(compressor, x, 1), sent(compressor, x, 1))
    chance = isinstance(compressor, RandomK | QSGD)
    assert torch.equal(sent(compressor, x, 1), sent(compressor, x, 2)) != chance


@every_compressor
def test_compressor_declared_contractive_has_relative_error_below_one(compressor):
    if compressor.contracts:
        for x in (torch.ones(D, dtype=torch.float64), vector()):
            assert mean_square_error(compressor, x, draws=50)[0] < 1.0


@pytest.mark.parametrize(
    "compressor", [QSGD(bits=4, bucket=5000), RandomK(fraction=0.4, unbiased=True)], ids=str
)
def test_compressor_declared_noncontractive_has_relative_error_above_one(compressor):
    assert not compressor.contracts
    assert mean_square_error(compressor, vector(), draws=50)[0] > 1.0


# Bytes

TAKEN = {  # payload bytes for 1,003 float32 elements in 4 tensors
    Identity(): 4 * 1003,
    Half(): 2 * 1003,
    TopK(): 11 * (4 + 4),
    TopK(fraction=0.1): 101 * (4 + 4),
    RandomK(): 11 * 4 + 8,
    Sign(): 126 + 4 * 4,
    E3M0(): 502 + 4,
    QSGD(): 1003 + 2 * 4,
    QSGD(bits=4): 502 + 2 * 4,
    QSGD(bits=2, bucket=100): 251 + 11 * 4,
}


@pytest.mark.parametrize("compressor", TAKEN, ids=str)
def test_message_payload_has_the_expected_size(compressor):
    x = vector(dtype=torch.float32)
    codec = codec_of(Compressed)
    message = compressor.compress(x, LAYOUT, random.Random(0))
    assert codec.size(message) - codec.header.size == TAKEN[compressor]
    assert sum(map(len_of, codec.parts(message)[1:])) == TAKEN[compressor]


def len_of(tensor):
    return tensor.numel() * tensor.element_size()


@pytest.mark.parametrize("bits", BIT_WIDTHS)
@pytest.mark.parametrize("count", [0, 1, 7, 8, 9, 1000])
def test_bit_packing_round_trips_and_uses_the_fewest_bytes(bits, count):
    numbers = torch.randint(2**bits, (count,), generator=torch.Generator().manual_seed(1))
    packed = pack(numbers.to(torch.uint8), bits)
    assert packed.dtype == torch.uint8
    assert len(packed) == math.ceil(count * bits / 8)
    assert unpack(packed, bits, count).tolist() == numbers.tolist()


def test_bit_packing_matches_numpy_packbits():
    import numpy as np

    bits = torch.tensor([1, 0, 0, 1, 1, 1, 0, 1, 1, 1], dtype=torch.uint8)
    assert pack(bits, 1).tolist() == np.packbits(bits.numpy(), bitorder="little").tolist()


# The formula of each compressor


def test_top_k_keeps_the_largest_magnitudes():
    layout = Layout(("a", "b"), ((3,), (2,)))
    x = torch.tensor([1.0, -5.0, 0.5, 3.0, -2.0])
    assert sent(TopK(fraction=0.4), x, layout=layout).tolist() == [0, -5, 0, 3, 0]
    assert sent(TopK(fraction=0.41), x, layout=layout).tolist() == [0, -5, 0, 3, -2]
    assert sent(TopK(fraction=0.01), x, layout=layout).tolist() == [0, -5, 0, 0, 0]


@pytest.mark.parametrize("fraction", [0.01, 0.1, 0.5, 1.0])
def test_top_k_contracts_by_one_minus_k_over_d(fraction):
    k = math.ceil(fraction * D)
    for x in (vector(1), torch.ones(D, dtype=torch.float64)):
        error = (sent(TopK(fraction=fraction), x) - x).square().sum()
        assert error <= (1 - k / D) * x.square().sum() * (1 + 1e-12)
    # Equal magnitudes are the worst case, for which the bound is exact.
    assert error == pytest.approx(D - k)


def test_top_k_does_not_round_up_a_whole_number_of_coordinates():
    x = torch.arange(100.0)
    layout = Layout(("x",), ((100,),))
    for percent in range(1, 101):
        assert sent(TopK(fraction=percent / 100), x + 1, layout=layout).count_nonzero() == percent


def test_random_k_mean_and_error_match_their_formulas():
    x, k = vector(), 301
    error, mean = mean_square_error(RandomK(fraction=0.3), x, draws=800)
    assert error == pytest.approx(1 - k / D, rel=0.02)
    torch.testing.assert_close(mean, x * k / D, rtol=0.2, atol=1e-3)
    error, mean = mean_square_error(RandomK(fraction=0.3, unbiased=True), x, draws=800)
    assert error == pytest.approx(D / k - 1, rel=0.02)
    torch.testing.assert_close(mean, x, rtol=0.2, atol=1e-3)


def test_sign_scales_each_tensor_by_its_mean_magnitude():
    layout = Layout(("a", "b"), ((2, 2), (3,)))
    x = torch.tensor([1.0, -2.0, 3.0, 0.0, -10.0, -20.0, 60.0])
    assert sent(Sign(), x, layout=layout).tolist() == [1.5, -1.5, 1.5, 1.5, -30, -30, 30]


def test_sign_compression_error_matches_its_formula():
    x = vector()
    x[3] = 0.0
    result = sent(Sign(), x)
    for span, size in zip(LAYOUT.spans, LAYOUT.sizes, strict=True):
        part, left = x[span], result[span] - x[span]
        if size:
            expected = part.square().sum() - part.abs().sum() ** 2 / size
            assert left.square().sum().item() == pytest.approx(expected.item(), abs=1e-10)


def test_e3m0_represents_zero_and_seven_signed_powers_of_two_exactly():
    exact = torch.tensor([*LEVELS, *(-level for level in LEVELS[1:])])
    layout = Layout(("x",), ((15,),))
    assert exact.abs().unique().tolist() == [0, *(2.0**-k for k in range(6, -1, -1))]
    assert torch.equal(sent(E3M0(), 3.0 * exact, layout=layout), 3.0 * exact)


def test_e3m0_packs_two_values_per_byte_low_half_first():
    x = torch.tensor([1.0, -0.5, 2.0])
    compressed = E3M0().compress(x, Layout(("x",), ((3,),)), random.Random(0))
    assert compressed.coded.tolist() == [6 | (5 + 8) << 4, 7]
    assert compressed.side.tolist() == [2.0]


@given(st.lists(st.floats(-1e6, 1e6, width=32), min_size=0, max_size=9))
def test_e3m0_rounds_to_the_nearest_level(values):
    x = torch.tensor(values, dtype=torch.float64)
    result = sent(E3M0(), x, layout=Layout(("x",), ((len(x),),)))
    numbers = torch.tensor([*LEVELS, *(-level for level in LEVELS)], dtype=torch.float64)
    distances = (x[:, None] - numbers * max(map(abs, values), default=0.0)).abs()
    torch.testing.assert_close((result - x).abs(), distances.min(dim=1).values)


@pytest.mark.parametrize("compressor", [QSGD(bits=2, bucket=100), QSGD(bits=4), QSGD()], ids=str)
def test_qsgd_is_unbiased_and_within_its_bound(compressor):
    x, draws = vector(), 300
    error, mean = mean_square_error(compressor, x, draws)
    assert 0 < error <= compressor.variance
    # The mean of the draws has a standard error of sqrt(error / draws) |x|.
    off = (mean - x).norm() / x.norm()
    assert off.item() == pytest.approx(math.sqrt(error / draws), rel=0.15)


def test_qsgd_variance_bound_matches_the_paper():
    assert QSGD(bits=2, bucket=100).variance == 10.0  # sqrt(n) / s
    assert QSGD(bits=8, bucket=127).variance == pytest.approx(1 / 127)  # n / s^2
    assert QSGD(bits=4, bucket=1).variance == pytest.approx(1 / 49)


def test_biased_qsgd_is_unbiased_qsgd_scaled_down_and_contracts():
    unbiased, divided = QSGD(bits=2, bucket=100), QSGD(bits=2, bucket=100, unbiased=False)
    x, w = vector(), 10.0
    torch.testing.assert_close(sent(divided, x) * (1 + w), sent(unbiased, x), rtol=0, atol=1e-10)
    assert mean_square_error(divided, x)[0] <= 1 - 1 / (1 + w)


def test_stochastic_quantization_rounds_to_an_adjacent_level():
    x = torch.tensor([[3.0, -4.0, 0.0]])  # Norm 5, so s = 7 gives levels 4.2, -5.6 and 0.
    for uniform, expected in ((0.1, [5, -6, 0]), (0.3, [4, -6, 0]), (0.7, [4, -5, 0])):
        levels = quantize_stochastically(x, torch.tensor([[5.0]]), 7, torch.full((1, 3), uniform))
        assert levels.tolist() == [expected]


def test_stochastic_quantization_never_exceeds_the_top_level():
    # A bfloat16 norm has 8 significant bits, so it may round to less than the row's only element.
    x = torch.rand(1000, 1, generator=torch.Generator().manual_seed(0)) + 0.1
    norm = x.to(torch.bfloat16)
    assert (127 * x / norm).max() > 127
    assert quantize_stochastically(x, norm, 127, torch.zeros_like(x)).max() == 127


def test_qsgd_in_half_precision_respects_small_rounding_probabilities():
    # Each of 511 elements rounds up with probability 127e-5; 8 bits resolve only 1/256.
    x = torch.full((512,), 1e-5, dtype=torch.bfloat16)
    x[0] = 1.0
    layout = Layout(("x",), ((512,),))
    drawn = sum(sent(QSGD(), x, seed, layout)[1:].count_nonzero() for seed in range(200))
    expected = 200 * 511 * 127e-5
    assert abs(drawn - expected) < 4 * math.sqrt(expected)


def test_half_rounds_as_torch_does_and_keeps_within_its_range():
    x = torch.tensor([1.0 + 2**-12, 1e6, -1e6, 1e-9, 2.0], dtype=torch.float32)
    layout = Layout(("x",), ((5,),))
    assert sent(Half(), x, layout=layout).tolist() == [1.0, 65504.0, -65504.0, 0.0, 2.0]
    assert torch.equal(sent(Half(dtype="bfloat16"), x, layout=layout), x.bfloat16().float())


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: TopK(fraction=0.0), "fraction is 0; it must be above 0 and at most 1"),
        (lambda: RandomK(fraction=1.5), "fraction is 1.5; it must be above 0 and at most 1"),
        (lambda: QSGD(bits=3), "bits is 3; it must be 2, 4 or 8"),
        (lambda: QSGD(bits=1), "bits is 1; it must be 2, 4 or 8"),
        (lambda: QSGD(bucket=0), "bucket is 0; it must be at least 1"),
    ],
)
def test_bad_settings_are_refused(make, text):
    with pytest.raises(ValueError, match=text):
        make()
