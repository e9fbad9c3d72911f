"""The decisions behind balanced batches, without processes: the loss, the sizes and the clock."""

import itertools
import random
import sys

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from tests.support.runtime import (
    Balance,
    CannotBalance,
    Divider,
    Kind,
    Plan,
    Reading,
    Shapes,
    StepTimes,
    fingerprint,
    kind_of_loss,
    read_terms,
    require_alike,
    revise_plan,
)

# The loss

MODEL = nn.Linear(4, 3)


def labels(x):
    return x.detach().argmax(1)


def some_ignored(x):
    return torch.where(torch.arange(len(x)) < random.randint(1, len(x)), labels(x), -100)


def own_masked_mean(x):
    mask = some_ignored(x) >= 0
    return (x.square().sum(1) * mask / mask.sum()).sum()


def penalty():
    return sum(p.square().sum() for p in MODEL.parameters()) + MODEL.weight.norm()


def in_place(x):
    loss = torch.zeros(1)
    loss += x.square().mean()
    loss *= len(x)
    return loss


LOSSES = {
    Kind.MEAN: [
        lambda x: F.cross_entropy(x, labels(x)),
        lambda x: F.cross_entropy(x, labels(x), label_smoothing=0.1),
        lambda x: F.cross_entropy(x, x.detach().softmax(1)) + F.l1_loss(x, torch.ones_like(x)),
        lambda x: F.kl_div(x, x.detach().softmax(1), reduction="batchmean"),
        lambda x: (F.cross_entropy(x, labels(x), reduction="none") * torch.rand(len(x))).mean(),
        lambda x: (x.square() / len(x)).sum(),
        lambda x: x.square().mean(0).sum(),
        lambda x: x.square().sum() * (1 / len(x)),
        lambda x: 1 - torch.stack([x.square().mean(), x.abs().mean()]).sum(),
        lambda x: x.bfloat16().square().mean() / 3 * torch.tensor(65536.0),
        lambda x: x.square().mean() + 0.01 * penalty() + 0 * x.sum(),
        lambda x: x.square().mean() * MODEL.bias[0].exp(),
    ],
    Kind.SUM: [
        lambda x: F.mse_loss(x, torch.ones_like(x), reduction="sum") + penalty(),
        lambda x: x.square().sum() / 8,  # The configured batch size.
        lambda x: x.square().mean(1).sum() / torch.tensor([37.0]),
        in_place,
    ],
    Kind.MASKED: [
        lambda x: F.cross_entropy(x, some_ignored(x)),
        lambda x: F.cross_entropy(x, some_ignored(x), label_smoothing=0.1) + x.abs().mean(),
        lambda x: x.repeat(1, random.randint(1, 9)).square().mean(),  # Padded to the longest.
        own_masked_mean,
    ],
    Kind.UNKNOWN: [
        lambda x: checkpoint(torch.mean, x, use_reentrant=True),
        lambda x: sum(row.square().mean() for row in x) / len(x),
    ],
    "mix means and sums": [
        lambda x: x.square().mean() + 1e-3 * x.abs().sum(),
        lambda x: x.square().mean() + x.abs().sum() / 37,
    ],
    "neither a mean nor a sum": [
        lambda x: x.square().mean().sqrt(),
        lambda x: 1 - x.sigmoid().sum() / x.square().sum(),
    ],
}


def read(loss, sizes):
    return [Reading(n, read_terms([loss(MODEL(torch.randn(n, 4)))], n)) for n in sizes]


@pytest.mark.parametrize("expected", LOSSES, ids=str)
def test_kind_of_loss_is_read_from_the_graph(expected):
    random.seed(0)
    for number, loss in enumerate(LOSSES[expected]):
        equal = [read(loss, (8, 8)) for _ in range(4)]
        if isinstance(expected, str):  # These are found before any batch is divided.
            with pytest.raises(CannotBalance, match=expected):
                kind_of_loss(equal, Balance())
            assert kind_of_loss(equal, Balance(loss="sum")) is Kind.SUM
            continue
        assert (kind_of_loss(equal, Balance()) is Kind.MASKED) == (expected is Kind.MASKED), number
        for sizes in ((12, 4), (15, 1), (13, 8, 3)):
            divided = [read(loss, sizes) for _ in range(3)]
            assert kind_of_loss(divided, Balance()) is expected, (number, sizes)


@pytest.mark.parametrize(
    "loss",
    [
        lambda x: (1 - x.sigmoid().sum(0) / x.square().sum(0)).mean(),  # A Dice ratio per class.
        lambda x: x.square().mean() + x.mean(0).square().mean(),
    ],
)
def test_a_function_of_batch_statistics_fails_the_trial_with_unequal_batches(loss):
    with pytest.raises(CannotBalance, match="neither a mean nor a sum"):
        kind_of_loss([read(loss, (12, 4))], Balance())


# The batch that reaches the model


@pytest.mark.parametrize(
    ("shapes", "fits"),
    [
        (lambda n, any_: [(n, 3, 8, 8), (n,)], True),
        (lambda n, any_: [(2 * n, any_)], True),  # Two views of each sample.
        (lambda n, any_: [(16, n)], True),  # Time comes first.
        (lambda n, any_: [(32, 32), (n, 32)], True),  # A fixed graph.
        (lambda n, any_: [(any_, 8), (2, 3 * any_)], None),  # The nodes and edges of many graphs.
        (lambda n, any_: [(1, any_)], None),  # Packed sequences.
        (lambda n, any_: [(8, any_)], False),
        (lambda n, any_: [(4, 12)], False),
    ],
)
def test_inputs_must_follow_the_batch_size_only_if_they_look_like_a_batch(shapes, fits):
    learned = Shapes()
    for size, varying in ((8, 40), (8, 43), (3, 11)):
        learned.learn(shapes(size, varying), size)
    assert learned.fit(shapes(12, 64), 12) is fits


# Datasets


@pytest.mark.parametrize(
    "sample",
    [
        lambda k: np.full(3, k, dtype=np.uint16),
        lambda k: {"mask": torch.ones(2, dtype=torch.bool), "label": k},
        lambda k: (np.array(["text", str(k)]), torch.ones(1, dtype=torch.complex64)),
    ],
)
def test_datasets_of_any_type_are_compared(sample):
    one, same, other = (fingerprint(DataLoader([sample(k)] * 5)) for k in (1, 1, 2))
    require_alike([one, same])
    with pytest.raises(CannotBalance, match="have different datasets, and"):
        require_alike([one, other])


def test_datasets_without_a_comparable_sample_do_not_count_as_equal():
    unreadable = fingerprint(DataLoader({"by name": 1}))
    with pytest.raises(CannotBalance, match="no sample could be compared"):
        require_alike([unreadable, fingerprint(DataLoader([1]))])


def test_a_dataset_of_a_tensor_subclass_is_readable_during_backward():
    class Scan(torch.Tensor):
        def centered(self):
            return self - self.mean()

    class Scans(list):
        def __getitem__(self, index):
            return (torch.arange(4.0).as_subclass(Scan) * index).centered()

    found, loss = [], torch.ones((), requires_grad=True).as_subclass(Scan)
    loss.register_hook(lambda _: found.append(fingerprint(DataLoader(Scans(range(5))))))
    loss.backward()
    require_alike([*found, fingerprint(DataLoader(Scans(range(5))))])
    assert len(found) == 1


# The clock


def sizes_over_time(cost, steps, window=1, limits=(sys.maxsize,) * 2):
    """Return rank 0's size in each step. `cost` gives the ranks' busy times and the whole time."""
    plan, divider, history = Plan(), Divider(32, unit=2), []
    all_times = [StepTimes(), StepTimes()]
    for step in range(steps):
        sizes = divider.sizes(plan.speeds or (1, 1))
        *busy, whole = cost(step, *sizes)
        for times, seconds in zip(all_times, busy, strict=True):
            times.window = window
            times.add(seconds, whole, is_new_batch=True)
        history.append(sizes[0])
        if None not in (paces := [times.pace() for times in all_times]):
            old, plan = plan, revise_plan(plan, paces, divider, limits)
            for times in all_times if plan.speeds != old.speeds else ():
                times.clear()
    return history


def runs(history):
    return [(size, len([*steps])) for size, steps in itertools.groupby(history)]


def slow_second_rank(step, first, second):
    return 0.01 * first, 0.03 * second, max(0.01 * first, 0.03 * second)


def test_sizes_that_slow_the_steps_down_are_undone_at_once():
    def bound_by_loaders(step, first, second):
        """Rank 0 loads while it waits for rank 1, so only rank 1 seems busy with loading."""
        return 0.0015 * first, 0.00525 * second, max(0.005 * first, 0.00525 * second)

    assert runs(sizes_over_time(bound_by_loaders, 60)) == [(32, 5), (50, 5), (32, 50)]


def test_a_rank_that_stalls_once_per_loader_worker_gets_smaller_batches():
    def bursts(step, first, second):
        seconds = 0.001 * second * (17 if step % 8 == 0 else 1)
        return 0.001 * first, seconds, max(0.001 * first, seconds)

    assert sizes_over_time(bursts, 100, window=8)[-1] == 48


def test_sizes_follow_within_a_few_steps_if_the_ranks_exchange_their_speeds():
    def exchanging(step, first, second):
        if step < 60:
            return slow_second_rank(step, first, second)
        return 0.03 * first, 0.01 * second, max(0.03 * first, 0.01 * second)

    assert runs(sizes_over_time(exchanging, 100)) == [(32, 5), (48, 60), (16, 35)]


def test_only_the_memory_of_a_rank_whose_batch_grows_limits_it():
    assert sizes_over_time(slow_second_rank, 60, limits=(41, 32))[-1] == 40
    with pytest.raises(CannotBalance, match="lack the memory"):
        sizes_over_time(slow_second_rank, 60, limits=(33, 64))
