"""A resumed run restores all that an optimizer of the user's keeps in its attributes."""

import itertools
import logging
import random
import threading
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import Adam, Optimizer
from torch.optim.lr_scheduler import ExponentialLR
from tqdm import tqdm

import offbeat
from offbeat.methods import AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.problems import Split, Supervised
from offbeat.simulator.checkpoints import Checkpointing

pytestmark = pytest.mark.slow
X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
DATA = Split(X, X[:, :2].argmax(1))
OTHER_MODEL = nn.Linear(4, 2)


class Base(Optimizer):
    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, {"lr": lr})
        self.tensors = self.param_groups[0]["params"]
        self.begin()

    def begin(self):
        pass

    @torch.no_grad()
    def step(self):
        for k, p in enumerate(self.tensors):
            p.sub_(self.direction(k, p), alpha=self.param_groups[0]["lr"])


class Wrapper(Base):
    """Shares its groups with an inner optimizer, as SAM does."""

    def begin(self):
        self.adam = Adam(self.param_groups)
        self.param_groups = self.adam.param_groups

    def step(self):
        self.adam.step()


class MasterWeights(Base):
    def begin(self):
        self.masters = [nn.Parameter(p.detach().double()) for p in self.tensors]
        self.adam = Adam(self.masters, lr=0.05)
        self.scheduler = ExponentialLR(self.adam, 0.9)

    def step(self):
        for p, master in zip(self.tensors, self.masters, strict=True):
            master.grad = p.grad.double()
        self.adam.step()
        self.scheduler.step()
        for p, master in zip(self.tensors, self.masters, strict=True):
            p.data.copy_(master)


class Lists(Base):
    """Some of its state never changes, but depends on the initial parameters."""

    def begin(self):
        self.momenta = [torch.zeros_like(p) for p in self.tensors]
        self.anchors = [p.detach().clone() for p in self.tensors]
        self.norms = [p.norm().item() for p in self.tensors]
        self.noise = random.Random(0)
        self.aliases = {}

    def direction(self, k, p):
        self.momenta[k].data.mul_(0.9).add_(p.grad + p - self.anchors[k])
        total = self.state[p].setdefault("total", torch.zeros_like(p))
        self.aliases.setdefault(p, total).add_(p.grad)
        self.state["calls"] = self.state.get("calls", 0) + 1
        return (self.momenta[k] + total / self.state["calls"]) * self.norms[k] * self.noise.random()


class Bystanders(Lists):
    """None of these can be stored, and none has to be."""

    def begin(self):
        super().begin()
        self.lock, self.log, self.clip = threading.Lock(), logging.getLogger(), lambda g: g
        self.model, self.weights = nn.Identity(), list(OTHER_MODEL.parameters())
        self.mask, self.ones = torch.eye(2).to_sparse(), torch.ones(1).expand(3)
        self.bar, self.used = tqdm(disable=True), filter(None, [])

    def direction(self, k, p):
        self.bar.lock = self.model.lock = threading.Lock()
        return super().direction(k, p)


class Counting(Base):
    def begin(self):
        self.steps = itertools.count(1)

    def direction(self, k, p):
        return p.grad / next(self.steps) ** 0.2


class Late(Base):
    def step(self):
        if not hasattr(self, "adam"):
            self.adam = Adam(self.tensors, lr=0.05)
        self.adam.step()


class SavedLate(Late):
    def state_dict(self):
        return self.adam.state_dict()

    def load_state_dict(self, state):
        self.adam = Adam(self.tensors)
        self.adam.load_state_dict(state)


def two_optimizers(parameters):
    weight, bias = parameters
    return [Wrapper([weight]), Adam([bias])]


@pytest.fixture
def saving(tmp_path, monkeypatch):
    monkeypatch.setattr(Checkpointing, "_now", lambda _, simulation: simulation.clock.now / 1e9)
    return {"directory": tmp_path, "checkpoint": 0.02, "resume": True}


def train(epochs, optimizer, method=AllReduceSGD, **options):
    problem = Supervised(
        model_factory=partial(nn.Linear, 4, 2),
        train=DATA,
        test=DATA,
        loss_function=nn.functional.cross_entropy,
        batch_size=4,
    )
    options |= {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(epochs=epochs)}
    schedule = offbeat.schedule.Cosine(total=200)
    return offbeat.simulate(method(), problem, optimizer=optimizer, schedule=schedule, **options)


@pytest.mark.parametrize(
    ("optimizer", "options"),
    [
        (Wrapper, {}),
        (Wrapper, {"delay": 2}),
        (two_optimizers, {}),
        (MasterWeights, {}),
        (Lists, {"method": partial(LocalSGD, local_steps=2)}),
        (Bystanders, {"method": AsyncSGD}),
        (SavedLate, {}),
    ],
)
def test_a_continued_run_equals_an_uninterrupted_one(optimizer, options, saving, capsys):
    train(2, optimizer, **options, **saving)
    continued = train(4, optimizer, **options, **saving)
    printed = capsys.readouterr().err
    assert "continuing to the larger budget" in printed
    assert not any(text in printed for text in ("cannot", " at 0 samples", "may differ")), printed
    assert continued.error is None
    assert continued.vector.equal(train(4, optimizer, **options).vector)


@pytest.mark.parametrize(("optimizer", "name"), [(Counting, "Counting.steps"), (Late, "Late.adam")])
def test_what_cannot_be_saved_is_named_at_the_first_checkpoint(optimizer, name, saving):
    with pytest.raises(ValueError, match=f"cannot be saved in a checkpoint: training sets {name} "):
        train(2, optimizer, **saving)
