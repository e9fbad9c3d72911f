"""A method must say whether it is synchronous, unless its work is already saved."""

from dataclasses import dataclass

import pytest
import torch

import offbeat
from offbeat.core.method import require_synchronous_set
from offbeat.methods import METHODS, AsyncSGD, LocalSGD
from offbeat.testing import check_method

REFUSAL = "does not say whether it is synchronous.*synchronous = True.*synchronous = False"
SETTINGS = {
    "problem": offbeat.problems.LeastSquares(),
    "cluster": offbeat.Cluster(workers=2, slow={0: 3.0}),
    "budget": offbeat.Budget(samples=320),
}


@dataclass(frozen=True, kw_only=True)
class Local(offbeat.Method):
    async def step(self, node):
        for _ in range(2):
            node.apply(await node.gradient())
        node.load(await node.all_reduce(node.parameters))


@dataclass(frozen=True, kw_only=True)
class Server(offbeat.ServerMethod):
    messages = AsyncSGD.messages
    step = AsyncSGD.step
    serve = AsyncSGD.serve


class Declared(Local):
    synchronous = True


def compare(methods, directory):
    return offbeat.compare_methods(methods, tune="none", seeds=[0], directory=directory, **SETTINGS)


def sweep(method, directory):
    return offbeat.run_sweep(method, over={"seed": [0]}, directory=directory, **SETTINGS)


@pytest.mark.parametrize("method", [Local(), Server()], ids=str)
def test_new_work_is_refused_before_anything_trains(method, tmp_path):
    with pytest.raises(ValueError, match=REFUSAL):
        offbeat.simulate(method, **SETTINGS)
    with pytest.raises(ValueError, match=REFUSAL):
        check_method(method)
    with pytest.raises(ValueError, match=REFUSAL):
        sweep(method, tmp_path)
    with pytest.raises(ValueError, match=REFUSAL):
        compare([AsyncSGD(), method], tmp_path)
    assert not [*tmp_path.iterdir()]


def test_a_declared_local_sgd_ends_like_the_built_in_one():
    own = offbeat.simulate(Declared(), **SETTINGS)
    built_in = offbeat.simulate(LocalSGD(local_steps=2), **SETTINGS)
    assert own.seconds == pytest.approx(built_in.seconds)
    torch.testing.assert_close(own.vector, built_in.vector)


def test_built_in_methods_declare_it():
    for kind in METHODS.values():
        require_synchronous_set(kind())
