"""The user's annotations may be aliases, or name what is imported only for a type checker."""

import io
import pickle
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import torch
from torch import nn

import offbeat
from offbeat.cli import main
from offbeat.experiments.identity.reachable import Reachable
from offbeat.methods import LocalSGD
from offbeat.system.pickling import Pickler

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import Tensor

    from offbeat.problems import Supervised

type Count = int
type Weights = Tensor
SMALL = {"budget": offbeat.Budget(samples=64), "cluster": offbeat.Cluster(workers=2)}


class Net(nn.Linear):
    def forward(self, features: Tensor) -> Tensor:
        return super().forward(features)


class Optimizer(torch.optim.SGD):
    def __init__(self, params: Iterable[Tensor], lr: float = 0.1):
        super().__init__(params, lr)


def optimizer(params: Iterable[Tensor], lr: float = 0.1):
    return torch.optim.SGD(params, lr)


@dataclass(frozen=True, kw_only=True)
class Decorated(LocalSGD):
    count: Count | None = 2
    aliased: Weights | None = None
    weights: Tensor | None = None


class Plain(LocalSGD):
    local_steps = 2
    weights: Tensor | None = None


def loss(outputs: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(outputs, targets)


def problem(width: int = 4, unused: Tensor | None = None) -> Supervised:
    rows = torch.linspace(-1, 1, 32 * width).reshape(32, width)
    data = [{"features": row, "labels": k % 2} for k, row in enumerate(rows)]
    return offbeat.problems.Supervised(
        model_factory=lambda: Net(width, 2), train=data, test=data, loss_function=loss, batch_size=4
    )


@pytest.mark.parametrize("factory", [optimizer, Optimizer])
@pytest.mark.parametrize("method", [Decorated(local_steps=2), Plain()])
def test_a_run_equals_that_of_the_built_in_classes(method, factory, tmp_path):
    run = offbeat.simulate(method, problem(), optimizer=factory, directory=tmp_path, **SMALL)
    expected = offbeat.simulate(LocalSGD(local_steps=2), problem(), optimizer=optimizer, **SMALL)
    assert run.error is None
    torch.testing.assert_close(run.vector, expected.vector)


@pytest.mark.parametrize("factory", ["optimizer", "Optimizer"])
def test_the_command_line_sets_their_arguments(factory, tmp_path):
    line = f"""
        simulate --method {__name__}.Decorated --method.count 3 --optimizer {__name__}.{factory}
        --optimizer.lr 0.5 --problem {__name__}.problem --problem.width 5 --workers 2
        --budget.samples 64
    """
    assert main([*line.split(), "--out", str(tmp_path)]) == 0
    run = offbeat.load_run(tmp_path)
    assert (run.experiment.method.count, run.experiment.optimizer.keywords) == (3, {"lr": 0.5})
    assert len(run.vector) == 5 * 2 + 2


LAZY = """
from dataclasses import dataclass
import torch
from offbeat.methods import LocalSGD
from offbeat.problems import LeastSquares
lazy import not_installed
lazy from not_installed import Logger

type Alias = not_installed.Logger

@dataclass(frozen=True, kw_only=True)
class Decorated(LocalSGD):
    logger: Logger | None = None
    aliased: Alias | None = None

class Plain(LocalSGD):
    local_steps = 2
    logger: Logger | None = None

class Constructed(LocalSGD):
    def __init__(self, local_steps: int = 2, logger: Logger | None = None):
        super().__init__(local_steps=local_steps)

def made(local_steps: int = 2, logger: Logger | None = None) -> LocalSGD:
    return LocalSGD(local_steps=local_steps)

def optimizer(params, lr: float = 0.1, logger: not_installed.Logger | None = None):
    return torch.optim.SGD(params, lr)

def problem(batch_size: int = 4, logger: Logger | None = None) -> LeastSquares:
    return LeastSquares(batch_size=batch_size)
"""


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")
@pytest.mark.parametrize("method", ["Decorated", "Plain", "Constructed", "made"])
def test_an_annotation_may_name_a_lazy_import_that_is_not_installed(method, tmp_path, monkeypatch):
    module = f"lazy_{method.lower()}"
    (tmp_path / f"{module}.py").write_text(LAZY)
    monkeypatch.syspath_prepend(tmp_path)
    line = f"""
        simulate --method {module}.{method} --method.local_steps 3 --optimizer {module}.optimizer
        --optimizer.lr 0.01 --problem {module}.problem --problem.batch_size 8 --workers 2
        --budget.samples 96
    """
    assert main([*line.split(), "--out", str(tmp_path / "run")]) == 0
    experiment = offbeat.load_run(tmp_path / "run").experiment
    assert (experiment.method.local_steps, experiment.problem.batch_size) == (3, 8)
    assert experiment.optimizer.keywords["lr"] == 0.01


def test_the_function_that_computes_annotations_is_not_the_users_code():
    """It differs between processes, so workers would refuse the class."""
    imported = Reachable(Decorated()).imported
    assert f"{__name__}:Decorated" in imported
    assert not [name for name in imported if "__annotate" in name]


def test_a_notebook_sends_its_definitions_to_workers():
    exec("type Size = int", cell := {"__name__": "__main__"})
    Size = cell["Size"]

    @dataclass
    class Settings:
        weights: Tensor | None = None
        size: Size | None = None

    def double(x: Tensor) -> Tensor:
        return 2 * x

    Pickler(file := io.BytesIO()).dump((Settings, double))
    settings, function = pickle.loads(file.getvalue())
    assert (settings().weights, function(2)) == (None, 4)


def test_a_value_that_has_no_annotations_is_refused_as_a_method(capsys, tmp_path):
    assert main(["simulate", "--method", "math.pi", "--out", str(tmp_path)]) != 0
    assert "method" in (error := capsys.readouterr().err)
    assert "annotations" not in error
