"""Check a device with models of the kinds that users bring, for `offbeat doctor`."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from ..api import simulate
from ..cluster import Cluster, Constant
from ..experiments.experiment import Budget
from ..methods import AllReduceSGD
from ..problems import Supervised
from ..runs.run import Run

BATCH_SIZE = 32
TOLERANCE = 0.05
"""The allowed difference from the CPU's update. cuDNN rounds its operands to about three digits."""
_OPTIMIZER = partial(torch.optim.SGD, lr=0.02)


class _Residual(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2))
        self.block = nn.Sequential(nn.Conv2d(16, 16, 3, padding=1), nn.BatchNorm2d(16))
        self.head = nn.Linear(16, 4)

    def forward(self, images: Tensor) -> Tensor:
        features = self.stem(images.unsqueeze(1))
        return self.head(F.relu(features + self.block(features)).mean(dim=(2, 3)))


class _Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(8, 32, batch_first=True)
        self.head = nn.Linear(32, 4)

    def forward(self, sequences: Tensor) -> Tensor:
        self.lstm.flatten_parameters()
        return self.head(self.lstm(sequences)[0][:, -1])


OWN_MODELS = {"residual network": _Residual, "LSTM": _Recurrent}


def check_own_model(factory: Callable[[], nn.Module], device: str, gradients: int = 128) -> str:
    """Check that a simulation on `device` matches the CPU's, and describe its speed."""
    inputs = torch.randn(512, 8, 8, generator=torch.Generator().manual_seed(0))
    data = TensorDataset(inputs, inputs[:, -1, :4].argmax(dim=1))
    problem = Supervised(
        model_factory=factory,
        train=data,
        test=data,
        loss_function=F.cross_entropy,
        batch_size=BATCH_SIZE,
    )
    expected, first = (_simulate(problem, each, gradients) for each in ("cpu", device))
    update = expected.metrics[-1].distance_from_start
    error = torch.dist(first.vector.cpu(), expected.vector).item() / update
    loss, cpu_loss = first.metrics[-1].loss, expected.metrics[-1].loss
    matches = error < TOLERANCE and abs(loss - cpu_loss) < TOLERANCE * cpu_loss
    assert matches, (
        f"the update on {device} differs from the CPU's by {error:.1%}, and the loss is "
        f"{loss:.4g} instead of {cpu_loss:.4g}; both must agree within {TOLERANCE:.0%}"
    )
    for name, buffer in expected.buffers.items():
        matches = torch.allclose(first.buffers[name].cpu(), buffer, TOLERANCE, TOLERANCE)
        assert matches, f"{name} on {device} differs from the CPU's"
    # Time the second run of each kind, because the first loads the device's kernels.
    start = time.perf_counter()
    second = _simulate(problem, device, gradients)
    seconds = time.perf_counter() - start
    _, plain_seconds = (_time_plain_loop(factory(), data, device, n) for n in (1, gradients))
    repeats = torch.equal(first.vector, second.vector)
    return (
        f"{gradients} gradients in {seconds:.2f} s with {second.resolved['evaluator']}, and "
        f"{plain_seconds:.2f} s in a plain loop{'' if repeats else '; not bitwise repeatable'}"
    )


def _simulate(problem: Supervised, device: str, gradients: int) -> Run:
    samples = gradients * BATCH_SIZE
    run = simulate(
        AllReduceSGD(),
        problem,
        cluster=Cluster(workers=4, compute=Constant(seconds=1)),  # The default prints a notice.
        optimizer=_OPTIMIZER,
        budget=Budget(samples=samples),
        evaluate_every=samples,
        device=device,
        progress=False,
    )
    assert run.error is None, run.error
    return run


def _time_plain_loop(model: nn.Module, data: TensorDataset, device: str, steps: int) -> float:
    start = time.perf_counter()
    optimizer = _OPTIMIZER(model.to(device).parameters())
    inputs, targets = (tensor.to(device) for tensor in data.tensors)
    for rows in torch.randint(len(inputs), (steps, BATCH_SIZE)).to(device):
        optimizer.zero_grad()
        F.cross_entropy(model(inputs[rows]), targets[rows]).backward()
        optimizer.step()
    next(model.parameters()).cpu()  # Wait for the device.
    return time.perf_counter() - start
