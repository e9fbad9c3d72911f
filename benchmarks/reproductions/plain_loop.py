"""Compare offbeat with a plain PyTorch loop on the `delayed` run that deviates most from the paper.

Both train for two epochs. They share the initial model and the batches, so a difference would be
due to offbeat.
"""

from collections import deque
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor

import offbeat
from offbeat.methods import SGD
from offbeat.problems import MNIST
from offbeat.training.experiment_setup import ExperimentSetup

from .delayed import OPTIMIZERS

DELAY, LR, BATCH_SIZE, STEPS = 1, 3.2e-5, 64, 2 * 938


def compare() -> None:
    problem = MNIST(size=32, standardize=False, validation=0, batch_size=BATCH_SIZE)
    make_optimizer = partial(OPTIMIZERS["SGD"], lr=LR)
    run = offbeat.simulate(
        SGD(),
        problem,
        cluster=offbeat.Cluster(workers=1),
        optimizer=make_optimizer,
        budget=offbeat.Budget(samples=STEPS * BATCH_SIZE),
        delay=DELAY,
        evaluate_every=STEPS * BATCH_SIZE,
    )
    batches, train = ExperimentSetup(run.experiment).batches[0], problem.data().train
    torch.manual_seed(run.experiment.seed)
    model = problem.model()
    parameters = list(model.parameters())
    initial = torch.nn.utils.parameters_to_vector(parameters).detach()
    optimizer = make_optimizer(parameters)
    waiting: deque[tuple[Tensor, ...]] = deque()
    for step in range(STEPS):
        inputs, targets = train.batch(batches.indices(step))
        waiting.append(torch.autograd.grad(F.cross_entropy(model(inputs), targets), parameters))
        if len(waiting) > DELAY:
            for parameter, gradient in zip(parameters, waiting.popleft(), strict=True):
                parameter.grad = gradient
            optimizer.step()
    final = torch.nn.utils.parameters_to_vector(parameters).detach()
    moved, apart = (final - initial).norm(), (final - run.vector).norm()
    print(f"the plain loop moved the parameters by {moved:.3g}; offbeat's differ by {apart:.3g}")
