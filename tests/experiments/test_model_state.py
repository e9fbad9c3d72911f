"""A run is returned whatever its `state_dict` holds. If it cannot be saved, it says so early."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.experiments.model_state import unsavable_entry
from offbeat.methods import AsyncSGD
from offbeat.problems import Supervised

pytestmark = pytest.mark.filterwarnings(
    "ignore:.*(quantiz|TypedStorage).*"  # PyTorch has deprecated its quantized tensors.
)

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X.argmax(1))
SMALL = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}


class ExtraState(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.settings = {"labels": ["a", "b"]}

    def get_extra_state(self):
        return self.settings

    def set_extra_state(self, state):
        self.settings = state


class TensorState(ExtraState):
    def __init__(self):
        super().__init__()
        self.settings = torch.arange(3)


class QuantizedBuffer(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)
        self.register_buffer("frozen", torch.quantize_per_tensor(torch.eye(4), 0.1, 0, torch.qint8))

    def forward(self, x):
        return super().forward(x @ self.frozen.dequantize())


def quantized_backbone():
    backbone = torch.ao.quantization.quantize_dynamic(nn.Sequential(nn.Linear(4, 4)))
    return nn.Sequential(backbone, nn.Linear(4, 4)).train()


ENTRIES = {
    ExtraState: "_extra_state is of type dict",
    QuantizedBuffer: "frozen is a quantized tensor",
    quantized_backbone: "0.0._packed_params.dtype is of type dtype",
}


def problem_of(factory):
    loss = nn.CrossEntropyLoss()
    return Supervised(
        model_factory=factory, train=DATA, test=DATA, loss_function=loss, batch_size=8
    )


def simulate(factory, **options):
    return offbeat.simulate(AsyncSGD(), problem_of(factory), **SMALL, **options)


def sweep(factory, **options):
    over = {"optimizer.lr": [0.1, 0.2]}
    return offbeat.run_sweep(AsyncSGD(), problem_of(factory), over, **SMALL, **options).runs[0]


def compare(factory, **options):
    problem = problem_of(factory)
    comparison = offbeat.compare_methods(
        [AsyncSGD()], problem, tune="none", seeds=[0], **SMALL, **options
    )
    return comparison.runs["AsyncSGD"][0]


def real_run(factory, **options):
    return offbeat.run(AsyncSGD(), problem_of(factory), **SMALL, **options)


def assert_is_trained_model(model, run):
    loss = nn.functional.cross_entropy(model(X), X.argmax(1)).item()
    assert loss == pytest.approx(run.metrics[-1].loss, abs=0.01)  # Quantization is per batch.


@pytest.mark.parametrize("factory", ENTRIES)
@pytest.mark.parametrize(
    "train", [simulate, sweep, compare, pytest.param(real_run, marks=pytest.mark.slow)]
)
def test_the_run_is_returned_with_its_model(train, factory, tmp_path):
    run = train(factory)
    assert run.error is None
    assert_is_trained_model(run.model(), run)
    with pytest.raises(ValueError, match=ENTRIES[factory]):
        run.save(tmp_path / "run")
    assert not (tmp_path / "run").exists()
    torch.save(run.state_dict, tmp_path / "model.pt")
    model = factory()
    model.load_state_dict(torch.load(tmp_path / "model.pt", weights_only=False))
    assert_is_trained_model(model, run)


@pytest.mark.parametrize("factory", ENTRIES)
@pytest.mark.parametrize("train", [simulate, real_run])
def test_a_directory_is_refused_before_training(train, factory, tmp_path):
    progress = []
    with pytest.raises(ValueError, match=f"cannot be saved: in its state_dict, {ENTRIES[factory]}"):
        train(factory, directory=tmp_path, progress=progress.append)
    assert not progress
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("train", [sweep, compare])
def test_a_refused_grid_leaves_its_directory_free(train, tmp_path):
    with pytest.raises(ValueError, match="cannot be saved: in its state_dict, _extra_state"):
        train(ExtraState, directory=tmp_path)
    assert not list(tmp_path.iterdir())
    assert train(TensorState, directory=tmp_path).error is None


class Wrapper(torch.Tensor):
    """Has no storage of its own, like the quantized weights of torchao."""

    @classmethod
    def __torch_dispatch__(cls, function, types, arguments=(), keywords=None):
        raise NotImplementedError


def test_a_subclass_can_be_saved_only_if_it_has_storage():
    wrapper = torch.Tensor._make_wrapper_subclass(Wrapper, (2, 2))
    assert unsavable_entry({"weight": wrapper}) == "weight is a tensor without plain storage"
    plain = {"parameter": nn.Parameter(X), "empty": nn.Parameter(X[:0]), "sparse": X.to_sparse()}
    assert unsavable_entry(plain) is None


def test_extra_state_that_is_a_tensor_is_saved(tmp_path):
    simulate(TensorState, directory=tmp_path)
    assert offbeat.load_run(tmp_path).state_dict["_extra_state"].tolist() == [0, 1, 2]


def test_models_do_not_share_extra_state_with_their_run():
    run = simulate(ExtraState)
    run.model().settings["labels"].clear()
    assert run.model().settings == {"labels": ["a", "b"]}


def test_a_live_simulation_gives_its_model_and_result():
    live = offbeat.LiveSimulation(AsyncSGD(), problem_of(quantized_backbone), **SMALL)
    next(live)
    run = live.result()
    assert_is_trained_model(live.model(run.vector), run)
