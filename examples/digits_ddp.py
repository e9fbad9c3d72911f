"""A plain DistributedDataParallel script that needs no download. It does not import offbeat.

torchrun --nproc-per-node 4 examples/digits_ddp.py
offbeat launch --nproc-per-node 4 --balance-batches examples/digits_ddp.py

It sleeps for each sample to imitate a larger model, and half of the ranks are twice as slow.
Leaving those out gains nothing, as `torchrun --nproc-per-node 2` with `--slowdown 1` shows.
"""

import argparse
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, random_split

parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--lr", type=float, default=3e-3)
parser.add_argument("--step-seconds", type=float, default=0.025, help="of the fast ranks")
parser.add_argument("--slowdown", type=float, default=2, help="of the second half of the ranks")
args = parser.parse_args()

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
step_seconds = args.step_seconds * (args.slowdown if rank >= size // 2 else 1)

torch.manual_seed(0)
images, labels = load_digits(return_X_y=True)
digits = TensorDataset(torch.tensor(images / 16).float(), torch.tensor(labels))
train, test = random_split(digits, [0.8, 0.2])
sampler = DistributedSampler(train)
loader = DataLoader(train, batch_size=16, sampler=sampler)

network = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
model = DistributedDataParallel(network)
optimizer = torch.optim.Adam(model.parameters(), args.lr)

start = time.monotonic()
for epoch in range(args.epochs):
    sampler.set_epoch(epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = F.cross_entropy(model(inputs), targets)
        time.sleep(step_seconds * len(inputs) / loader.batch_size)
        loss.backward()
        optimizer.step()
dist.barrier()

if rank == 0:
    inputs, targets = test[:]
    accuracy = (network(inputs).argmax(1) == targets).float().mean()
    print(f"trained in {time.monotonic() - start:.1f} s, test accuracy {accuracy:.1%}")
dist.destroy_process_group()
