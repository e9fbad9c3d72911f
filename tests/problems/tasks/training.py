"""Compare a simulated worker with a plain PyTorch loop."""

import torch
from torch.nn.utils import parameters_to_vector

import offbeat
from offbeat.methods import AllReduceSGD
from offbeat.training.experiment_setup import ExperimentSetup


def simulate(problem, steps, **settings):
    samples = steps * problem.batch_size
    run = offbeat.simulate(
        AllReduceSGD(),
        problem,
        cluster=offbeat.Cluster(workers=1),
        budget=offbeat.Budget(samples=samples),
        evaluate_every=samples,
        **settings,
    )
    assert run.error is None, run.error
    return run


def assert_matches_plain_loop(problem, make_model, loss_of, steps=5):
    """Return the run and the loop's model. `loss_of(model, rows)` is the loss of a batch."""
    run = simulate(problem, steps)
    order = ExperimentSetup(run.experiment).batches[0]
    torch.manual_seed(0)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(model, order.indices(step).tolist()).backward()
        optimizer.step()
    torch.testing.assert_close(run.vector, parameters_to_vector(model.parameters()))
    assert run.metrics[-1].distance_from_start > 0.01
    return run, model.eval()
