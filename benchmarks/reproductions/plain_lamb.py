"""Train the LAMB run in a plain PyTorch loop, to find why it is ahead of the published curve."""

from collections.abc import Iterable

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import offbeat
from offbeat.methods import SGD
from offbeat.problems import CIFAR100
from offbeat.training.experiment_setup import ExperimentSetup

from .cifar import EPOCHS, LAMB_ON_ALL, WARMUP, LinearPerEpoch

BATCH_SIZE, STEPS = 4096, 13
PROBLEM = CIFAR100(validation=0, batch_size=BATCH_SIZE)


class Loop:
    """An independent implementation of LAMB and its schedule, with the initial model of seed 0."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model: nn.Module = offbeat.fuse_conv(PROBLEM.model())
        self.moments = [torch.zeros(2, *p.shape) for p in self.model.parameters()]
        self.steps = 0

    @property
    def vector(self) -> Tensor:
        return parameters_to_vector(self.model.parameters()).detach()

    def train(self, epoch: int, batches: Iterable[tuple[Tensor, Tensor]]) -> None:
        lr = 0.004 * min((epoch + 1) / WARMUP, (EPOCHS - epoch) / (EPOCHS - WARMUP))
        parameters = list(self.model.parameters())
        for inputs, targets in batches:
            self.steps += 1
            grads = torch.autograd.grad(F.cross_entropy(self.model(inputs), targets), parameters)
            with torch.no_grad():
                for x, g, (m, v) in zip(parameters, grads, self.moments, strict=True):
                    m.lerp_(g, 0.1)
                    v.lerp_(g * g, 0.001)
                    root = (v / (1 - 0.999**self.steps)).sqrt()
                    direction = m / (1 - 0.9**self.steps) / (root + 1e-8) + 0.1 * x
                    x -= lr * x.norm() / direction.norm() * direction


def compare() -> None:
    """Train two epochs on the same batches as offbeat, without augmentation."""
    epoch = STEPS * BATCH_SIZE
    run = offbeat.simulate(
        SGD(),
        PROBLEM,
        cluster=offbeat.Cluster(workers=1),
        optimizer=LAMB_ON_ALL,
        schedule=LinearPerEpoch(epoch=epoch),
        budget=offbeat.Budget(samples=2 * epoch),
        evaluate_every=2 * epoch,
        evaluate_train=0,
    )
    batches, train = ExperimentSetup(run.experiment).batches[0], PROBLEM.data().train

    def trained(order: Tensor) -> Tensor:
        loop = Loop()
        for k in range(2):
            steps = range(k * STEPS, (k + 1) * STEPS)
            loop.train(k, (train.batch(batches.indices(step)[order]) for step in steps))
        return loop.vector

    final = trained(torch.arange(BATCH_SIZE))
    moved, apart = (final - Loop().vector).norm(), (final - run.vector).norm()
    print(f"the plain loop moved the parameters by {moved:.3g}; offbeat's differ by {apart:.3g}")
    rounding = (final - trained(torch.arange(BATCH_SIZE).flip(0))).norm()
    print(f"reversing each batch, which changes only the rounding, makes {rounding:.3g}")


def with_last_batch(epochs: int = 30) -> None:
    """Train as the source does, ending each epoch with a batch of the remaining 848 images."""
    data, loop = CIFAR100(augment=True, validation=0).data(), Loop()
    assert data.augment
    for epoch in range(epochs):
        order = torch.randperm(len(data.train)).split(BATCH_SIZE)
        loop.train(epoch, (data.augment(*data.train.batch(indices)) for indices in order))
        with torch.no_grad():
            tests = map(data.test.batch, torch.arange(len(data.test)).split(500))
            correct = sum(int((loop.model(x).argmax(1) == y).sum()) for x, y in tests)
        print(f"epoch {epoch + 1}: {100 * correct / len(data.test):.2f}", flush=True)
