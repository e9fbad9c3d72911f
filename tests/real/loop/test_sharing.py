"""`optimizer.share`. Ranks follow a virtual clock, so no result depends on real time."""

import itertools
import math
import random
import re
import warnings
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DataLoader, DistributedSampler

from offbeat import RunError, distribute, methods
from tests.support.loop_ranks import assert_fine, destroy_group, run_ranks
from tests.support.paces import Pace, gathered, keep_store_near
from tests.support.runtime import speeds

RANKS, EPOCHS, SLOTS = 3, 3, 200


class Slots(torch.nn.Module):
    """Each step moves a weight of its own by the learning rate that was applied to it."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(4, SLOTS, dtype=torch.float64))

    def forward(self, worker, step):
        return self.weight[worker, step]


def loader_of(samples, rank=None, **options):
    sampler = DistributedSampler(range(samples), dist.get_world_size(), rank)
    return DataLoader(range(samples), sampler=sampler, **options)


def scheduler_of(name, sgd, steps):
    if name == "cycle":  # It raises if it is stepped too often.
        return schedulers.OneCycleLR(sgd, 1.0, total_steps=steps + 1, cycle_momentum=False)
    if name == "chained":
        parts = [schedulers.LinearLR(sgd, 0.1, total_iters=4), schedulers.ExponentialLR(sgd, 0.9)]
        return schedulers.SequentialLR(sgd, parts, [4])
    if name == "fraction":
        return schedulers.CosineAnnealingWarmRestarts(sgd, EPOCHS + 1)
    return schedulers.ExponentialLR(sgd, 0.5 if name == "epoch" else 0.97)


@dataclass(frozen=True)
class Case:
    loading: tuple
    window: int
    carries: bool
    """Whether an incomplete window continues in the next epoch, instead of being stepped."""
    schedule: str
    drop_last: bool
    costs: tuple
    samples: int
    barrier: bool
    resumes: bool


def cases():
    generator = random.Random(0)

    def each(*values):
        """Use every value, in a random order."""
        return itertools.chain.from_iterable(
            generator.sample(values, len(values)) for _ in itertools.count()
        )

    loading = [(), (), (("num_workers", 2),), (("num_workers", 1), ("persistent_workers", True))]
    columns = (
        each(*loading),
        each(1, 2, 3),
        each(False, True),
        each("epoch", "cycle", "chained", "fraction", "batch", "by hand"),
        each(False, True),
        each((1, 1, 4), (9, 1, 2), (1, 100, 1), (1, 1, 1), (3, 3, 1)),
        each(60, 64, 71, 77),
        each(False, True),
        each(False, False, True),
    )
    return [Case(*values) for values in itertools.islice(zip(*columns, strict=True), 12)]


class Step(NamedTuple):
    time: tuple
    """Orders the steps of the whole job."""
    epoch: int
    is_after_loop: bool
    rank: int
    batches: tuple
    lr: float


def train(case, pace):
    """Return the steps that were applied. Without `pace`, train as DDP would."""
    rank, model, steps, window, drawn = dist.get_rank(), Slots(), [], [], 0
    loader = loader_of(
        case.samples, batch_size=2, drop_last=case.drop_last, **dict(case.loading if pace else ())
    )
    saved = None
    for epochs in ([0], range(1, EPOCHS)) if case.resumes else (range(EPOCHS),):
        optimizer = sgd = torch.optim.SGD(model.parameters(), 1.0)
        scheduler = scheduler_of(case.schedule, sgd, EPOCHS * -(-len(loader) // case.window))
        if saved is not None:
            sgd.load_state_dict(saved[0])
            scheduler.load_state_dict(saved[1])
        if pace:
            optimizer = distribute(model, sgd, method=methods.AsyncSGD(), timeout=60)
            pace.barrier()

        def step(epoch, index, optimizer=optimizer, scheduler=scheduler, start=epochs[0]):
            optimizer.zero_grad()
            model(rank, len(steps)).backward()
            optimizer.step()
            is_timed = pace and not case.barrier
            time = start if is_timed else epoch, pace.now if pace else index, rank, len(steps)
            steps.append((time, epoch, index == math.inf, rank, tuple(window)))
            window.clear()
            if case.schedule in ("cycle", "chained"):
                scheduler.step()

        for epoch in epochs:
            loader.sampler.set_epoch(epoch)
            for index, batch in enumerate(optimizer.share(loader) if pace else loader):
                if pace:
                    pace.work()
                # A schedule computed from the index stands still during an incomplete last window.
                is_tail = not pace and index - len(window) + case.window > len(loader)
                if case.schedule == "by hand" and not is_tail:
                    sgd.param_groups[0]["lr"] = 1 / (1 + epoch + index / len(loader))
                window.append(tuple(batch.tolist()))
                drawn += 1
                if (drawn if case.carries else index + 1) % case.window == 0:
                    step(epoch, index)
                if case.schedule == "batch":
                    scheduler.step()
                elif case.schedule == "fraction" and not is_tail:
                    scheduler.step(epoch + (index + 1) / len(loader))
            if window and not case.carries:
                step(epoch, math.inf)
            if case.schedule == "epoch":
                scheduler.step()
            if pace and case.barrier:
                pace.barrier()
        if pace:
            pace.stop()
            optimizer.close()
        # Rank 1 is slow in some cases and fast in others.
        saved = gathered((sgd.state_dict(), scheduler.state_dict()))[1]
    steps = [Step(*each, -model.weight[rank, slot].item()) for slot, each in enumerate(steps)]
    return [each for each in steps if each.lr]


def all_cases(out):
    keep_store_near()
    dist.init_process_group("gloo")
    warnings.simplefilter("ignore")  # About the order of the schedulers' first steps.
    late_steps = 0
    for case in cases():
        expected, found = (
            sorted(itertools.chain(*gathered(train(case, pace))))
            for pace in (None, Pace(case.costs))
        )
        timely = []
        for step in found:
            latest = next((s for s in reversed(timely) if not s.is_after_loop), step)
            if step.epoch < latest.epoch:
                assert step.lr == pytest.approx(latest.lr, rel=1e-9), (case, step)
                late_steps += 1
            else:
                timely.append(step)
        for epoch in range(EPOCHS):
            ddp, ours, on_time = (
                [s for s in x if s.epoch == epoch] for x in (expected, found, timely)
            )
            assert Counter(s.batches for s in ours) == Counter(s.batches for s in ddp), case
            for is_after in (False, True):  # In the order in which the job took its steps.
                rates, right = (
                    [s.lr for s in x if s.is_after_loop == is_after] for x in (on_time, ddp)
                )
                assert rates == pytest.approx(right[: len(rates)], rel=1e-9), case
            if case.barrier:
                counts = Counter(step.rank for step in ours)
                fastest, slowest = (case.costs.index(pick(case.costs)) for pick in (min, max))
                assert (counts[fastest] > counts[slowest]) == (fastest != slowest), case
                own = [step.batches for step in ddp if step.rank == fastest][:-1]
                assert [s.batches for s in ours if s.rank == fastest][: len(own)] == own, case
    assert late_steps
    destroy_group()


@pytest.mark.slow
def test_shared_epochs_match_ddp_in_samples_accumulation_and_learning_rates(tmp_path):
    assert_fine(run_ranks(all_cases, RANKS, tmp_path))


def block(method=None, **options):
    sgd = torch.optim.SGD((model := Slots()).parameters(), 1.0)
    return model, distribute(model, sgd, method=method or methods.AsyncSGD(), timeout=60, **options)


def take_step(model, optimizer, slot=0):
    optimizer.zero_grad()
    model(optimizer.rank, slot).backward()
    optimizer.step()


def step_numbers():
    for by_hand in (True, False):
        model, optimizer = block()
        scheduler, taken = schedulers.ExponentialLR(optimizer, 0.5), []
        pace = Pace((1, 4))
        with optimizer:
            for step in optimizer.share(range(3, 13)):
                pace.work()
                if by_hand:
                    optimizer.param_groups[0]["lr"] = 0.5 ** (step - 3)
                take_step(model, optimizer, len(taken))
                taken.append(step)
                if not by_hand:
                    scheduler.step()
            pace.stop()
        fast, slow = gathered(taken)
        assert sorted(fast + slow) == sorted([*range(3, 13)] * 2)
        assert (len(fast), len(slow)) == (16, 4)
        assert scheduler.last_epoch == (0 if by_hand else 10)
        moved = model.weight[optimizer.rank, : len(taken)].tolist()
        assert moved == [-(0.5 ** (step - 3)) for step in taken]


def validation_and_the_store():
    model, optimizer = block(methods.ADPSGD())
    loader, validation, keys = loader_of(16), loader_of(6), []
    shared, pace = optimizer.share(loader), Pace((1, 1000))
    with optimizer:
        for _ in range(3):
            if optimizer.rank == 0:
                next(iter(shared))  # Only one rank peeks at the data.
            taken = 0
            for _ in shared:
                pace.work()
                assert [*optimizer.share(validation)] == [*validation]
                take_step(model, optimizer)
                taken += 1
            assert taken == (15, 1)[optimizer.rank]
            pace.barrier()
            keys.append(pace.store.num_keys())
            dist.barrier()
    assert len(set(keys)) == 1


def two_optimizers():
    (first, every), (second, rarely) = block(), block()
    scheduler, pace, seen = schedulers.ExponentialLR(rarely, 0.5), Pace((1, 5)), []
    with every, rarely:
        for index, batch in enumerate(every.share(loader_of(24))):
            pace.work()
            take_step(first, every)
            seen.append(batch.item())
            if index % 3 == 2:
                take_step(second, rarely)
                scheduler.step()
        pace.stop()
    assert sorted(itertools.chain(*gathered(seen))) == [*range(24)]
    assert len(seen) == (18, 6)[every.rank]
    assert second.weight.sum().item() == -2 * (1 + 0.5 + 0.25 + 0.125)
    assert scheduler.last_epoch == 4


def refused(error, pattern, body, items=None):
    """Assert that rank 0 raises `error` in a shared loop, while rank 1 is in its first batch."""
    model, optimizer = block()
    pace, state = Pace((1, 1000)), SimpleNamespace(model=model, optimizer=optimizer, count=0)
    state.loader = items or loader_of(20)
    with optimizer:
        with pytest.raises(error, match=pattern) if optimizer.rank == 0 else nullcontext():
            loop(body, state, pace)
        pace.stop()


def loop(body, state, pace):
    for index, _ in enumerate(state.optimizer.share(state.loader)):
        pace.work()
        if state.optimizer.rank == 1:
            return
        body(state, index)


def collective(state, index):
    take_step(state.model, state.optimizer)
    dist.all_reduce(torch.ones(1))


def consensus(state, index):
    take_step(state.model, state.optimizer)
    with state.optimizer.consensus():
        pass


def last_window(state, index):
    if (index + 1) % 4 == 0 or index + 1 == len(state.loader):
        take_step(state.model, state.optimizer)


def own_counter(state, index):
    state.optimizer.param_groups[0]["lr"] = 1 / (1 + index)
    take_step(state.model, state.optimizer)


def rare_scheduler(state, index):
    take_step(state.model, state.optimizer)
    if index == 0:
        state.scheduler = schedulers.ExponentialLR(state.optimizer, 0.5)


def disagreeing_samplers():
    model, optimizer = block()
    loader, pace = loader_of(12), Pace((1, 3))
    loader.sampler.set_epoch(optimizer.rank)
    pattern = "6 batches of 6 samples with seed 0 and epoch 0, but .* epoch 1; .* call set_epoch"

    def train():
        for _ in optimizer.share(loader):
            pace.work()
            take_step(model, optimizer)

    with optimizer:
        with pytest.raises(RunError, match=pattern) if optimizer.rank else nullcontext():
            train()
        pace.stop()


def notices():
    for limit, samples in ((3, 20), (None, 2)):
        model, optimizer = block()
        with optimizer:
            for _ in itertools.islice(optimizer.share(loader_of(samples)), limit):
                take_step(model, optimizer)
    on_the_slow_rank(r"worker 0 left .* through a break", stopping_at_the_length)


def stopping_at_the_length(state, index):
    if index % 4 == 3:
        take_step(state.model, state.optimizer)
    return index == 9


def last_batch_scheduler(state, index):
    take_step(state.model, state.optimizer)
    if index == len(state.loader) - 1:
        state.scheduler.step()


def accumulating(state, index):
    if index % 4 == 3:
        take_step(state.model, state.optimizer)


def on_the_slow_rank(pattern, body):
    """Assert that rank 1 raises after rank 0 took its batches. `body` returns whether to break."""
    model, optimizer = block()
    pace, state = Pace((1, 1000)), SimpleNamespace(model=model, optimizer=optimizer)
    state.loader, state.scheduler = loader_of(20), schedulers.ExponentialLR(optimizer, 0.5)

    def train():
        for index, _ in enumerate(optimizer.share(state.loader)):
            pace.work()
            if body(state, index):
                break

    with optimizer:
        with pytest.raises(RunError, match=pattern) if optimizer.rank else nullcontext():
            train()
        pace.stop()


def uneven_speeds():
    for method, slowdown in (
        (methods.AsyncSGD(), 1.1),
        (methods.LocalSGD(), 3),
        (methods.ADPSGD(), 4),
    ):
        clock = itertools.count(0, slowdown if dist.get_rank() else 1)
        with patch.object(speeds, "time", SimpleNamespace(monotonic=clock.__next__)):
            model, optimizer = block(method)
            with optimizer:
                for _ in range(40):
                    take_step(model, optimizer)


def loops(out):
    keep_store_near()
    dist.init_process_group("gloo")
    step_numbers()
    validation_and_the_store()
    two_optimizers()
    print("refusals:", flush=True)
    line = re.escape(__file__) + r":\d+"
    refused(RunError, f"{line} calls all_reduce inside the shared loop of {line}", collective)
    refused(RunError, rf"{line} calls consensus\(\) inside", consensus)
    refused(RunError, f"{line} steps after batch 10, .* after the loop", last_window)
    refused(RunError, f"disagree .* at {line}", own_counter, range(10))
    refused(RunError, f"{line} steps a scheduler in only some", rare_scheduler, range(10))
    refused(RunError, "accumulate gradients in an inner loop", accumulating, range(10))
    on_the_slow_rank(f"{line} steps a scheduler at a batch", last_batch_scheduler)
    whole = DataLoader(range(8), sampler=DistributedSampler(range(8), 1, 0))
    refused(ValueError, "num_replicas=1, but this is worker 0 of 2", own_counter, whole)
    disagreeing_samplers()
    with block()[1] as optimizer:
        with pytest.raises(TypeError, match="got enumerate"):
            optimizer.share(enumerate(whole))
        with pytest.raises(
            ValueError, match=r"pass a plain DataLoader .* or use optimizer.balance"
        ):
            optimizer.share(DataLoader(range(8)))
    for method in (methods.DiLoCo(), methods.RoundRobinSGD()):
        with block(method)[1] as optimizer, pytest.raises(ValueError, match="wait for each other"):
            optimizer.share(range(3))
    print("notices:", flush=True)
    notices()
    uneven_speeds()
    destroy_group()


@pytest.mark.slow
def test_share_handles_ranges_and_validation_and_rejects_unsupported_loops(tmp_path):
    ended = run_ranks(loops, 2, tmp_path)
    assert_fine(ended)
    before, _, output = ended[0].output.partition("notices:\n")
    drift, summary = before.splitlines()[:2]
    assert re.search("counted 16 steps where DDP would have counted 10. .* checkpoints", drift)
    assert summary.endswith("rank 0 took 16 steps in shared loops, where DDP takes 10")
    assert before.partition("refusals:")[0].count("offbeat:") == 2 * 4
    stopped, short, lost, _, slow = output.splitlines()
    assert re.search(r"saved no time, .*test_sharing.py:\d+ early", stopped)
    assert "no batches were shared" in short
    assert "after 10 batches, so 4 were not used" in lost
    assert re.search("worker 1 takes 4.0 times .* about 60% .* --share-batches", slow)


def workers_of_two_ranks(out):
    dist.init_process_group("gloo")
    model, optimizer = block(ranks_per_worker=2)
    scheduler, loader, seen = schedulers.ExponentialLR(optimizer, 0.5), loader_of(24), []
    store = dist.distributed_c10d._get_default_store()
    with optimizer:
        for batch in optimizer.share(loader):
            if optimizer.rank == 1:
                store.wait(["done"])
            take_step(model, optimizer, len(seen))
            seen.append(batch.item())
            scheduler.step()
        store.set("done", "")
    assert [*map(len, everyone := gathered(seen))] == [11, 11, 1, 1]
    assert sorted(itertools.chain(*everyone)) == [*range(24)]
    assert model.weight.sum().item() == -2 * sum(0.5**step for step in range(6))
    destroy_group()


def test_ranks_of_one_worker_get_equally_many_distinct_shared_batches(tmp_path):
    assert_fine(run_ranks(workers_of_two_ranks, 4, tmp_path))
