"""The strict mode of fused attention, shown with the CPU's operator in place of CUDA's."""

import pytest
import torch
import torch.nn.functional as F
from torch.backends import cuda

from offbeat.migrations.checkpoints import ROOT, SIMULATOR
from offbeat.training import attention

OPERATOR = "_scaled_dot_product_flash_attention_for_cpu_backward"
GPU = torch.device("cuda")


@pytest.fixture
def warning_mode():
    torch.set_deterministic_debug_mode("warn")
    yield
    torch.set_deterministic_debug_mode("default")


def test_only_the_backward_pass_of_attention_is_strict(warning_mode, monkeypatch):
    modes, set_mode = [], torch.set_deterministic_debug_mode
    query = torch.randn(1, 2, 4, 8, requires_grad=True)

    def gradient():
        return torch.autograd.grad(F.scaled_dot_product_attention(query, query, query).sum(), query)

    expected = gradient()
    monkeypatch.setattr(attention, "_STRICT_OPERATORS", [OPERATOR])
    monkeypatch.setattr(
        torch, "set_deterministic_debug_mode", lambda m: set_mode(m) or modes.append(m)
    )
    library = attention._strict_kernels.__wrapped__()
    assert torch.equal(*gradient(), *expected)
    del library
    assert modes == ["error", 1]


def test_fused_kernels_are_enabled_unless_the_run_keeps_the_math_kernel(warning_mode):
    def enabled():
        return cuda.flash_sdp_enabled(), cuda.mem_efficient_sdp_enabled(), cuda.cudnn_sdp_enabled()

    before = enabled()
    with attention.deterministic_attention(GPU):
        assert enabled() == (True, True, False)
        attention.use_math_attention(GPU)
        assert enabled() == (False, False, False)
    assert enabled() == before


def test_an_older_checkpoint_keeps_the_math_kernel_and_scans_for_missing_gradients():
    saved = {"gradients": {}}
    SIMULATOR.steps[10](ROOT, saved)
    assert saved["gradients"] == {"has_marks": True, "math_attention": True}
