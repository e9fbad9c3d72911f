"""The caller's `no_grad` and `inference_mode` do not reach a run. `autocast` does, or raises."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.hogwild import count_collisions
from offbeat.methods import AsyncSGD
from offbeat.problems import Split, Supervised
from offbeat.testing import check_method

MODES = {
    "no_grad": torch.no_grad,
    "inference_mode": torch.inference_mode,
}
INPUTS = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
BUDGET = offbeat.Budget(samples=160)
SETTINGS = {"cluster": offbeat.Cluster(workers=2), "budget": BUDGET}


def problem(layer=nn.Linear, dtype=torch.float32):
    data = Split(INPUTS.to(dtype), INPUTS.argmax(1))
    return Supervised(
        model_factory=partial(layer, 4, 4),
        train=data,
        test=data,
        loss_function=F.cross_entropy,
        batch_size=8,
    )


def losses(runs):
    return [[row.loss for row in run.metrics] for run in runs]


def simulate(folder=None, **options):
    return offbeat.simulate(AsyncSGD(), problem(**options), **SETTINGS)


def sweep(folder, **options):
    over = {"optimizer.lr": [0.1, 0.2], "seed": [0, 1]}
    return losses(offbeat.run_sweep(AsyncSGD(), problem(), over, **SETTINGS, **options).runs)


def compare(folder):
    comparison = offbeat.compare_methods([AsyncSGD()], problem(), seeds=[0], **SETTINGS)
    return comparison.to_dataframe().to_csv()


def analyze(folder):
    results = offbeat.analyze(simulate(), measures=["eigenvalues"], metrics={"mean": mean_output})
    return results.to_dataframe().to_csv()


def mean_output(outputs, targets):
    return outputs.mean()


def path(folder):
    run = simulate()
    return offbeat.analysis.path_between(run, run).losses.tolist()


def real_run_and_replay(folder):
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": BUDGET, "directory": folder}
    run = offbeat.run(offbeat.methods.SGD(), **settings)
    return run.metrics[-1].loss, offbeat.replay(folder).metrics[-1].loss


CALLS = {
    "simulate": lambda folder: losses([simulate()]),
    "sweep": sweep,
    "compare": compare,
    "analyze": analyze,
    "path": path,
    "collisions": lambda folder: repr(count_collisions(problem(), 2, budget=BUDGET).rows),
}
SLOW_CALLS = {
    "jobs": partial(sweep, jobs=2),
    "real": real_run_and_replay,
    "check_method": lambda folder: check_method(AsyncSGD(), workers=2),
}


def modes():
    torch.autocast_increment_nesting()
    depth = torch.autocast_decrement_nesting()
    is_casting = torch.is_autocast_enabled("cpu")
    return torch.is_grad_enabled(), torch.is_inference_mode_enabled(), is_casting, depth


@pytest.mark.parametrize(
    "name", [*CALLS, *(pytest.param(name, marks=pytest.mark.slow) for name in SLOW_CALLS)]
)
def test_a_call_gives_its_usual_result_in_every_mode_and_restores_it(name, tmp_path):
    call = (CALLS | SLOW_CALLS)[name]
    expected = call(tmp_path / "usual")
    for key, mode in MODES.items():
        with mode():
            before = modes()
            assert call(tmp_path / key) == expected, key
            assert modes() == before
    with torch.autocast("cpu"), pytest.raises(ValueError, match="pass cache_enabled=False"):
        call(tmp_path / "autocast")


def test_autocast_without_a_cache_stays_in_effect():
    with torch.no_grad(), torch.autocast("cpu", cache_enabled=False):
        run = simulate(dtype=torch.bfloat16)
    assert run.metrics[-1].loss < 0.8 * run.metrics[0].loss


def test_a_loss_path_refuses_the_cache_of_autocast_and_moves_without_it():
    start, end = nn.Linear(4, 4), nn.Linear(4, 4)
    nn.init.eye_(end.weight).data.mul_(10)
    batch = INPUTS, INPUTS.argmin(1)
    loss_path = partial(offbeat.analysis.loss_path, start, F.cross_entropy, [batch], end)
    with torch.autocast("cpu"), pytest.raises(ValueError, match="pass cache_enabled=False"):
        loss_path()
    with torch.autocast("cpu", cache_enabled=False):
        found = loss_path().losses[-1]
    assert found == pytest.approx(F.cross_entropy(end(INPUTS), batch[1]).item(), rel=0.02)


class Float16Only(nn.Linear):
    def forward(self, inputs):
        outputs = super().forward(inputs)
        assert outputs.dtype == torch.float16
        return outputs.float()


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"jobs": 2}, {"real": True}])
def test_autocast_without_a_cache_reaches_other_processes(options):
    with torch.autocast("cpu", dtype=torch.float16, cache_enabled=False):
        rows = offbeat.run_sweep(
            AsyncSGD(), problem(Float16Only), {"seed": [0, 1]}, **SETTINGS, **options
        )
    assert [row.error for row in rows if row.error] == []
    assert all(curve[-1] < 0.9 * curve[0] for curve in losses(rows.runs))


class Casting(nn.Linear):
    def forward(self, inputs):
        with torch.autocast("cpu"):
            return super().forward(inputs).float()


def test_a_models_own_autocast_sees_its_new_weights():
    with torch.autocast("cpu", enabled=False):
        inside = simulate(layer=Casting).vector
    assert torch.equal(inside, simulate(layer=Casting).vector)


def test_a_live_simulation_ignores_the_block_and_its_dtype():
    with torch.autocast("cpu", dtype=torch.float16):
        before = modes()
        live = offbeat.LiveSimulation(AsyncSGD(), problem(Casting), **SETTINGS)
        list(live)
        assert (modes(), torch.get_autocast_dtype("cpu")) == (before, torch.float16)
    assert torch.equal(live.result().vector, simulate(layer=Casting).vector)
