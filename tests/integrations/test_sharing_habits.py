"""Common patterns of DDP scripts under `--share-batches`. Ranks follow a virtual clock."""

import itertools
import math
import os
import re
import sys
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from offbeat import RunError
from offbeat.core.method import ModelLost
from offbeat.methods import AsyncSGD
from tests.support.launching import connect, job, start
from tests.support.loop_ranks import assert_fine, run_ranks
from tests.support.paces import Pace, gathered, keep_store_near
from tests.support.runtime import JobStore

BALANCE = ", or use --balance-batches with AllReduceSGD instead"


class Script:
    """A script in which each sample moves its own weight by the learning rate of its step."""

    def __init__(self, costs, samples=24, sampler=DistributedSampler, data=None):
        self.rank, self.layer = dist.get_rank(), torch.nn.Linear(samples, 1, bias=False)
        torch.nn.init.zeros_(self.layer.weight)
        self.model = DistributedDataParallel(self.layer)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
        self.group, data = self.optimizer.param_groups[0], data or [*torch.eye(samples)]
        self.loader = DataLoader(data, sampler=sampler(data))
        self.model(torch.zeros(samples))  # This connects the ranks.
        self.pace, self.steps = Pace(costs) if costs else None, 0

    def epochs(self, count):
        for epoch in range(count):
            self.loader.sampler.set_epoch(epoch)
            yield epoch

    def step(self, batch):
        if self.pace:
            self.pace.work()
        self.optimizer.zero_grad()
        self.model(batch).sum().backward()
        self.optimizer.step()
        self.steps += 1

    def applied(self):
        """After training, return the sum of the learning rates of each sample."""
        return [round(-x, 5) for x in self.layer.weight[0].tolist()]


@contextmanager
def script(*args, **kwargs):
    with job(AsyncSGD(), shares_batches=True):
        own = Script(*args, **kwargs)
        try:
            yield own
        finally:
            if own.pace:
                own.pace.stop()


@contextmanager
def refused(pattern):
    """Require a matching error on at least one rank. The other may finish, or lose its peer."""
    text = ""
    try:
        yield
    except (RunError, ModelLost) as error:
        text = str(error)
    assert any(re.search(pattern, each) for each in gathered(text)), text


def a_late_rank():
    with script((1, 1000)) as s:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(s.optimizer, 0.1)
        for _ in s.epochs(4):
            for batch in s.loader:
                s.step(batch)
            scheduler.step()
    # Rank 1 held one batch of the first epoch, and applied it at the last epoch's learning rate.
    assert Counter(s.applied()) == {1.111: 23, 0.112: 1}
    assert gathered(s.steps) == [23 + 3 * 24, 4]


def milestone(by_count, costs):
    with script(costs) as s:
        for epoch in s.epochs(2):
            for index, batch in enumerate(s.loader):
                if (s.steps if by_count else epoch * len(s.loader) + index) == 15:
                    s.group["lr"] *= 0.1
                s.step(batch)
            s.pace.stop()
            if not by_count:
                s.pace.barrier()
    return sum(s.applied())


def learning_rates():
    assert milestone(False, (1, 5)) == pytest.approx(2 * (15 + 0.9))
    with refused(f"disagree on the learning rate .* only worker 0 has changed it.*{BALANCE}"):
        milestone(True, (1, 5))
    with refused(r"disagree on the learning rate .*habits.py:\d+: 0.0\d+ and 0.\d+"):  # noqa: SIM117
        with script((1, 3)) as s:
            for _ in s.epochs(2):
                for batch in s.loader:
                    s.group["lr"] = 1 / (1 + s.steps)
                    s.step(batch)


def a_limit_on_steps():
    for costs in ((1, 5), (5, 1)):
        with refused(f"left training after 1 shared epoch, .*{BALANCE}"), script(costs) as s:
            for _ in s.epochs(3):
                for batch in s.loader:
                    s.step(batch)
                if s.steps >= 18:
                    break


def a_table_of_rates():
    with suppress(RunError, ModelLost):  # On the other rank.
        try:
            with script((1, 5)) as s:
                for index, batch in enumerate(s.loader):
                    s.group["lr"] = ([1.0] * len(s.loader))[index]
                    s.step(batch)
        except IndexError:
            sys.excepthook(*sys.exc_info())


def counted_calls_of_next():
    with refused(r"calls barrier after exactly len\(loader\) .* next\(\)"), script(None) as s:
        batches = iter(s.loader)
        for _ in range(len(s.loader)):
            s.step(next(batches))
        dist.barrier()


def a_slow_first_rank():
    with script((5, 1)) as s:
        for _ in s.epochs(3):
            for batch in s.loader:
                s.step(batch)
            s.pace.barrier()


class Unreadable(list):
    def __getitem__(self, index):
        if index in (2, 3, 19):
            raise OSError("truncated image")
        return super().__getitem__(index)


def unreadable_samples():
    with script((1, 3), data=Unreadable(torch.eye(24))) as s:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(s.optimizer, 0.99)
        for _ in s.epochs(2):
            batches = iter(s.loader)
            with suppress(StopIteration):
                while True:
                    with suppress(OSError):
                        s.step(next(batches))
                        scheduler.step()
            s.pace.barrier()
    assert [index for index, rate in enumerate(s.applied()) if rate < 1.5] == [2, 3, 19]
    assert scheduler.last_epoch == 24


class Drawn(DistributedSampler):
    def __iter__(self):
        return iter(torch.randperm(self.total_size)[self.rank :: self.num_replicas].tolist())


class Stored(DistributedSampler):
    def set_epoch(self, epoch):
        self.indices = [*super().__iter__()]

    def __iter__(self):
        return iter(self.indices)


class Uneven(DistributedSampler):
    def __iter__(self):
        return itertools.islice(super().__iter__(), 12 - self.rank)


class Reseeding(DistributedSampler):
    def __iter__(self):
        torch.manual_seed(self.epoch)
        return Drawn.__iter__(self)


def samplers():
    for sampler, steps in ((Drawn, 24), (Stored, 24), (Uneven, 22), (Reseeding, 11)):
        with script((1, 4), sampler=sampler) as s:
            torch.manual_seed(0)
            pace, s.pace = s.pace, None  # The ranks compare their samplers in the first step.
            for _ in s.epochs(2):
                for batch in s.loader:
                    s.step(batch)
                    s.pace = pace
                pace.barrier()
        assert gathered(s.steps)[1] == pytest.approx(steps, abs=int(sampler is Reseeding))
        assert sum(s.applied()) == 2 * (23 if sampler is Uneven else 24)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.eye(24)[:3])


def other_loaders():
    for data in ([*torch.eye(24)[:3]], Stream()):
        with script(None) as s:
            for batch in DataLoader(data):
                s.step(batch)


def an_overflow_on_one_rank():
    """Accelerate steps its scheduler only if the scaler has called `step`."""
    with script((1, 2)) as s:
        scaler = torch.amp.GradScaler("cpu")
        scheduler = torch.optim.lr_scheduler.ExponentialLR(s.optimizer, 0.9)
        for index, batch in enumerate(s.loader):
            s.pace.work()
            s.optimizer.zero_grad()
            factor = math.inf if (s.rank, index) == (0, 1) else 1
            scaler.scale(s.model(batch).sum() * factor).backward()
            with patch.object(s.optimizer, "step", wraps=s.optimizer.step) as step:
                scaler.step(s.optimizer)
            scaler.update()
            if step.called:
                scheduler.step()
    assert gathered((scaler.get_scale(), scheduler.last_epoch)) == [(2**15, 12), (2**16, 12)]


def habits(out):
    connect()
    keep_store_near()
    start(shares_batches=True)
    for case in (
        *(a_late_rank, learning_rates, a_limit_on_steps, counted_calls_of_next, a_slow_first_rank),
        *(unreadable_samples, samplers, other_loaders, an_overflow_on_one_rank, a_table_of_rates),
    ):
        print(f"## {case.__name__}", flush=True)
        case()
    dist.barrier()  # Rank 0 hosts the store, which rank 1's virtual clock may still be reading.


@pytest.mark.slow
def test_scripts_unsuited_to_batch_sharing_get_an_error_or_a_warning(tmp_path):
    ended = run_ranks(habits, 2, tmp_path)
    assert_fine(ended)
    said = dict(part.split("\n", 1) for part in ended[0].output.split("## ")[1:])
    assert said["a_slow_first_rank"].count("checkpoints, moving averages") == 1
    assert re.search(f"counted 4 steps where DDP .* 12. .*{BALANCE}", said["a_slow_first_rank"])
    assert "rank 0 took 12 steps in shared loops, where DDP takes 36" in said["a_slow_first_rank"]
    assert "Traceback" not in said["a_table_of_rates"]
    cause = r"error: list index out of range \(\w+.py:\d+\), after .* len\(loader\) = 12 batches"
    assert re.search(f"{cause}.*{BALANCE}", said["a_table_of_rates"])
    declined = re.findall("shares nothing.*", said["samplers"])
    assert [re.search(r"sampler, (\w+)", line)[1] for line in declined] == [
        *("Drawn", "Stored", "Uneven")
    ]
    assert "between 11 and 12 batches" in declined[2]
    assert all(line.endswith(BALANCE) for line in declined)
    indexed, iterable = re.findall("shares nothing.*", said["other_loaders"])
    assert re.search("uses SequentialSampler; use --balance-batches", indexed)
    assert "iterable" in iterable
    assert "balance" not in iterable


class DistantStore:
    """Counts requests by thread. Requests from background threads take `delay` seconds."""

    def __init__(self, store, requests, delay):
        self._store, self._requests, self._delay = store, requests, delay

    def __getattr__(self, name):
        def request(*args):
            blocks = threading.current_thread() is threading.main_thread()
            self._requests[name, blocks] += 1
            time.sleep(0 if blocks else self._delay)
            return getattr(self._store, name)(*args)

        return request


def distant(out):
    """The store is a file, whose `delete_key` reports success for any key."""
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo", f"file://{out}/store", rank=rank, world_size=2)
    start(shares_batches=True)
    module, requests = sys.modules[JobStore.__module__], Counter()
    wrapped = lambda *args: DistantStore(dist.PrefixStore(*args), requests, 0.002)  # noqa: E731
    with (
        patch.object(module, "PrefixStore", wrapped),
        patch.object(JobStore, "_probe", lambda _: 10.0),
        patch.object(JobStore, "ahead", 4),
        script((1, 3), 160) as s,
    ):
        scheduler = torch.optim.lr_scheduler.LinearLR(s.optimizer, 1.0, 0.2, 160)
        for _ in s.epochs(2):
            for batch in s.loader:
                s.step(batch)
                scheduler.step()
            s.pace.barrier()
    assert scheduler.last_epoch == 160
    assert gathered(s.steps)[0] > 200
    # Each sample was used once per epoch, at learning rates close to DDP's.
    assert 0.8 <= min(s.applied()) <= max(s.applied()) < 1.7
    assert sum(s.applied()) == pytest.approx(2 * sum(1 - n / 200 for n in range(160)), rel=0.05)
    assert sum(count for (_, blocks), count in requests.items() if blocks) <= 2 * 2 + 2
    assert requests["delete_key", False] <= 2 * 14
    unusable = lambda *_: DistantStore(dist.Store(), requests, 0)  # noqa: E731
    with patch.object(module, "PrefixStore", unusable), refused("needs a store with add"):  # noqa: SIM117
        with script(None) as s:
            for batch in s.loader:
                s.step(batch)


@pytest.mark.slow
def test_shared_steps_do_not_block_on_a_slow_store(tmp_path):
    assert_fine(run_ranks(distant, 2, tmp_path))
