"""Measures turn TF32 off, and restore what either of PyTorch's interfaces has set."""

import subprocess
import sys

import pytest
import torch
import torch.nn.functional as F
from torch import backends, nn
from torch.backends import cudnn

from offbeat.analysis import loss_slice
from offbeat.methods import SGD
from offbeat.problems import Split, Supervised
from offbeat.testing import simulated, small_experiment

LEAVES = [cudnn.conv, cudnn.rnn, backends.cuda.matmul]
NODES = [backends, cudnn, *LEAVES, backends.mkldnn.matmul]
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
    cudnn.allow_tf32 = True  # End the initial state, which only a new process is sure to have.
    yield
    torch.set_float32_matmul_precision("highest")
    for node in NODES:
        node.fp32_precision = "none"
    cudnn.allow_tf32 = True


@pytest.mark.parametrize("setting", OLDER + NEWER)
def test_tf32_is_off_only_during_a_measure(setting):
    def loss(outputs, targets):
        assert all(leaf.fp32_precision != "tf32" for leaf in LEAVES)
        assert setting in NEWER or older_flags() == [False, "highest"]
        return F.mse_loss(outputs, targets)

    exec(setting)
    before = older_flags(), [node.fp32_precision for node in NODES]
    loss_slice(nn.Linear(2, 2), loss, [(torch.ones(1, 2), torch.ones(1, 2))], points=3)
    assert (older_flags(), [node.fp32_precision for node in NODES]) == before


NEW_PROCESS = """
import torch
from torch.backends import cudnn
from offbeat.analysis.precision import without_tf32

def precisions(generic):
    torch.backends.fp32_precision = generic
    return cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision

before = precisions("ieee"), precisions("none")
for generic in ("none", "tf32", "ieee"):
    for on_cuda in (False, True):
        precisions(generic)
        with without_tf32(on_cuda=on_cuda):
            inside = cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision
        assert not on_cuda or "tf32" not in inside
        assert (precisions("ieee"), precisions("none")) == before
with without_tf32(on_cuda=False), cudnn.flags(enabled=False):
    pass
"""


@pytest.mark.slow
def test_the_generic_switch_still_works_afterwards():
    subprocess.run([sys.executable, "-c", NEW_PROCESS], check=True)


@pytest.mark.parametrize("setting", ["pass", NEWER[1]])
def test_a_recurrent_model_tracks_its_gradient_norm(setting):
    class Recurrent(nn.GRU):
        def forward(self, x):
            return super().forward(x)[0]

    split = Split(torch.ones(4, 3, 2), torch.ones(4, 3, 2))
    problem = Supervised(
        model_factory=lambda: Recurrent(2, 2, batch_first=True),
        train=split,
        test=split,
        loss_function=F.mse_loss,
        batch_size=2,
        validation=0,
    )
    exec(setting)
    cudnn_before = cudnn.enabled, older_flags()
    run = simulated(
        small_experiment(SGD(), workers=1, steps=1, problem=problem, track=["gradient_norm"])
    )
    assert run.metrics[-1]["gradient_norm"] > 0
    assert (cudnn.enabled, older_flags()) == cudnn_before
