"""torchvision's datasets in batches, on the stand-in device or on CUDA.

`test_stand_in.py` runs these tests on the former. For the latter, pass this file to pytest.
"""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import Subset, default_collate
from torchvision import transforms as T
from torchvision.transforms import v2

from offbeat.problems import DatasetSplit, datasets
from offbeat.problems.seeding import GlobalRandomState
from offbeat.problems.stock import reader
from offbeat.simulator import slow_reading
from offbeat.training.graphs.capture import warm_up
from offbeat.util.devices import send
from offbeat.util.notices import say_once
from tests.accelerators.lanes import DEVICE, assert_same, simulate
from tests.support.layers import case, flattened
from tests.support.stock_images import (
    OneByOne,
    Partition,
    WithTransform,
    resampled_dataset,
    stock_dataset,
)

FIXED = T.Compose([T.ToTensor(), T.Normalize(0.4, 0.3)])


def assert_same_batch(dataset, count):
    split = DatasetSplit(dataset).to(DEVICE)
    gather = split.gather(torch.arange(count), seed=3)
    assert split.obstacle_to_batching() is None
    choice = send(gather.choice, DEVICE)
    warm_up(lambda: gather.function(choice), torch.device(DEVICE))  # This refuses any wait.
    with GlobalRandomState(3).active():
        expected = default_collate([dataset[row] for row in range(count)])
    found = [tensor.cpu() for tensor in gather.function(choice)]
    torch.testing.assert_close(found, expected, rtol=0, atol=0, check_stride=True)


@pytest.mark.parametrize("seed", range(30))
def test_the_device_resizes_and_rotates_as_torchvision_does_on_the_cpu(seed):
    assert_same_batch(resampled_dataset(seed), 32)


@pytest.mark.parametrize("step", [T.Resize(224), T.RandomResizedCrop(24), T.RandomRotation(15)])
def test_images_of_real_sizes(step):
    assert_same_batch(stock_dataset(T.Compose([step, FIXED]), size=32), 64)


def problem_of(train):
    return replace(case(partial(flattened, features=192)), train=train, test=stock_dataset(FIXED))


@pytest.mark.parametrize(
    "steps",
    [
        [T.RandomCrop(8, 2), T.RandomVerticalFlip(), T.RandomRotation(15), FIXED],
        [T.Resize(12), T.RandomResizedCrop(8), T.RandomHorizontalFlip(), FIXED],
        [v2.ToImage(), v2.RandomResizedCrop(8), v2.ToDtype(torch.float32, scale=True)],
    ],
)
def test_a_graph_resizes_and_rotates(steps):
    dataset = stock_dataset(T.Compose(steps))
    run = simulate(problem_of(dataset))
    assert (run.resolved["evaluator"], run.reasons["data"]) == ("graph", "transformed in batches")
    assert_same(run, simulate(problem_of(OneByOne(dataset)), evaluator="serial"))


def test_a_graph_gathers_through_wrappers_that_a_callback_edits():
    def trained(wrap, evaluator):
        partition = Partition(Subset(stock_dataset(None), range(60)), list(range(48)))
        dataset = WithTransform(partition, T.Compose([T.RandomResizedCrop(8), FIXED]))

        def edit(row):
            if row.samples == 48:
                partition.rows = list(range(59, 11, -1))
            if row.samples == 96:
                dataset.transform = T.Compose([T.RandomRotation(30), FIXED])

        return simulate(problem_of(wrap(dataset)), gradients=32, evaluator=evaluator, progress=edit)

    run = trained(lambda dataset: dataset, "auto")
    assert (run.resolved["evaluator"], run.reasons["data"]) == ("graph", "transformed in batches")
    assert_same(run, trained(OneByOne, "serial"))


def test_a_dataset_is_checked_only_after_the_user_s_code_may_have_run(monkeypatch):
    checks = []
    steps_of = reader.steps_of
    monkeypatch.setattr(reader, "steps_of", lambda inner: checks.append(inner) or steps_of(inner))

    def checks_in(gradients):
        checks.clear()
        simulate(problem_of(stock_dataset(FIXED)), gradients=gradients, evaluate_every=1000)
        return len(checks)

    assert checks_in(48) == checks_in(16)


class Slow(OneByOne):
    """Each read advances a clock by a second, and nothing else does."""

    now = 0.0

    def __getitems__(self, indices):
        Slow.now += 1
        return super().__getitems__(indices)


@pytest.mark.parametrize(
    ("slow", "device", "other_seconds", "remedy"),
    [
        ("train", DEVICE, 0, "raise num_workers, or pass preload=True"),
        ("test", DEVICE, 0, "raise evaluate_every"),
        ("train", DEVICE, 1000, None),
        ("train", "cpu", 0, None),
    ],
)
def test_slow_reading_is_mentioned_once(slow, device, other_seconds, remedy, monkeypatch, capsys):
    for module in datasets, slow_reading:
        monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=lambda: Slow.now))
    say_once.cache_clear()

    def wait(row):
        Slow.now += other_seconds

    problem = replace(problem_of(stock_dataset(FIXED)), **{slow: Slow(stock_dataset(FIXED))})
    for _ in range(2):
        assert not simulate(problem, device=device, evaluate_every=12, progress=wait).notes
    lines = [line for line in capsys.readouterr().err.splitlines() if "reading data" in line]
    assert len(lines) == (remedy is not None)
    for line in lines:
        assert f"the {slow} set is read sample by sample, since it does not read" in line
        assert remedy in line
