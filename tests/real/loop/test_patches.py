"""A `distribute` block leaves PyTorch and Python as it found them."""

import contextlib
import sys
import traceback

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler

from offbeat.methods import ADPSGD
from offbeat.util import patches
from tests.support.launching import connect
from tests.support.loop_ranks import assert_fine, destroy_group, run_ranks
from tests.support.patches import assert_active_patches_are_documented
from tests.support.runtime import distribute


def attributes(*objects):
    """Return the attributes of these objects, of torch's modules and of the classes in them."""
    modules = [module for name, module in sys.modules.items() if name.partition(".")[0] == "torch"]
    owners = [sys, sys.stdout, sys.stderr, traceback, *objects, *modules]
    owners += [v for module in modules for v in vars(module).values() if issubclass(type(v), type)]
    return {
        (id(owner), name): value
        for owner in owners
        for name, value in vars(owner).items()
        if callable(value)
    }


def train_and_compare(out):
    connect()
    model = DistributedDataParallel(torch.nn.Linear(4, 1))
    plain = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = lr_scheduler.ChainedScheduler([lr_scheduler.ExponentialLR(plain, 0.9)])
    data = torch.ones(16, 4)
    loader = DataLoader(data, 2, sampler=DistributedSampler(data))
    scaler = torch.amp.GradScaler("cpu", enabled=False)

    def train(optimizer, error):
        for step, batch in enumerate(optimizer.share(loader)):
            optimizer.zero_grad()
            scaler.scale(model(batch).square().mean()).backward()
            scaler.step(optimizer)
            scheduler.step()
            if step == 0:
                assert_active_patches_are_documented()
                assert len(patches.active()) > 30
                assert optimizer.stats()["loss"] > 0
                if error:
                    raise error

    before = attributes(model, plain)
    for ending in ("with", "close", "raise"):
        with contextlib.suppress(KeyError), contextlib.ExitStack() as stack:
            optimizer = distribute(model, plain, method=ADPSGD(), out=out / ending, timeout=120)
            if ending != "close":
                stack.enter_context(optimizer)
            train(optimizer, KeyError if ending == "raise" else None)
            if ending == "close":
                optimizer.close()
        after = attributes(model, plain)
        assert [key for key, value in before.items() if after.get(key) is not value] == []
        assert not patches.active()
        assert [name for name, value in vars(model).items() if hasattr(value, "__func__")] == []
    destroy_group()


@pytest.mark.slow
def test_distribute_restores_every_patched_attribute_even_after_an_exception(tmp_path):
    assert_fine(run_ranks(train_and_compare, 2, tmp_path))
