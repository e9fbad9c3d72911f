"""The GPT of gpt_ddp.py, trained between sites that can fail and rejoin.

See docs/tutorials/between-sites.md. Without a launcher it trains alone.
"""

import argparse
import contextlib
from pathlib import Path

import torch
from gpt_ddp import GPT, sample

import offbeat
from offbeat.compression import E3M0

parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
parser.add_argument("--text", type=Path, required=True, help="such as Tiny Shakespeare")
parser.add_argument("--steps", type=int, default=5000)
parser.add_argument("--length", type=int, default=32)
parser.add_argument("--width", type=int, default=64)
parser.add_argument("--layers", type=int, default=2)
args = parser.parse_args()

characters = torch.frombuffer(bytearray(args.text.read_bytes()), dtype=torch.uint8)
alphabet, data = characters.unique(return_inverse=True)
train, held_out = data.tensor_split([len(data) * 9 // 10])

torch.manual_seed(0)
model = GPT(len(alphabet), args.length, args.width, args.layers)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, betas=(0.9, 0.95))

# The method that `offbeat plan` printed.
method = offbeat.methods.StreamingDiLoCo(
    min_workers=2,
    compressor=E3M0(),
    reduce_scatter=True,
    local_steps=100,
    fragments=1,
    overlap=5,
    mixing=0.0,
    outer_lr=0.8,
    outer_momentum=0.8,
    outer_warmup=8,
)

with contextlib.suppress(offbeat.TrainingFinished):  # This site may return after the end.
    with offbeat.distribute(model, optimizer, method=method) as optimizer:
        print(f"site {optimizer.rank} starts at step {optimizer.completed_steps}", flush=True)
        for step in range(optimizer.completed_steps, args.steps):
            seed = step * optimizer.world_size + optimizer.rank
            model(sample(train, 16, args.length, seed)).backward()
            optimizer.step()
            optimizer.zero_grad()

    with torch.no_grad():
        loss = model(sample(held_out, 128, args.length, seed=0))
    print(f"sites {optimizer.consensus_ranks}: held-out loss {loss:.4f}")
    torch.save(model.state_dict(), "model.pt")
