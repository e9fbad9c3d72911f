from functools import partial
from itertools import count

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from offbeat import Budget, Cluster, Experiment, methods
from offbeat.optim import LARS
from offbeat.problems import Digits
from offbeat.training.user_code import UserCode


class OwnSGD(torch.optim.SGD):
    pass


class OwnMethod(methods.AsyncSGD):
    pass


def user_code(**settings):
    defaults = {"method": methods.AsyncSGD(), "problem": Digits(), "budget": Budget(samples=64)}
    defaults |= {"cluster": Cluster(workers=2), "optimizer": partial(torch.optim.SGD, lr=0.1)}
    return UserCode(Experiment(**defaults | settings))


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, torch.optim.AdamW, LARS])
def test_a_result_is_kept_until_the_users_code_may_have_run(optimizer):
    code = user_code(optimizer=partial(optimizer, lr=0.1))
    current = code.cached(count().__next__)
    assert [current(), current()] == [0, 0]
    code.may_run()
    assert [current(), current()] == [1, 1]
    with register_optimizer_step_post_hook(lambda *_: None):
        assert [current(), current()] == [2, 3]


@pytest.mark.parametrize(
    "settings", [{"optimizer": partial(OwnSGD, lr=0.1)}, {"method": OwnMethod()}]
)
def test_nothing_is_kept_if_the_users_code_runs_in_each_step(settings):
    current = user_code(**settings).cached(count().__next__)
    assert [current(), current()] == [0, 1]
