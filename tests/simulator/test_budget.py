"""The rules of `GradientBudget`, as tables of cases. Nothing is trained."""

from types import SimpleNamespace

import pytest

from offbeat import Budget, Cluster
from offbeat.cluster import Access, Fault, Outage
from offbeat.methods import (
    ADPSGD,
    AllReduceSGD,
    AsyncSGD,
    DispatchedAsyncSGD,
    LocalSGD,
    RingmasterSGD,
    RoundRobinSGD,
    SyncSGD,
)
from offbeat.simulator.budget import GradientBudget
from offbeat.testing import small_experiment
from offbeat.testing.experiments import Quadratic

EQUAL = Cluster(workers=2)
SLOW_LINK = Cluster(workers=2, access={1: Access(up=1e3, down=1e3)})
OUTAGE = Cluster(workers=2, outages=(Outage(isolated=(1,), at=1, until=2),))
CRASH = Cluster(workers=2, faults=(Fault(kind="crash", rank=1, at=1),))
ELASTIC = AllReduceSGD(min_workers=2)


def budget_of(method, cluster=EQUAL, counts=None):
    """Return a budget of three gradients, which is one per worker for a synchronous method."""
    limit = Budget(samples=3 * Quadratic().batch_size, counts=counts)
    return GradientBudget(small_experiment(method, cluster=cluster, budget=limit))


def play(budget, events):
    """Apply events, and return them in the same notation with the budget's answers.

    `b0` means that worker 0 begins a gradient, and `c0` that it completes one. A `!` marks a
    gradient that is refused or dropped.
    """
    requests, answers = [0, 0], []
    for event in events.replace("!", "").split():
        rank = int(event[1])
        if event[0] == "b":
            is_allowed = budget.begin(rank, requests[rank]) is not None
            requests[rank] += 1
        else:
            is_allowed = budget.accept()
            budget.completed += is_allowed
        answers.append(event if is_allowed else f"{event}!")
    return " ".join(answers)


DROPS_UNFINISHED = "b0 b1 c0 b0 c0 b0 c0 b0! c1!"
FINISHES_BEGUN = "b0 b1 c0 b0 c0 b0! c1 b1!"
DROPS_IN_TRANSIT = "b0 b1 c0 b0 c0 b0 c0 b0 c1! b1!"
EQUAL_QUOTAS = "b0 c0 b0! b1 c1 b1!"
CASES = {
    "asynchronous": (AsyncSGD(), EQUAL, None, DROPS_UNFINISHED),
    "begun": (AsyncSGD(), EQUAL, "begun", FINISHES_BEGUN),
    "slow link": (AsyncSGD(), SLOW_LINK, None, DROPS_IN_TRANSIT),
    "outage": (AsyncSGD(), OUTAGE, None, DROPS_IN_TRANSIT),
    "slow link, begun": (AsyncSGD(), SLOW_LINK, "begun", FINISHES_BEGUN),
    "slow link, no server": (ADPSGD(), SLOW_LINK, None, DROPS_UNFINISHED),
    "a crash frees a gradient": (AsyncSGD(), CRASH, None, "b0 b1 c0 b0 c0 b0 c0 b0!"),
    "a crash wastes a begun one": (AsyncSGD(), CRASH, "begun", "b0 b1 c0 b0 c0 b0!"),
    "chosen samples": (DispatchedAsyncSGD(), SLOW_LINK, "completed", FINISHES_BEGUN),
    "restarts": (RingmasterSGD(stop_outdated=True), SLOW_LINK, "begun", DROPS_UNFINISHED),
    "fixed shares": (RoundRobinSGD(), EQUAL, None, "b1 c1 b1! b0 c0 b0 c0 b0!"),
    "no shares with faults": (RoundRobinSGD(), CRASH, None, "b1 c1 b1 c1 b1 c1 b1!"),
    "synchronous": (LocalSGD(), EQUAL, None, EQUAL_QUOTAS),
    "synchronous, begun": (SyncSGD(), EQUAL, "begun", EQUAL_QUOTAS),
    "synchronous, slow link": (SyncSGD(), SLOW_LINK, "completed", EQUAL_QUOTAS),
    "elastic": (ELASTIC, EQUAL, None, EQUAL_QUOTAS),
}


@pytest.mark.parametrize(("method", "cluster", "counts", "events"), CASES.values(), ids=CASES)
def test_who_may_begin_a_gradient_and_which_ones_count(method, cluster, counts, events):
    budget = budget_of(method, cluster, counts)
    assert play(budget, events) == events
    assert budget.ends_at_once == (events == DROPS_IN_TRANSIT)


@pytest.mark.parametrize(
    ("stop", "ends_at_once"),
    [
        *((stop, False) for stop in ("samples", "seconds")),
        *((stop, True) for stop in ("accuracy", "train_loss", "early", "error", "interrupted")),
    ],
)
def test_the_first_stop_is_kept_and_refuses_gradients(stop, ends_at_once):
    budget = budget_of(AsyncSGD())
    budget.end(stop)
    budget.end("finished")
    assert (budget.stop, budget.ends_at_once, play(budget, "b0")) == (stop, ends_at_once, "b0!")
    assert budget.accept() == (stop != "seconds")


@pytest.mark.parametrize(
    ("method", "counts", "events", "live", "has_ended", "may_continue"),
    [
        (AsyncSGD(), None, "b0 b1 c0 b0 c0", [0, 1], False, True),
        (AsyncSGD(), None, "b0 b1 c0 b0 c0 b0 c0", [0, 1], True, False),
        (AsyncSGD(), None, "b0 c0", [], False, True),
        (AsyncSGD(), "begun", "b0 b1 c0 b0 c0 b0!", [0, 1], False, True),
        (AsyncSGD(), "begun", "b0 b1 c0 b0 c0 b0!", [0], True, False),
        (LocalSGD(), None, "b0 c0", [0, 1], False, True),
        (LocalSGD(), None, "b0 c0", [0], True, True),
        (ELASTIC, None, "b0 b1 c0 c1", [0, 1], True, True),
        (ELASTIC, None, "b0 b1 c0 c1", [0], False, True),
    ],
)
def test_when_training_has_ended(method, counts, events, live, has_ended, may_continue):
    budget = budget_of(method, counts=counts)
    assert play(budget, events) == events
    workers = [SimpleNamespace(rank=rank, requests=events.count(f"b{rank}")) for rank in live]

    def is_computing(rank):
        return events.count(f"b{rank}") > events.count(f"c{rank}")

    assert budget.has_ended(workers, is_computing) == has_ended
    assert budget.may_continue(lambda: live) == may_continue


@pytest.mark.parametrize(("first_round", "events"), [(0, "b1 b1!"), (1, "b1!")])
def test_a_joining_worker_gets_one_gradient_per_remaining_round(first_round, events):
    budget = budget_of(LocalSGD())
    budget.join(SimpleNamespace(rank=1, requests=0, round=first_round))
    assert play(budget, events) == events


def test_an_elastic_worker_that_rejoins_may_repeat_a_step():
    budget = budget_of(ELASTIC)
    assert play(budget, "b0 b1 c0 c1") == "b0 b1 c0 c1"
    assert budget.begin(1, step=0) == 2
