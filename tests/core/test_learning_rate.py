"""The learning rate that a method reads from `node.optimizer`."""

from dataclasses import dataclass

import pytest

from offbeat import Method
from offbeat.methods import FedAvg
from offbeat.schedule import Cosine, Steps
from offbeat.testing import Quadratic, check_method, simulated, small_experiment


@pytest.mark.parametrize("is_synchronous", [True, False])
def test_it_is_that_of_the_step_with_the_latest_gradient(is_synchronous):
    rates = []

    @dataclass(frozen=True, kw_only=True)
    class Reader(Method):
        synchronous = is_synchronous

        async def step(self, node):
            gradient = await node.gradient()
            before = node.optimizer.lr
            node.apply(gradient, lr_scale=0.5)
            rates.extend([before, node.optimizer.lr])

    schedule = Steps(milestones=(2 * Quadratic().batch_size,))
    simulated(small_experiment(Reader(), workers=1, steps=3, lr=0.1, schedule=schedule))
    assert rates == pytest.approx([0.1, 0.05, 0.1, 0.05, 0.01, 0.005])


def test_a_local_step_of_fedavg_reads_the_rate_that_it_applies():
    before, after = [], []

    @dataclass(frozen=True, kw_only=True)
    class Reader(FedAvg):
        def local_step(self, node, gradient):
            before.append(node.optimizer.lr)
            node.apply(gradient)
            after.append(node.optimizer.lr)

    simulated(small_experiment(Reader(), workers=4, steps=10, schedule=Cosine()))
    assert before == after
    assert len(set(after)) == 10


@pytest.mark.parametrize("divide", [lambda x, lr: x / lr, lambda x, lr: x * (1 / lr)])
def test_check_method_names_its_own_rate_of_zero(divide):
    @dataclass(frozen=True, kw_only=True)
    class Divides(Method):
        synchronous = True

        async def step(self, node):
            gradient = await node.gradient()
            change = await node.all_reduce(node.optimizer.lr * gradient.vector)
            node.apply(divide(change, node.optimizer.lr), taken_at=gradient.version)

    with pytest.raises(AssertionError, match="begins with a learning rate of zero") as raised:
        check_method(Divides())
    assert "lower the" not in str(raised.value)
