"""Workers agree on the values that a callback changes."""

import signal

import pytest
import torch

import offbeat
from offbeat import methods
from offbeat.simulator import earlier_call

from .test_same_step import LINEAR, SETTINGS, UNEQUAL, curve


class Control:
    """Changes the period and the rate at every evaluation, from the loss."""

    def __init__(self):
        self.period, self.scale = 4, 1.0

    def update(self, state):
        self.period = 2 + int(state.metrics.loss * 1e4 + self.period) % 7
        self.scale *= 0.9


control = Control()


class Adaptive(methods.LocalSGD):
    def agreed(self, round):
        return (round + 1) % control.period == 0


class AdaptiveGroups(methods.HierarchicalLocalSGD):
    agreed = Adaptive.agreed


class Cooling(methods.AllReduceSGD):
    async def step(self, node):
        gradient = await node.gradient()
        scale = node.common("scale", control.scale)
        node.apply(await node.all_reduce(gradient), taken_at=gradient.version, lr_scale=scale)


METHODS = {
    "period": Adaptive(),
    "groups": AdaptiveGroups(local_steps=1, group_size=2),
    "inner": methods.SlowMo(inner=Adaptive(), period=2),
    "rate": Cooling(),
    "gossip": methods.StochasticGradientPush(),
}
CONTROLLED = SETTINGS | {"cluster": UNEQUAL, "track": [control.update]}


def simulate(method, **options):
    control.__init__()
    return offbeat.simulate(method, LINEAR, **CONTROLLED, **options)


@pytest.mark.parametrize("name", ["period", "groups", "inner", "rate"])
def test_a_sweep_of_a_controlled_method_equals_single_runs(name):
    control.__init__()
    sweep = offbeat.run_sweep(METHODS[name], LINEAR, {"seed": [0, 1]}, **CONTROLLED)
    alone = simulate(METHODS[name], seed=1)
    assert alone.error is None
    assert curve(sweep.runs[1]) == curve(alone)
    assert name != "rate" or max(row.consensus for row in alone.metrics) < 1e-12


@pytest.mark.parametrize(("samples", "is_new_process"), [(300, False), (900, True)])
@pytest.mark.parametrize("name", ["period", "rate", "gossip"])
def test_resuming(name, samples, is_new_process, tmp_path):
    expected = simulate(METHODS[name])
    interrupts = [signal.SIGINT]

    def progress(row):
        if row.samples >= samples and interrupts:
            signal.raise_signal(interrupts.pop())

    saving = {"directory": tmp_path, "checkpoint": 600, "resume": True, "progress": progress}
    with pytest.raises(KeyboardInterrupt):
        simulate(METHODS[name], **saving)
    if is_new_process:
        control.__init__()
        earlier_call._LEFT.clear()
    run = offbeat.simulate(METHODS[name], LINEAR, **CONTROLLED, **saving)
    assert not [note for note in run.notes if "did not reproduce" in note]
    assert curve(run) == curve(expected)
    assert curve(run, ["seconds"]) == curve(expected, ["seconds"])
    assert torch.equal(run.vector, expected.vector)
