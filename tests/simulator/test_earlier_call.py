"""A run whose callbacks change the user's objects resumes in the same process."""

import signal
from functools import partial

import pytest
import torch

import offbeat
from offbeat.methods import AllReduceSGD
from offbeat.simulator import earlier_call

from . import test_starting_state as programs
from .test_starting_state import SETTINGS, problem_of


def with_logging_class():
    class Anneal:
        def __init__(self, loss):
            self.loss, self.rows = loss, []

        def __call__(self, state):
            self.rows.append(state.metrics.loss)
            self.loss.label_smoothing = 0.1 * state.metrics.epoch

    loss = torch.nn.CrossEntropyLoss()
    return problem_of(loss), Anneal(loss)


def interrupting(*epochs):
    stops = sorted(epochs, reverse=True)

    def progress(row):
        if stops and row.epoch >= stops[-1]:
            stops.pop()
            signal.raise_signal(signal.SIGINT)

    return progress


def train(problem, callback, directory=None, **options):
    saving = {"directory": directory, "checkpoint": 600, "resume": True} if directory else {}
    settings = SETTINGS | saving | options
    return offbeat.simulate(AllReduceSGD(), problem, track=[callback], **settings)


MAKERS = [
    *(programs.with_global, programs.with_buffer, programs.with_closure),
    *(programs.with_factory, with_logging_class),
]


@pytest.mark.parametrize("make", MAKERS)
def test_resuming_twice_and_loading(make, tmp_path):
    expected = train(*make())
    again = partial(train, *make(), tmp_path, progress=interrupting(1, 2))
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            again()
    for _ in range(2):
        assert torch.equal(again().vector, expected.vector)


@pytest.mark.parametrize("make", [programs.with_global, programs.with_closure])
def test_a_new_process_gets_the_variables_that_a_callback_set(make, tmp_path):
    expected = train(*make())
    with pytest.raises(KeyboardInterrupt):
        train(*make(), tmp_path, progress=interrupting(2))
    earlier_call._LEFT.clear()
    assert torch.equal(train(*make(), tmp_path).vector, expected.vector)


def test_training_for_longer_keeps_what_a_callback_logged(tmp_path):
    longer = offbeat.Budget(epochs=6)
    expected = train(*with_logging_class(), budget=longer)
    problem, callback = with_logging_class()
    train(problem, callback, tmp_path)
    logged = list(callback.rows)
    assert torch.equal(train(problem, callback, tmp_path, budget=longer).vector, expected.vector)
    assert callback.rows[: len(logged)] == logged


def test_an_edit_by_the_user_is_still_refused(tmp_path):
    problem, callback = with_logging_class()
    with pytest.raises(KeyboardInterrupt):
        train(problem, callback, tmp_path, progress=interrupting(2))
    logged = list(callback.rows)
    callback.loss.label_smoothing = 0.75
    with pytest.raises(ValueError, match=r"label_smoothing|changed"):
        train(problem, callback, tmp_path)
    assert (callback.loss.label_smoothing, callback.rows) == (0.75, logged)
