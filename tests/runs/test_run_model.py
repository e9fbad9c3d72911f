"""`Run.model` returns the trained model, or says that it may not."""

import copy
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import TensorDataset

import offbeat
from offbeat.experiments.identity.input_record import code_change
from offbeat.methods import AsyncSGD
from offbeat.problems import Digits, Supervised
from offbeat.schedule import TorchSchedule

SMALL = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}


def simulate(factory):
    data = TensorDataset(torch.ones(20, 2), torch.ones(20, 2))
    problem = Supervised(
        model_factory=factory, train=data, test=data, loss_function=nn.MSELoss(), batch_size=8
    )
    return offbeat.simulate(AsyncSGD(), problem, evaluate_every=64, **SMALL)


def test_a_loaded_run_does_not_keep_its_file_mapped(tmp_path):
    saved = simulate(lambda: nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)))
    saved.save(tmp_path)
    run = offbeat.load_run(tmp_path)
    torch.testing.assert_close(run.state_dict, saved.state_dict)
    if sys.platform == "linux":
        assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_a_changed_variable_of_the_factory_gets_a_warning_but_is_no_edit(capsys):
    def factory():
        return nn.Sequential(nn.Linear(2, 2), activation())

    activation = nn.ReLU
    first = simulate(factory)
    first.model()
    assert "trained model" not in capsys.readouterr().err
    activation = nn.Tanh
    first.model()
    assert "the factory's layers were changed" in capsys.readouterr().err
    assert code_change(first.inputs, simulate(factory).inputs) is None
    del first.inputs["model"]  # As in offbeat 0.9.0.
    first.model()
    assert "trained model" not in capsys.readouterr().err


def test_a_changed_function_gets_a_warning_even_if_the_repr_fails(capsys):
    class Net(nn.Linear):
        def extra_repr(self):
            raise KeyError

        def forward(self, x):
            return super().forward(x)

    run = simulate(partial(Net, 2, 2))
    Net.forward.__code__ = (lambda self, x: Net and x).__code__
    run.model()
    assert "Net.forward was changed" in capsys.readouterr().err


def test_an_edited_optimizer_gets_no_warning(capsys):
    def optimizer(params):
        return torch.optim.SGD(params)

    run = offbeat.simulate(AsyncSGD(), Digits(hidden=4), optimizer=optimizer, **SMALL)
    optimizer.__code__ = (lambda params: torch.optim.Adam(params)).__code__
    run.model()
    assert "trained model" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "settings",
    [
        {"schedule": TorchSchedule(partial(LambdaLR, lr_lambda=lambda k: 0.9**k), every="step")},
        {"optimizer": lambda params: torch.optim.Adam(params)},
    ],
    ids=["schedule", "optimizer"],
)
def test_a_saved_run_with_a_lambda_gives_its_model_but_no_experiment(settings, tmp_path):
    run = offbeat.simulate(AsyncSGD(), Digits(hidden=4), directory=tmp_path, **SMALL, **settings)
    loaded = offbeat.load_run(tmp_path)
    torch.testing.assert_close(loaded.model().state_dict(), run.state_dict)
    assert offbeat.analyze(tmp_path, measures=["noise"], samples=64).notes == []
    with pytest.raises(ValueError, match="lambda"):
        _ = loaded.experiment


@pytest.mark.parametrize("dtype", [torch.complex64, torch.complex128])
def test_complex_buffers_are_saved(dtype, tmp_path):
    values = torch.tensor([[1 + 2j, 3 - 4j, 0]], dtype=dtype)
    run = simulate(lambda: nn.Linear(2, 2))
    run.buffers = {"scalar": values[0, 0].clone(), "empty": values[:0], "table": values.T}
    run.buffers |= {"sparse": values.to_sparse(), "flag": torch.tensor([True])}
    run.save(tmp_path)
    torch.testing.assert_close(offbeat.load_run(tmp_path).buffers, run.buffers, rtol=0, atol=0)
    assert {"weight", "flag"} <= load_file(tmp_path / "model.safetensors").keys()


def reusing(part):
    """Return a frozen layer, and a factory whose models reuse that part of it under two names."""
    backbone = nn.Linear(2, 2).requires_grad_(False)
    backbone.register_buffer("table", torch.ones(2))

    def factory():
        first, second = (nn.Linear(2, 2).requires_grad_(False) for _ in range(2))
        if part == "layer":
            first = backbone
        elif part == "parameter":
            first.weight = backbone.weight
        else:
            first.weight.data = backbone.weight.data
            first.register_buffer("table", backbone.table[:], persistent=False)
        second.weight = first.weight
        return nn.Sequential(first, second, nn.Linear(2, 2))

    return backbone, factory


@pytest.mark.parametrize("part", ["layer", "parameter", "memory"])
def test_changing_a_runs_model_changes_no_other_model(part):
    backbone, factory = reusing(part)
    before = copy.deepcopy(backbone.state_dict())
    run = simulate(factory)
    model = run.model()
    assert model[0].weight is model[1].weight
    for tensor in (*model.parameters(), *model.buffers()):
        tensor.detach().zero_()
    torch.testing.assert_close(backbone.state_dict(), before)
    torch.testing.assert_close(run.model().state_dict(), run.state_dict)
    assert not any(tensor.any() for tensor in model.state_dict().values())
