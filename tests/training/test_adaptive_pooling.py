"""The deterministic backward pass of adaptive pooling, with the CPU in place of CUDA."""

import pytest
import torch
import torch.nn.functional as F

from offbeat.training import adaptive_pooling

POOLS = F.adaptive_avg_pool1d, F.adaptive_avg_pool2d, F.adaptive_avg_pool3d


@pytest.fixture
def products(monkeypatch):
    """Register the kernels for the CPU, and return the sizes of the matrices that they build."""
    sizes, matrix = [], adaptive_pooling._pooling_matrix
    monkeypatch.setattr(
        adaptive_pooling, "_pooling_matrix", lambda *each: sizes.append(each[:2]) or matrix(*each)
    )
    library = adaptive_pooling._kernels.__wrapped__("cpu")
    yield sizes
    library._destroy()
    torch.set_deterministic_debug_mode("default")


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
@pytest.mark.parametrize(
    ("shape", "size"),
    [
        ((2, 3, 1, 1), (7, 7)),
        ((2, 3, 8, 5), (3, 7)),
        ((3, 4, 4), (2, 2)),
        ((2, 3, 10), (4,)),
        ((2, 3, 5, 4, 7), (2, 6, 3)),
    ],
)
def test_products_give_the_gradient_of_pytorch_only_in_deterministic_mode(
    shape, size, dtype, products
):
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(shape, generator=generator).to(dtype).requires_grad_()

    def gradient(inputs):
        outputs = POOLS[len(size) - 1](inputs, size)
        return torch.autograd.grad(outputs.square().sum(), inputs)[0]

    expected = gradient(inputs.double())
    assert not products
    torch.set_deterministic_debug_mode("warn")
    rounding = 4 * torch.finfo(dtype).eps * expected.abs().max().item()
    torch.testing.assert_close(gradient(inputs), expected.to(dtype), rtol=0, atol=rounding)
    assert products[-1] == (size[-1], shape[-1])


def test_products_keep_the_memory_format_and_can_be_differentiated(products):
    torch.set_deterministic_debug_mode("error")
    inputs = torch.ones(2, 3, 3, 2).double().to(memory_format=torch.channels_last).requires_grad_()

    def pool(inputs):
        return F.adaptive_avg_pool2d(inputs, (2, 5)).square()

    assert torch.autograd.grad(pool(inputs).sum(), inputs)[0].stride() == inputs.stride()
    assert torch.autograd.gradgradcheck(pool, inputs)
    assert products
