"""Everyday bugs in a user's method are reported, and code that only looks like them is not."""

from dataclasses import dataclass

import pytest
import torch

import offbeat
from offbeat import Cluster
from offbeat.cluster import Access, Outage
from offbeat.methods import AsyncSGD, FedAvg
from offbeat.methods.async_sgd import Pull, Push
from offbeat.simulator.simulation import Simulation
from offbeat.testing import check_serial_equivalence, small_experiment
from offbeat.testing.experiments import simulated


@dataclass(frozen=True, kw_only=True)
class Assigning(offbeat.Method):
    form: str
    synchronous = False

    async def step(self, node):
        if self.form == "before the first step" and node.version == 0:
            node.parameters = node.parameters.clone()
        kept = node.parameters
        if self.form == "swapped and restored":
            node.parameters = kept.clone()
        gradient = await node.gradient()
        node.parameters = kept
        if self.form == "without an optimizer":
            node.parameters = torch.add(node.parameters, gradient.vector, alpha=-0.05)
            return
        node.apply(gradient)
        if self.form == "a view":
            node.parameters = node.parameters.detach()
        elif self.form == "a new tensor":
            node.parameters = await node.all_reduce(node.parameters)
        elif self.form == "new data":
            node.parameters.data = node.parameters.clone()


def assigning(form):
    return Simulation(small_experiment(Assigning(form=form), workers=2, steps=5)).run()


@pytest.mark.parametrize("form", ["a new tensor", "new data"])
def test_replacing_the_optimizers_vector_fails_and_names_load(form):
    assert "instead of assigning x to it, call node.load(x)" in assigning(form).error


@pytest.mark.parametrize(
    "form", ["before the first step", "swapped and restored", "a view", "without an optimizer"]
)
def test_other_assignments_train_as_usual(form):
    run = assigning(form)
    assert run.error is None
    torch.testing.assert_close(run.vector, assigning("none").vector)


@dataclass(frozen=True, kw_only=True)
class Forgetful(AsyncSGD):
    forgotten: tuple[int, ...] = ()
    from_version: int = 0

    async def serve(self, node):
        worker, push = await node.recv(Push)
        node.apply(push.gradient, taken_at=push.taken_at)
        if worker not in self.forgotten or node.version < self.from_version:
            node.send(worker, Pull(node.parameters, node.version))


@dataclass(frozen=True, kw_only=True)
class OwnFedAvg(FedAvg):
    pass


def wait_notes(method, **settings):
    run = simulated(small_experiment(method, **{"workers": 8, "steps": 10} | settings))
    return [note for note in run.notes if "has waited" in note]


def test_a_worker_that_is_never_answered_gets_a_note():
    (note,) = wait_notes(Forgetful(forgotten=(3,)))
    assert note.startswith("worker 3 has waited for recv(Pull, source=8) since 0.0")
    (note,) = wait_notes(Forgetful(forgotten=(0, 1, 2, 3, 4)))
    assert note.count("has waited") == 3
    assert "like 2 more" in note


@pytest.mark.parametrize("isolated", [(1,), (0, 2, 3, 4, 5, 6, 7, 8)])
def test_only_a_worker_that_an_outage_cuts_off_is_spared(isolated):
    def cluster(until):
        return Cluster(workers=8, outages=(Outage(isolated=isolated, at=0.02, until=until),))

    assert not wait_notes(Forgetful(), cluster=cluster(9))
    (note,) = wait_notes(Forgetful(forgotten=(3,)), cluster=cluster(9))
    assert note.startswith("worker 3 ")
    assert note.count("has waited") == 1
    assert wait_notes(Forgetful(forgotten=(1,)), cluster=cluster(0.03))


def test_short_and_intended_waits_get_no_note():
    slow_link = Cluster(workers=8, access={1: Access(up=100, down=100)})
    assert wait_notes(Forgetful(), cluster=slow_link)
    assert not wait_notes(AsyncSGD(), cluster=slow_link)
    assert not wait_notes(Forgetful())
    assert not wait_notes(Forgetful(forgotten=(3,), from_version=60))
    assert not wait_notes(Forgetful(forgotten=(3,)), steps=2)
    assert not wait_notes(OwnFedAvg(fraction=0.125, local_steps=8))


@dataclass(frozen=True, kw_only=True)
class Twice(offbeat.Method):
    synchronous = False

    async def step(self, node):
        node.apply(gradient := await node.gradient())
        node.apply(gradient)


def test_the_first_advice_on_a_method_that_is_not_serial_sgd_is_to_find_the_bug():
    with pytest.raises(AssertionError, match=r"differ by up to [^;]*; look for a bug"):
        check_serial_equivalence(Twice())


@dataclass(frozen=True, kw_only=True)
class Impatient(offbeat.Method):
    synchronous = False

    async def step(self, node):
        node.apply(node.gradient())


def test_a_forgotten_await_is_named():
    assert "await node.gradient()" in Simulation(small_experiment(Impatient())).run().error


@dataclass(frozen=True, kw_only=True)
class Correcting(offbeat.Method):
    loads: bool
    synchronous = False

    async def step(self, node):
        node.apply(await node.gradient())
        if self.loads:
            node.load(node.parameters, taken_at=node.version)


def test_a_load_right_after_a_step_takes_no_more_optimizer_time():
    cluster = Cluster(workers=1, optimizer_seconds=0.5)
    runs = (small_experiment(Correcting(loads=each), steps=2, cluster=cluster) for each in (0, 1))
    assert len({simulated(run).seconds for run in runs}) == 1


class AveragingANumber(offbeat.Method):
    synchronous = False

    async def step(self, node):
        await node.all_reduce(0.3)


def test_all_reduce_of_a_number_asks_for_a_tensor():
    run = Simulation(small_experiment(AveragingANumber(), workers=2, steps=1)).run()
    assert "node.all_reduce() needs a tensor or a gradient, got float" in run.error
