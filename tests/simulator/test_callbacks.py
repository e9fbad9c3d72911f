"""A resumed run has what its callbacks set and remember, or names those that it cannot restore."""

import copy
import dataclasses
from argparse import Namespace
from collections import Counter, namedtuple
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.testing.resumption import is_same_run

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
DATA = Split(X, X[:, :2].argmax(1))
NOT_RESTORED = "were not restored"
Login = namedtuple("Login", ["user", "password"])


@pytest.fixture(autouse=True)
def virtual_intervals(monkeypatch):
    monkeypatch.setattr(Checkpointing, "_now", lambda _, simulation: simulation.clock.now / 1e9)


@pytest.fixture
def saving(tmp_path):
    return {"directory": tmp_path, "checkpoint": 0.03, "resume": True}


def linear():
    return nn.Linear(4, 2)


def train(epochs, loss=F.cross_entropy, factory=linear, **options):
    problem = Supervised(
        model_factory=factory, train=DATA, test=DATA, loss_function=loss, batch_size=4
    )
    options |= {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(epochs=epochs)}
    return offbeat.simulate(AsyncSGD(), problem, evaluate_every="epoch", **options)


class Weighted(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = 1.0
        self.register_buffer("scale", torch.ones(()))

    def forward(self, outputs, targets):
        return self.weight * self.scale * F.cross_entropy(outputs, targets)


class Counting(Weighted):
    def forward(self, outputs, targets):
        self.weight *= 1.05
        return super().forward(outputs, targets)


class Scaled(nn.Linear):
    def __init__(self, config):
        super().__init__(4, 2)
        self.config = config

    def forward(self, inputs):
        return super().forward(inputs) * self.config.weight


def annealing(kind):
    """Return new arguments, as each execution of a script does."""
    loss = Counting() if kind == "counter" else Weighted()
    config = SimpleNamespace(weight=1.0)

    def anneal(_):
        if kind == "tensor":
            loss.scale.mul_(0.5)
        else:
            (config if kind == "model" else loss).weight *= 0.5

    callback = {"track": [anneal]} if kind == "track" else {"progress": anneal}
    return {"loss": loss, "factory": partial(Scaled, config), **callback}


@pytest.mark.parametrize("kind", ["number", "tensor", "model", "track", "counter"])
def test_what_a_callback_sets_survives_two_resumptions(kind, saving):
    for epochs in 2, 3, 4:
        run = train(epochs, **annealing(kind), **saving)
    assert is_same_run(run, train(4, **annealing(kind)))


class Distilling(nn.Module):
    def __init__(self, teacher):
        super().__init__()
        self.teacher = teacher

    def forward(self, outputs, targets):
        return F.cross_entropy(outputs, targets) + self.teacher(X[:2]).mean() * outputs.mean()


def teaching(edit, holder):
    """Return new arguments, with a frozen layer that is too large to be a worker's state."""
    torch.manual_seed(0)
    layer = nn.Linear(4, 5000).requires_grad_(False)

    def teach(state):
        nonlocal layer
        if state.metrics.epoch == 0:
            return
        if edit == "weight":
            layer.weight.mul_(0.5)
        elif edit == "data":
            layer.weight.data.mul_(0.5)
        elif edit == "hook":
            layer.register_forward_hook(lambda _, inputs, outputs: outputs / 2)
        else:
            layer = copy.deepcopy(layer)
            layer.bias.add_(0.5)

    def loss(outputs, targets):
        return F.cross_entropy(outputs, targets) + layer(X[:2]).mean() * outputs.mean()

    held = {
        "loss": {"loss": Distilling(layer)},
        "closure": {"loss": loss},
        "factory": {"factory": lambda: nn.Sequential(layer, nn.Linear(5000, 2))},
    }
    return held[holder] | {"track": [teach], "optimizer": partial(torch.optim.SGD, lr=1e-4)}


@pytest.mark.parametrize(
    ("edit", "holder"),
    [("weight", "closure"), ("data", "loss"), ("data", "factory"), ("copy", "closure")],
)
def test_a_callbacks_edit_of_a_frozen_layer_survives_resuming(edit, holder, saving):
    train(2, **teaching(edit, holder), **saving)
    arguments = teaching(edit, holder)
    for epochs in 3, 4:  # As in a new process, and then in the same one.
        run = train(epochs, **arguments, **saving)
    assert is_same_run(run, train(4, **teaching(edit, holder)))


def test_no_checkpoint_lacks_a_hook_that_a_callback_has_registered(saving, capsys):
    arguments = teaching("hook", "loss")
    for epochs in 3, 4:
        run = train(epochs, **arguments, **saving)
    assert is_same_run(run, train(4, **teaching("hook", "loss")))
    assert "register hooks before it" in capsys.readouterr().err


def test_no_checkpoint_lacks_an_edit_that_is_too_large_to_save(saving, capsys, monkeypatch):
    monkeypatch.setattr("offbeat.simulator.checkpoints.callbacks.MAX_COPIED_BYTES", 0)
    for epochs in 3, 4:
        run = train(epochs, **teaching("weight", "closure"), **saving)
    assert is_same_run(run, train(4, **teaching("weight", "closure")))
    assert "is too large to save" in capsys.readouterr().err


class Best:
    def __init__(self):
        self.seen = []

    def keep(self, state):
        self.seen.append(state.parameters)

    __call__ = keep

    def stop(self, row):
        if len(self.seen) == 5:
            raise StopIteration

    def state_dict(self):
        return {"seen": self.seen}

    def load_state_dict(self, state):
        self.seen = state["seen"]


@dataclasses.dataclass
class BestWithFields(Best):
    seen: list = dataclasses.field(default_factory=list)


@pytest.mark.parametrize(
    ("make", "tracked"),
    [
        (Best, lambda best: best.keep),
        (Best, lambda best: best),
        (BestWithFields, lambda best: best.keep),
        (BestWithFields, lambda best: best),
    ],
)
def test_a_callback_with_a_state_dict_is_restored(make, tracked, saving):
    def result(epochs, best, **options):
        run = train(epochs, track=[tracked(best)], progress=best.stop, **options)
        assert NOT_RESTORED not in str(run.notes)
        return torch.stack(best.seen).tolist()

    expected, best = result(9, make()), make()
    assert result(2, best, **saving) == expected[:3]
    assert result(3, best, **saving) == expected[:4]  # A notebook keeps the object.
    assert result(9, make(), **saving) == expected
    assert result(9, make(), **saving) == expected  # It is only loaded.


class Unstorable(Best):
    def state_dict(self):
        return {"seen": iter(self.seen)}


def test_other_callbacks_are_named_once_and_left_alone(saving, capsys):
    def log(row):
        rows.append(row.epoch)

    rows = []
    train(3, track=["lr", Unstorable().keep], progress=log, **saving)
    assert NOT_RESTORED not in capsys.readouterr().err
    rows = ["mine"]
    run = train(4, track=["lr", Unstorable().keep], progress=log, **saving)
    assert rows in (["mine", 3, 4], ["mine", 2, 3, 4])
    [note] = [note for note in run.notes if NOT_RESTORED in note]
    assert "Best.keep, log were" in note
    assert capsys.readouterr().err.count(NOT_RESTORED) == 1
    train(4, track=["lr", Unstorable().keep], progress=log, **saving)
    printed = capsys.readouterr().err
    assert "had already finished, and the variables of" in printed
    assert printed.count(NOT_RESTORED) == 1


class Tracker:
    def __init__(self, key):
        self.wandb_api_key = key
        self.args = Namespace(wandb_key=key, argv=["--hf-token", key], tags=("a", "b"))
        self.login = Login(user="me", password=key)
        self.url = f"https://me:{key}@tracker.example"
        self.epochs = Counter()

    def __call__(self, row):
        self.epochs[row.epoch] += 1

    def state_dict(self):
        return vars(self) | {"args": vars(self.args)}

    def load_state_dict(self, state):
        vars(self).update(state, args=Namespace(**state["args"]))


def test_the_credentials_of_a_callback_are_not_saved_and_it_keeps_its_own(saving, tmp_path):
    train(1, progress=Tracker("first-made-up-key"), **saving)
    for _ in range(2):  # It continues, and is then loaded.
        tracker = Tracker("second-made-up-key")
        train(2, progress=tracker, **saving)
        assert vars(tracker) == vars(Tracker("second-made-up-key")) | {"epochs": tracker.epochs}
        assert tracker.epochs == Counter([0, 1, 2])
        files = [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]
        assert not any(b"made-up-key" in content for content in files)


def test_a_progress_bar_gets_no_note(saving):
    train(1, progress=True, **saving)
    assert NOT_RESTORED not in str(train(2, progress=True, **saving).notes)
