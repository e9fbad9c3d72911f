"""Real runs on the portable path, from a script without a main guard."""

import multiprocessing
import resource
from functools import partial
from pathlib import Path

import torch
from torch import nn

import offbeat
from offbeat import Budget, Cluster, Fault
from offbeat.cluster import Constant
from offbeat.methods import AsyncSGD, Hogwild, LocalSGD
from offbeat.training.replay import replay_run


class Wide(nn.Sequential):
    """A regression whose 4 MB of parameters need many writes to a socket."""

    def __init__(self):
        super().__init__(nn.Linear(8, 100_000), nn.Tanh(), nn.Linear(100_000, 1))


def regression(model):
    x = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
    data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True))
    return offbeat.problems.Supervised(
        model_factory=model, train=data, test=data, loss_function=nn.MSELoss(), batch_size=8
    )


def replays(run, directory):
    return torch.equal(replay_run(run.experiment, Path(directory, "journals")).vector, run.vector)


assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == 256
linear = regression(partial(nn.Linear, 8, 1))

adam = {"optimizer": partial(torch.optim.Adam, lr=1e-4), "budget": Budget(samples=160)}
served = offbeat.run(AsyncSGD(), regression(Wide), directory="served", **adam)
assert (served.error, served.metrics[-1].samples) == (None, 160)
assert replays(served, "served")
assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == 1024

shared = offbeat.run(Hogwild(), linear, budget=Budget(samples=1600))
assert (shared.error, shared.metrics[-1].samples) == (None, 1600)
assert shared.metrics[-1].loss < 1e-3

crash = Fault(kind="crash", rank=1, at=0.1)
survived = offbeat.run(
    LocalSGD(local_steps=2, min_workers=1),
    linear,
    cluster=Cluster(workers=2, compute=Constant(seconds=0.02), faults=(crash,)),
    inject=True,
    budget=Budget(samples=800),
    directory="survived",
)
assert survived.error is None
assert any("node 1 (worker) was killed" in note for note in survived.notes)
assert replays(survived, "survived")

assert not multiprocessing.active_children()
Path("finished").touch()
