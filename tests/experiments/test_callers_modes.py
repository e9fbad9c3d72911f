"""The caller's `no_grad`, `inference_mode` and `autocast` do not reach a run."""

import contextlib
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
from offbeat.util import notices

MODES = {
    "no_grad": torch.no_grad,
    "inference_mode": torch.inference_mode,
    "autocast": partial(torch.autocast, "cpu"),
}
INPUTS = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
BUDGET = offbeat.Budget(samples=160)
SETTINGS = {"cluster": offbeat.Cluster(workers=2), "budget": BUDGET}
NOTICE = "torch.autocast has no effect"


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


def test_autocast_is_named_once_before_the_model_is_checked(capsys):
    notices.say_once.cache_clear()
    with torch.autocast("cpu"):
        before = modes()
        with pytest.raises(ValueError, match=r"(?i)bfloat16"):
            simulate(dtype=torch.bfloat16)
        assert modes() == before
        assert capsys.readouterr().err.count(NOTICE) == 1
        assert simulate().notes == []
    assert NOTICE not in capsys.readouterr().err


def test_autocast_without_a_cache_stays_in_effect(capsys):
    notices.say_once.cache_clear()
    with torch.no_grad(), torch.autocast("cpu", cache_enabled=False):
        run = simulate(dtype=torch.bfloat16)
    assert run.metrics[-1].loss < 0.8 * run.metrics[0].loss
    assert NOTICE not in capsys.readouterr().err


class Casting(nn.Linear):
    def forward(self, inputs):
        with torch.autocast("cpu"):
            return super().forward(inputs).float()


@pytest.mark.parametrize("enabled", [True, False])
def test_a_models_own_autocast_sees_its_new_weights(enabled):
    vectors = []
    for outer in (contextlib.nullcontext(), torch.autocast("cpu", enabled=enabled)):
        with outer:
            vectors.append(simulate(layer=Casting).vector)
    assert torch.equal(*vectors)
