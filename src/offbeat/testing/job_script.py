"""The training script that `jobs.check_job` starts on each rank, for `offbeat doctor`.

It trains once and prints `TRAINED_MESSAGE`. It then trains again until rank 1 raises, which must
end the whole job. A rank that hangs prints its stacks and exits through `faulthandler`.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

from ..core.method import Method
from ..real.loop import distribute
from .jobs import ERROR, JOB_METHODS, TRAINED_MESSAGE, backend_for

EPOCHS, STEPS = 2, 12
EXIT_TIMEOUT_SECONDS = 30
"""Seconds within which an exception must end the job."""


def train(device: torch.device, method: Method | None, *, fails: bool) -> None:
    """Train with `distribute`, or with DDP if there is no method. If `fails`, rank 1 raises."""
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = nn.Sequential(nn.PReLU(), nn.Linear(32, 64), nn.BatchNorm1d(64), nn.Linear(64, 32))
    torch.manual_seed(rank)
    inputs, losses = torch.randn(64, 32).to(device), list[float]()
    model = model.to(device) if method else nn.parallel.DistributedDataParallel(model.to(device))
    sgd = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
    context = distribute(model, sgd, method=method) if method else contextlib.nullcontext(sgd)
    with context as optimizer:
        for epoch in range(EPOCHS):
            total = torch.zeros((), device=device)
            for step in range(STEPS):
                if fails and step == STEPS // 2:
                    faulthandler.dump_traceback_later(
                        EXIT_TIMEOUT_SECONDS * (1 if rank == 1 else 2), exit=True
                    )
                    if rank == 1:
                        raise RuntimeError(ERROR)
                time.sleep(0.01 * rank)  # Make the lower ranks wait in the collectives below.
                loss = (model(inputs) - inputs).square().mean()
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                total += loss.detach()
            dist.all_reduce(total)
            losses.append(total.item())
            if rank == 0 and epoch == 0:
                optimizer.state_dict()  # This must not hang while the others are in the barrier.
            dist.barrier()
    if not losses[-1] < losses[0]:
        raise RuntimeError(f"the loss did not fall: {losses}")


def main(device_type: str, method_name: str, limit: str) -> None:
    """Run one rank for at most `limit` seconds. Under `offbeat launch`, `method_name` is ""."""
    faulthandler.dump_traceback_later(float(limit), exit=True)
    device, method = torch.device(device_type), JOB_METHODS.get(method_name)
    if device_type != "cpu":
        index = int(os.environ["LOCAL_RANK"]) % torch.accelerator.device_count()
        torch.accelerator.set_device_index(device := torch.device(device_type, index))
    dist.init_process_group(backend_for(device_type, int(os.environ["WORLD_SIZE"])))
    train(device, method, fails=False)
    print(TRAINED_MESSAGE, flush=True)
    dist.barrier()
    train(device, method, fails=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
