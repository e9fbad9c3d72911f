"""A callback's edit of a layer that the factory reuses reaches the copies that train."""

from functools import partial

import pytest
import torch
from torch import nn

from tests.support.edits import EDITS, X, seeded_model, train, with_new_models, with_one_model
from tests.support.habits import assert_agree


@pytest.fixture(autouse=True)
def _use_threads(monkeypatch):
    monkeypatch.setattr("offbeat.simulator.gradients.available_cores", lambda: 2)


@pytest.fixture(scope="module")
def unedited():
    return with_one_model(lambda model: None)


@pytest.mark.parametrize("name", EDITS)
def test_an_edit_of_the_one_model_reaches_its_copies(name, unedited):
    run, expected = with_one_model(EDITS[name]), with_new_models(EDITS[name])
    assert_agree(run, expected)
    assert run.metrics[-1].loss == pytest.approx(expected.metrics[-1].loss, rel=1e-4)
    assert run.vector.dist(unedited.vector) > 1e-2


@pytest.mark.parametrize("at", [0, 64])
@pytest.mark.parametrize("evaluator", ["pool", "serial"])
def test_edits_reach_every_backend(evaluator, at):
    def edit(model):
        for name in "list", "layer", "frozen weight":
            EDITS[name](model)

    run = with_one_model(edit, convolves=True, at=at, evaluator=evaluator)
    assert_agree(run, with_new_models(edit, convolves=True, at=at))


def test_an_edit_of_a_reused_backbone_reaches_models_with_new_heads():
    def trained(edit, gain):
        backbone = seeded_model()
        backbone.numbers = [gain]
        return train(lambda: nn.Sequential(backbone, nn.Linear(3, 3)), [backbone], edit, at=0)

    assert_agree(trained(EDITS["list"], 1.0), trained(lambda model: None, 2.0))


def with_head(model):
    model.requires_grad_(False)
    model.out = nn.Linear(128, 3)
    return model


def test_a_callback_may_not_replace_the_head_that_the_factory_replaces():
    model = seeded_model()
    run = train(partial(with_head, model), [model], with_head)
    assert "the parameter out.weight was added, replaced, frozen" in run.error


def test_a_factory_may_put_a_new_head_on_the_reused_model(tmp_path):
    model = seeded_model()
    factory, edit = partial(with_head, model), EDITS["list"]
    options = {"track": [lambda state: {"norm": state.model(state.parameters).out.bias.norm()}]}
    run = train(factory, [model], edit, at=0, directory=tmp_path, checkpoint=1e-9, **options)

    def edited():
        model = with_head(seeded_model())
        EDITS["list"](model)
        return model

    assert_agree(run, train(edited, [], None))


@pytest.mark.parametrize("checkpoint", [None, 1000])
def test_a_run_whose_factory_replaces_a_head_is_found_again(tmp_path, checkpoint):
    def call(model):
        options = {"directory": tmp_path, "resume": True, "checkpoint": checkpoint, "seed": 3}
        return train(partial(with_head, model), [], None, **options)

    model = seeded_model()
    run = call(model)
    for each in model, seeded_model():  # In the same process, and as in a new one.
        assert torch.equal(call(each).vector, run.vector)
    assert not (tmp_path / "earlier").exists()
    EDITS["frozen weight"](model)
    with pytest.raises(ValueError, match="contains a run from before"):
        call(model)


def test_a_layer_that_a_callback_switches_off_stays_off():
    def trained(edit):
        model = seeded_model()
        model.activation = nn.Dropout(0.5)
        return train(lambda: model, [model], edit, at=0)

    expected = trained(lambda model: setattr(model.activation, "p", 0.0))
    assert_agree(trained(lambda model: model.activation.eval()), expected)


@pytest.mark.parametrize("mode", [True, False])
def test_a_callback_may_load_and_run_the_users_own_instance(mode, unedited):
    def run_it(model):
        model.out.reset_parameters()
        model.train(mode)(X)

    run = with_one_model(run_it)
    assert torch.equal(run.vector, unedited.vector)
    assert run.metrics[-1].loss == unedited.metrics[-1].loss
    assert run.reasons["evaluator"] == unedited.reasons["evaluator"]


@pytest.mark.parametrize(
    ("edit", "name"),
    [
        (lambda model: model.frozen.requires_grad_(), "frozen.weight"),
        (lambda model: model.out.requires_grad_(False), "out.weight"),
        (lambda model: setattr(model, "out", nn.Linear(128, 3)), "out.weight"),
    ],
)
def test_a_change_of_the_trained_parameters_is_refused(edit, name):
    assert f"the parameter {name} was added, replaced, frozen" in with_one_model(edit).error
