"""With `save_frozen=False`, a run takes its loaded frozen parameters from the model factory."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.analysis import Settings, path_between
from offbeat.analysis.runs import final_model
from offbeat.methods import AsyncSGD, LocalSGD
from offbeat.problems import Supervised
from offbeat.report.analysis.given_problem import with_problem
from offbeat.runs import frozen
from offbeat.util.devices import using_threads
from offbeat.util.notices import say_once
from tests.programs.models import default_dtype

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X.argmax(1))
BACKBONE = torch.eye(4)
SMALL = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}


def network(scale=1.0):
    """The first two layers share a loaded weight, and their frozen biases are random."""
    first, second = (nn.Linear(4, 4).requires_grad_(False) for _ in range(2))
    first.weight.copy_(BACKBONE * scale)
    second.weight = first.weight
    return nn.Sequential(first, second, nn.BatchNorm1d(4), nn.Linear(4, 4))


WHOLE = Supervised(
    model_factory=network, train=DATA, test=DATA, loss_function=nn.CrossEntropyLoss(), batch_size=8
)
SLIM = replace(WHOLE, save_frozen=False)


def simulate(problem, method=None, **settings):
    return offbeat.simulate(method or AsyncSGD(), problem, **SMALL, **settings)


def load(directory):
    return with_problem(offbeat.load_run(directory), SLIM)


def test_only_the_loaded_weight_is_left_out_under_both_names(tmp_path):
    whole = simulate(WHOLE)
    assert "save_frozen" not in str(whole.description.config)
    for slim in (simulate(SLIM, directory=tmp_path), load(tmp_path)):
        assert whole.state_dict.keys() - slim.state_dict.keys() == {"0.weight", "1.weight"}
        torch.testing.assert_close(slim.model().state_dict(), whole.state_dict, rtol=0, atol=0)


def test_a_changed_weight_is_refused_by_name(tmp_path, monkeypatch):
    simulate(SLIM, directory=tmp_path / "first")
    offbeat.load_run(tmp_path / "first").save(tmp_path / "copy")
    monkeypatch.setitem(globals(), "BACKBONE", 2 * BACKBONE)
    with pytest.raises(ValueError, match=r"no longer gives the frozen parameter 0\.weight"):
        load(tmp_path / "copy").model()
    with pytest.raises(ValueError, match=r"no longer gives the frozen parameter 0\.weight"):
        offbeat.analyze(tmp_path / "copy", measures=["noise"], problem=WHOLE)


def computed_network():
    """Its frozen weight shows the settings of the call, as the rounding of an SVD does."""
    model = network(torch.get_num_threads() + torch.is_grad_enabled() / 2)
    model[0].weight.add_(torch.full((4, 4), 0.1) @ BACKBONE.to(torch.get_default_dtype()))
    return model.float()


@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize(
    "caller",
    [
        partial(using_threads, 3),
        partial(torch.autocast, "cpu"),
        partial(default_dtype, torch.float64),
        torch.inference_mode,
    ],
)
def test_the_factory_is_called_as_in_the_run(caller, threads):
    with using_threads(3):
        run = simulate(replace(SLIM, model_factory=computed_network), threads=threads)
    with caller():
        models = [run.model(), final_model(run, "cpu")]
    assert "0.weight" not in run.state_dict
    for model in models:
        torch.testing.assert_close(model[0].weight, (threads + 0.5) * BACKBONE + 0.1)
        model(X).sum().backward()  # It has no inference tensors.


def test_a_loaded_run_calls_the_factory_with_its_threads(tmp_path):
    problem = replace(SLIM, model_factory=computed_network)
    simulate(problem, threads=2, directory=tmp_path)
    model = with_problem(offbeat.load_run(tmp_path), problem).model()
    torch.testing.assert_close(model[0].weight, 2.5 * BACKBONE + 0.1)


def test_a_path_moves_the_frozen_weights_too():
    def losses(problem):
        other = replace(problem, model_factory=lambda: network(3.0))
        return path_between(simulate(problem), simulate(other), Settings(samples=16)).losses

    assert losses(SLIM).tolist() == losses(WHOLE).tolist()


def test_tracked_and_live_models_are_complete():
    def trace(state):
        return {"trace": state.model(state.parameters)[0].weight.trace()}

    assert simulate(SLIM, track=[trace]).metrics[-1]["trace"] == 4
    live = offbeat.LiveSimulation(AsyncSGD(), SLIM, **SMALL)
    update = next(iter(live))
    assert "0.weight" not in live.result().state_dict
    assert live.model(update.parameters)[0].weight.equal(live.result().model()[0].weight)


def test_the_option_keeps_runs_comparable():
    runs = [
        simulate(WHOLE),
        simulate(SLIM, seed=1),
        simulate(SLIM, LocalSGD()),
        simulate(WHOLE, LocalSGD(), seed=1),
    ]
    assert repr(offbeat.compare_runs(runs)) == "Comparison(methods=2, seeds=(0, 1))"


def test_saving_large_frozen_weights_names_the_option_once(tmp_path, monkeypatch, capsys):
    say_once.cache_clear()
    simulate(WHOLE, directory=tmp_path / "small")
    monkeypatch.setattr(frozen, "ADVISED_BYTES", 50)
    simulate(SLIM, directory=tmp_path / "slim")
    run = simulate(WHOLE)
    assert "save_frozen" not in capsys.readouterr().err
    run.save(tmp_path / "first")
    run.save(tmp_path / "second")
    assert capsys.readouterr().err.count("pass save_frozen=False") == 1


def test_a_string_is_refused():
    with pytest.raises(ValueError, match="save_frozen is the text 'no'; pass True or False"):
        replace(WHOLE, save_frozen="no")


@pytest.mark.slow
def test_a_real_run_gives_its_model(tmp_path):
    run = offbeat.run(AsyncSGD(), SLIM, directory=tmp_path, **SMALL)
    for each in (run, load(tmp_path)):
        assert "0.weight" not in each.state_dict
        assert each.model()[0].weight.equal(BACKBONE)
