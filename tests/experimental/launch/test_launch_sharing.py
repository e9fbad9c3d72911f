"""`offbeat launch --share-batches`, with controlled progress."""

import re

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from offbeat.methods import ADPSGD, AsyncSGD
from tests.integrations import ddp_scripts as scripts
from tests.support.launching import connect, job, start
from tests.support.loop_ranks import assert_fine, run_ranks
from tests.support.paces import Pace, gathered, keep_store_near

EPOCHS = 4


def epoch_loop(digits):
    """An ordinary script with validation, whose last rank is four times slower."""
    torch.manual_seed(0)
    x, y = (torch.tensor(array[:1792]) for array in digits)
    data = TensorDataset(x.float() / 16, y, torch.arange(len(y)))
    sampler = DistributedSampler(data)
    loader, validation = (DataLoader(data, size, sampler=sampler) for size in (16, 128))
    model = DistributedDataParallel(network := torch.nn.Linear(64, 10))
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
    assert len(iter(loader)) == len(loader) == 28
    seen, pace, elapsed = torch.zeros(len(y)), Pace((1, 1, 1, 4)), 0
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for inputs, targets, index in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(inputs), targets).backward()
            pace.work()  # The first forward pass connects the ranks.
            optimizer.step()
            seen[index] += 1
        schedule.step()
        pace.stop()
        elapsed += max(gathered(pace.now))
        pace.barrier()
        validated = []
        for *_, index in validation:
            validated += index.tolist()
            dist.barrier()
        assert validated == [*sampler]
    dist.all_reduce(seen)
    assert (seen == EPOCHS).all()
    return elapsed / (4 * EPOCHS * len(loader)), (network(data[:][0]).argmax(1) == y).float().mean()


def shared_scripts(out, digits):
    connect()
    keep_store_near()
    start(shares_batches=True)
    with job(ADPSGD(), shares_batches=True):
        share_of_ddps_time, accuracy = epoch_loop(digits)
    assert 4 / 13 <= share_of_ddps_time <= 0.33
    assert accuracy > 0.9
    print("without a loader", flush=True)
    for steps in (3, 12):
        with job(AsyncSGD(), shares_batches=True):
            model = DistributedDataParallel(scripts.mlp())
            scripts.train(model, torch.optim.SGD(model.parameters(), 0.1), steps=range(steps))


def test_sharing_batches_with_a_slow_rank_takes_a_third_of_the_ddp_time(tmp_path):
    from sklearn.datasets import load_digits  # Not at the top, where each rank would import it.

    ended = run_ranks(shared_scripts, 4, tmp_path, load_digits(return_X_y=True))
    assert_fine(ended)
    shared, _, unshared = ended[0].output.partition("without a loader")
    assert not re.search("shares nothing|saved no time|would save", shared)
    assert unshared.count("--share-batches shares nothing") == 2
