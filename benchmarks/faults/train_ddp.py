"""A plain DDP script that saves after each epoch and on SIGTERM. It does not import offbeat.

torchrun --nproc-per-node 2 train_ddp.py DATA EPOCHS
"""

import os
import signal
import sys
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

CHECKPOINT = "checkpoint.pt"


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def loss_of(model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return F.cross_entropy(model(inputs), targets, label_smoothing=0.1)


def main(data: str, epochs: int) -> None:
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    # Steps sleep to imitate a larger model. A lone rank must not finish before the other is back.
    step_seconds = 0.01 if size > 1 else 0.05
    dataset = TensorDataset(*torch.load(data))
    sampler = DistributedSampler(dataset)
    loader = DataLoader(dataset, batch_size=32, sampler=sampler)
    model = DistributedDataParallel(network())
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    if os.path.exists(CHECKPOINT):
        for name, state in torch.load(CHECKPOINT).items():
            parts[name].load_state_dict(state)

    def log(event: str) -> None:
        if rank == 0:
            print(f"[{event} {scheduler.last_epoch} {size} {time.time()}]", flush=True)

    def save(event: str) -> None:
        if rank == 0:
            torch.save({name: part.state_dict() for name, part in parts.items()}, f"{event}.tmp")
            os.replace(f"{event}.tmp", CHECKPOINT)
            log(event)

    def save_and_exit(*_: object) -> None:
        save("preempted")
        sys.exit(143)

    signal.signal(signal.SIGTERM, save_and_exit)
    has_stepped = False
    for epoch in range(scheduler.last_epoch, epochs):
        sampler.set_epoch(epoch)
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = loss_of(model, inputs, targets)
            time.sleep(step_seconds)
            loss.backward()
            optimizer.step()
            if not has_stepped:
                has_stepped = True
                log("started")
        scheduler.step()
        save("saved")
        dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
