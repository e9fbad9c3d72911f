"""Run many test cases in one job of forked ranks, with DDP as the reference."""

import os
import sys
import traceback
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import AllReduceSGD
from tests.support.loop_ranks import destroy_group, rank_and_size, run_ranks


class Cases(list):
    """Functions `case(rank)` that run one after the other on every rank."""

    def __call__(self, case):
        self.append(case)
        return case

    def as_test(self, size):
        """Return one test that runs all cases. OFFBEAT_CASE selects cases by a substring."""

        def test(tmp_path):
            chosen = [case for case in self if os.environ.get("OFFBEAT_CASE", "") in case.__name__]
            assert chosen, f"OFFBEAT_CASE matches none of {[case.__name__ for case in self]}"
            ended = run_ranks(_run, size, tmp_path, chosen)
            if failed := [rank.output for rank in ended if rank.returncode]:
                pytest.fail("\n".join(dict.fromkeys(failed)), pytrace=False)

        return test


def _run(out, cases):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    os.chdir(out)
    rank, size = rank_and_size()
    dist.init_process_group(
        "gloo", f"file://{out}/store", timedelta(seconds=60), rank=rank, world_size=size
    )
    failures = 0
    for case in cases:
        try:
            case(rank)
        except Exception, pytest.fail.Exception:
            print(f"{case.__name__} failed:\n{traceback.format_exc()}", flush=True)
            failures += 1
        dist.barrier()
    destroy_group()
    sys.exit(failures)


def distribute(model, optimizer, method=None, **options):
    return offbeat.distribute(
        model, optimizer, method=method or AllReduceSGD(), timeout=60, **options
    )


def mlp(width=32, outputs=4):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, width), nn.Tanh(), nn.Linear(width, outputs))


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=1e-2, weight_decay=0.1)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def batch(rank, step):
    inputs = torch.randn(8, 16, generator=torch.Generator().manual_seed(10_000 * rank + step))
    return inputs, inputs[:, :4].argmax(1)


def backward(model, rank, step):
    inputs, targets = batch(rank, step)
    F.cross_entropy(model(inputs), targets).backward()


def train(model, optimizers, rank, steps=range(6), before_step=lambda: None):
    for step in steps:
        backward(model, rank, step)
        before_step()
        for optimizer in optimizers if isinstance(optimizers, list) else [optimizers]:
            optimizer.step()
            optimizer.zero_grad()


def flat(model):
    whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([p.detach().float().reshape(-1) for p in whole])


def assert_close(actual, expected, note=""):
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5, msg=lambda m: f"{note} {m}")


def is_same_on_all_ranks(tensor):
    gathered = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(gathered, tensor)
    return all(torch.equal(other, tensor) for other in gathered)


LOOP_METHODS = [
    method()
    for method in offbeat.methods.METHODS.values()
    if not (method.chooses_samples or method.shares_parameters or method.unequal_rounds)
]
