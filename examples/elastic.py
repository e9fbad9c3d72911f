"""DiLoCo that continues when a rank is killed, and lets the restarted rank rejoin.

offbeat store 127.0.0.1:29500 &
export MASTER_ADDR=127.0.0.1 MASTER_PORT=29500 WORLD_SIZE=3
for rank in 0 1 2; do RANK=$rank sh examples/restart.sh python examples/elastic.py & done
"""

import argparse
import sys

import torch
import torch.nn.functional as F
from torch import nn

import offbeat
from offbeat.methods import DiLoCo

parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
parser.add_argument("--steps", type=int, default=50_000)
parser.add_argument("--min-workers", type=int, default=2)
args = parser.parse_args()

torch.set_num_threads(1)
torch.manual_seed(0)
data = offbeat.problems.Digits().data()
model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)

method = DiLoCo(outer_lr=1.0, outer_momentum=0.7, min_workers=args.min_workers)
try:
    optimizer = offbeat.distribute(model, optimizer, method=method)
except offbeat.TrainingFinished:
    sys.exit(0)  # the other ranks finished while this one was restarting

with optimizer:
    print(f"rank {optimizer.rank} starts at step {optimizer.completed_steps}", flush=True)
    optimizer.register_state("scheduler", scheduler)  # a restarted rank copies a peer's state
    for step in range(optimizer.completed_steps, args.steps):
        generator = torch.Generator().manual_seed(step * optimizer.world_size + optimizer.rank)
        batch = torch.randint(len(data.train.inputs), (16,), generator=generator)
        F.cross_entropy(model(data.train.inputs[batch]), data.train.targets[batch]).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()

if optimizer.rank == min(optimizer.consensus_ranks):  # rank 0 may be gone
    accuracy = (model(data.test.inputs).argmax(dim=1) == data.test.targets).float().mean()
    print(f"ranks {optimizer.consensus_ranks}, test accuracy {accuracy:.1%}")
