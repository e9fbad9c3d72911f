"""Errors about SlowMo's local steps point to its period."""

import pytest
import torch

import offbeat
from offbeat.cli.main import main
from offbeat.methods import SGD, LocalSGD, SlowMo

STEPS = {"method.local_steps": [2, 4]}
ADVICE = "use period for the steps between two averages, with inner=SGD()"


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda: offbeat.run_sweep(SlowMo(), over=STEPS), ADVICE),
        (lambda: offbeat.run_sweep(SlowMo(inner=SGD()), over=STEPS), ADVICE),
        (lambda: offbeat.run_sweep(SlowMo(), over={"local_steps": [2]}), "mean method.period?"),
        (lambda: offbeat.compare_methods([SlowMo()], varying=STEPS), ADVICE),
        (lambda: offbeat.compare_methods([SlowMo()], over=STEPS), ADVICE),
    ],
)
def test_an_error_names_the_period(call, advice):
    with pytest.raises(ValueError, match="local_steps") as error:
        call()
    assert str(error.value).endswith(advice)


def test_the_shell_names_the_period(capsys):
    assert main(["simulate", "--method", "SlowMo(local_steps=4)"]) == 2
    assert ADVICE in capsys.readouterr().err


def test_the_period_is_then_the_local_steps_of_local_sgd():
    settings = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=384)}
    slow = offbeat.simulate(SlowMo(inner=SGD(), period=3, beta=0), **settings)
    local = offbeat.simulate(LocalSGD(local_steps=3), **settings)
    torch.testing.assert_close(slow.vector, local.vector)
