import math
import re
from collections.abc import Generator
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.testing._internal.two_tensor import TwoTensor

from offbeat.tensors import vectors

SIZES = st.sampled_from([0, 1, 7, 8, 9, 31, 1000, 4097, 70_001, (1 << 18) + 1])
FACTORS = st.sampled_from([0.5, 1 / 3, -1.0, 1.0, 1e-3, 0.7])
WAYS = ("compiled", "torch")


@pytest.fixture(params=WAYS)
def way(request, monkeypatch) -> str:
    if request.param == "torch":
        monkeypatch.setattr(vectors, "_vectors", None)
        monkeypatch.setattr(vectors, "_mix", None)
    elif vectors._vectors is None:
        pytest.skip("installed without a C compiler")
    return request.param


@pytest.fixture
def one_thread() -> Generator[None]:
    """Use one thread, like workers that share a machine. With more, large vectors use PyTorch."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def drawn(seed: int, *shape: int, dtype=torch.float32) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed)).to(dtype)


def same(found: torch.Tensor, expected: torch.Tensor) -> bool:
    """Return whether two tensors have the same dtype and exactly equal values."""
    return found.dtype == expected.dtype and torch.equal(found, expected)


@given(SIZES, FACTORS)
def test_vector_operations_are_bitwise_identical_to_pytorch(size, factor):
    x, add, third = (drawn(seed, size) for seed in range(3))
    assert same(vectors.scaled(x, factor), x * factor)
    assert same(vectors.mean_of([x, add]), (x + add) / 2)
    assert same(vectors.mean_of([x, add, third]), (x + add + third) / 3)
    expected = torch.add(add, x, alpha=factor)
    vectors.mix(x, factor, add)
    assert same(x, expected)


@given(SIZES, st.booleans(), st.sampled_from([0.0, 0.9]), st.sampled_from([0.0, 1e-3]), FACTORS)
def test_the_c_sgd_step_is_bitwise_identical_to_pytorch(size, fused, momentum, decay, rate):
    if vectors._mix is None:
        pytest.skip("without a C compiler, or a processor that rounds once")
    x, gradient, velocity = (drawn(seed, size) for seed in range(3))
    parameter = torch.nn.Parameter(x.clone())
    parameter.grad = gradient
    settings = {"lr": abs(rate), "momentum": momentum, "weight_decay": decay, "fused": fused}
    optimizer = torch.optim.SGD([parameter], nesterov=momentum > 0, **settings)
    if momentum:
        optimizer.state[parameter]["momentum_buffer"] = velocity.clone()
    optimizer.step()
    kept = [velocity] if momentum else None
    assert vectors.descend([x], [gradient], kept, optimizer.param_groups[0]) == (size <= 1 << 18)
    if size <= 1 << 18:
        assert same(x, parameter.detach())
        if momentum:
            assert same(velocity, optimizer.state[parameter]["momentum_buffer"])


@pytest.mark.usefixtures("one_thread")
@pytest.mark.parametrize("offset", [0, 1, 3])
def test_large_vectors_match_pytorch_at_any_alignment(way, offset):
    size = (1 << 18) + 7  # Just above the C kernels' limit for small vectors.
    x, y, out = (drawn(seed, size + offset)[offset:] for seed in range(3))
    mean, beyond = (x + y) / 2, out.new_full((3,), 7.0)
    memory = torch.cat([out, beyond])
    out = memory[:size]
    assert vectors.scaled(x, 1 / 3, out) is out
    assert same(out, x * (1 / 3))
    assert vectors.concatenate([x[:1000], x[1000:1001], x[1001:]], size, out) is out
    assert same(out, x)
    assert same(vectors.mean_of([x, y]), mean)
    vectors.mean_of([x, y], y)
    assert same(y, mean)
    assert same(memory[size:], beyond)
    expected = torch.add(y, out, alpha=0.3)
    vectors.mix(out, 0.3, y)
    assert same(out, expected)


def test_strided_float64_and_broadcast_inputs_fall_back_to_pytorch(way):
    strided, double = drawn(0, 20)[::2], drawn(1, 10, dtype=torch.float64)
    assert same(vectors.scaled(strided, 0.3), strided * 0.3)
    assert same(vectors.scaled(double, 0.3), double * 0.3)
    assert same(vectors.mean_of([strided, strided * 3]), strided * 2)
    x = drawn(2, 10)
    vectors.mix(x, 0.0, torch.tensor([4.0]))
    assert same(x, torch.full((10,), 4.0))


def test_mean_of_writes_to_out(way):
    out, terms = torch.empty(5), [drawn(seed, 5) for seed in range(4)]
    assert vectors.mean_of(terms, out) is out
    assert same(out, (terms[0] + terms[1] + terms[2] + terms[3]) / 4)
    # `out` may be one of the terms.
    expected = (terms[0] + terms[1]) / 2
    vectors.mean_of(terms[:2], terms[1])
    assert same(terms[1], expected)


def test_concatenate_copies_dense_sparse_and_channels_last_tensors(way):
    dense = drawn(0, 2, 3)
    image = drawn(1, 2, 3, 4, 4).to(memory_format=torch.channels_last)
    sparse = torch.eye(3).to_sparse()
    for tensors in ([dense, image], [dense, sparse], [image], [dense], [sparse], [dense, dense]):
        size = sum(tensor.numel() for tensor in tensors)
        expected = torch.cat([tensor.to_dense().reshape(-1) for tensor in tensors])
        found = vectors.concatenate(tensors, size)
        assert same(found, expected)
        # The result is a copy, so writing to it leaves the inputs unchanged.
        found.zero_()
        assert dense.abs().min() > 0


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("odd", [math.nan, math.inf, -math.inf])
def test_a_single_non_finite_element_is_detected(way, dtype, odd):
    values = drawn(0, 1003, dtype=dtype)
    values[0] = torch.finfo(dtype).max
    values[1] = torch.finfo(dtype).max
    assert vectors.are_finite(values)
    for at in (0, 250, 500, 999, 1002):
        wrong = values.clone()
        wrong[at] = odd
        assert not vectors.are_finite(wrong)
        assert not vectors.are_surely_finite([values, wrong.view(17, 59)])
        assert not vectors.are_finite(torch.stack([values, wrong], 1)[:, 1])


def test_c_kernels_reject_or_decline_unsupported_arguments():
    compiled = pytest.importorskip("offbeat.tensors._vectors")
    x = torch.ones(4)
    with pytest.raises(TypeError, match="1 arguments, not"):
        compiled.mix(x)
    with pytest.raises(TypeError):
        compiled.mix(x, "half", x)
    with pytest.raises(AttributeError):
        compiled.scale(None, 1.0, x)
    assert not compiled.mix(x, 1.0, torch.ones(3))
    assert not compiled.concatenate([x], torch.ones(3))
    assert not compiled.concatenate([x], torch.ones(5))
    assert not compiled.mean([x], x)
    assert not compiled.concatenate([x.view(2, 2).T], torch.ones(4))
    for second in (None, torch.ones(3), torch.ones(8)[::2], x.double(), x.to_sparse()):
        assert not compiled.descend([x, x], [x, second], None, 1, 0, 0, 0, False, 1)
        assert not compiled.descend([x, x], [x, x], [x, second], 1, 1, 0, 0, False, 1)
    assert same(x, torch.ones(4))


@pytest.mark.parametrize("offset", [0, 3])
def test_vector_kernels_fall_back_to_pytorch_for_tensors_without_storage(offset):
    plain = torch.arange(8.0)[offset:]
    x = TwoTensor(torch.arange(8.0)[offset:], torch.arange(8.0)[offset:])
    assert x.data_ptr() == 4 * offset
    assert torch.equal(vectors.scaled(x, 2).a, 2 * plain)
    assert torch.equal(vectors.mean_of([x, 3 * x]).a, 2 * plain)
    assert torch.equal(vectors.concatenate([x, x], 2 * len(x)).a, plain.repeat(2))
    assert vectors.are_finite(x)
    assert not vectors.descend([plain], [x], None, torch.optim.SGD([plain]).param_groups[0])
    vectors.mix(x, 2, x.clone())
    assert torch.equal(x.a, 3 * plain)


@pytest.mark.linux
def test_a_large_new_vector_asks_for_huge_pages():
    def flags(vector):
        address = vector.data_ptr() + vector.nbytes // 2
        mappings = Path("/proc/self/smaps").read_text()
        found = re.findall(r"(?ms)^(\w+)-(\w+) .*?^VmFlags:([^\n]*)", mappings)
        return next(text for start, end, text in found if int(start, 16) <= address < int(end, 16))

    like = torch.zeros(1)
    large = vectors.new_vector(like, 1 << 24)  # Too large for the heap, where NumPy sets the flag.
    assert ("hg" in flags(large).split()) == Path("/sys/kernel/mm/transparent_hugepage").exists()
    assert (large.shape, vectors.new_vector(like).shape) == ((1 << 24,), (1,))
