"""Measures turn TF32 off, and restore what either of PyTorch's interfaces has set."""

import pytest
import torch
import torch.nn.functional as F
from torch import backends, nn
from torch.backends import cudnn

from offbeat.analysis import loss_slice

HAS_TREE = hasattr(cudnn, "conv")
LEAVES = [cudnn.conv, cudnn.rnn, backends.cuda.matmul] if HAS_TREE else []
NODES = [backends, cudnn, *LEAVES, backends.mkldnn.matmul] if HAS_TREE else []
OLDER = [
    "pass",
    "cudnn.allow_tf32 = False",
    "backends.cuda.matmul.allow_tf32 = True",
    "torch.set_float32_matmul_precision('medium')",
]
NEWER = [
    "backends.fp32_precision = 'tf32'",
    "backends.fp32_precision = 'ieee'",
    "cudnn.fp32_precision = 'tf32'",
    "cudnn.rnn.fp32_precision = 'ieee'",
    "backends.cuda.matmul.fp32_precision = 'tf32'",
]


def older_flags():
    flags = []
    for read in (lambda: cudnn.allow_tf32, torch.get_float32_matmul_precision):
        try:
            flags.append(read())
        except RuntimeError:
            flags.append("mixed")
    return flags


@pytest.fixture(autouse=True)
def defaults():
    yield
    torch.set_float32_matmul_precision("highest")
    for node in NODES:
        node.fp32_precision = "none"
    cudnn.allow_tf32 = True


@pytest.mark.parametrize("setting", OLDER + NEWER * HAS_TREE)
def test_tf32_is_off_only_during_a_measure(setting):
    def loss(outputs, targets):
        assert all(leaf.fp32_precision != "tf32" for leaf in LEAVES)
        assert setting in NEWER or older_flags() == [False, "highest"]
        return F.mse_loss(outputs, targets)

    exec(setting)
    before = older_flags(), [node.fp32_precision for node in NODES]
    loss_slice(nn.Linear(2, 2), loss, [(torch.ones(1, 2), torch.ones(1, 2))], points=3)
    assert (older_flags(), [node.fp32_precision for node in NODES]) == before
