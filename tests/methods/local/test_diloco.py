"""DiLoCo: identities with data-parallel and Local SGD, and torchft's outer step."""

import dataclasses
import functools

import pytest
import torch
from torch import nn

from offbeat.methods import DiLoCo, StreamingDiLoCo
from offbeat.simulator.simulation import Simulation
from offbeat.testing import fingerprint, simulated, small_experiment
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.power_sgd_ranks import experiment
from tests.support.theory import close, run_of


def test_diloco_is_streaming_diloco_with_one_fragment_and_no_overlap_or_mixing():
    diloco, _ = run_of(DiLoCo(local_steps=6), momentum=0.9)
    streaming = StreamingDiLoCo(local_steps=6, fragments=1, overlap=0, mixing=0.0)
    streamed, _ = run_of(streaming, momentum=0.9)
    assert fingerprint(diloco) == fingerprint(streamed)


@pytest.mark.parametrize("workers", [1, 3])
def test_diloco_applies_nesterov_momentum_to_the_mean_change(workers):
    run, gradient = run_of(DiLoCo(local_steps=6), workers=workers)
    theta = torch.zeros(8, dtype=torch.double)
    outer = torch.nn.Parameter(theta.clone())
    sgd = torch.optim.SGD([outer], lr=0.7, momentum=0.9, nesterov=True)
    m = torch.zeros_like(theta)
    for block in range(4):
        changes = []
        for rank in range(workers):
            x = theta.clone()
            for step in range(6 * block, 6 * block + 6):
                x = x - 0.05 * gradient(x, rank, step)
            changes.append(theta - x)
        delta = torch.stack(changes).mean(dim=0)
        m = 0.9 * m + delta
        theta = theta - 0.7 * (delta + 0.9 * m)
        outer.grad = delta
        sgd.step()
        close(outer.detach(), theta)
    close(run.vector, theta)


def test_diloco_matches_the_update_that_torchft_documents():
    # torchft.local_sgd.DiLoCo: every `sync_every` inner steps, each parameter's gradient is set to
    # its pseudo-gradient, the saved value minus the current one. These are averaged, the parameters
    # are restored, the outer optimizer steps, and the parameters are saved again.
    H, blocks = 3, 4
    planned = dataclasses.replace(
        experiment(1, steps=H * blocks),
        method=DiLoCo(local_steps=H, outer_lr=0.7, outer_momentum=0.9),
        optimizer=functools.partial(torch.optim.AdamW, lr=0.01, weight_decay=0.1),
    )
    run, setup = simulated(planned), ExperimentSetup(planned)
    train, ranks = setup.data.train, range(planned.cluster.workers)
    models = [setup.models.make() for _ in ranks]
    inner = [planned.optimizer(model.parameters()) for model in models]
    outer = [
        torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True) for model in models
    ]
    saved = [[p.detach().clone() for p in model.parameters()] for model in models]
    for step in range(H * blocks):
        for rank in ranks:
            rows = setup.batches[rank].indices(step)
            inner[rank].zero_grad()
            loss = nn.functional.mse_loss(models[rank](train.inputs[rows]), train.targets[rows])
            loss.backward()
            inner[rank].step()
        if (step + 1) % H:
            continue
        for parameters in zip(*(model.parameters() for model in models), *saved, strict=True):
            local, kept = parameters[: len(ranks)], parameters[len(ranks) :]
            mean = torch.stack([s - p.detach() for s, p in zip(kept, local, strict=True)]).mean(0)
            for s, p in zip(kept, local, strict=True):
                p.data.copy_(s)
                p.grad = mean.clone()
        for rank in ranks:
            outer[rank].step()
            saved[rank] = [p.detach().clone() for p in models[rank].parameters()]
    theirs = torch.cat([p.detach().flatten() for p in models[0].parameters()])
    assert (theirs - setup.initial).abs().max() > 0.01
    close(run.vector, theirs)


def test_inner_optimizer_state_is_neither_averaged_nor_reset():
    # The two workers' momentum buffers would be equal if they were averaged or reset.
    simulation = Simulation(
        small_experiment(DiLoCo(local_steps=4), workers=2, steps=8, momentum=0.9)
    )
    assert simulation.run().error is None
    first, second = (
        torch.cat([s["momentum_buffer"] for s in node.optimizer.inner.state.values()])
        for node in simulation.nodes
    )
    assert first.abs().max() > 0
    assert not torch.equal(first, second)
    assert torch.equal(*(node.parameters for node in simulation.nodes))
