"""A character-level GPT for plain DistributedDataParallel. It does not import offbeat.

torchrun --nproc-per-node 2 examples/gpt_ddp.py --text input.txt
offbeat launch --nproc-per-node 2 --method LocalSGD examples/gpt_ddp.py --text input.txt

With --checkpoint, rank 0 saves at each evaluation, and a later run with more --steps resumes.
"""

import argparse
import os
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel


class Layer(nn.Module):
    def __init__(self, width: int, heads: int = 4) -> None:
        super().__init__()
        self.heads, self.norm = heads, nn.LayerNorm(width)
        self.qkv, self.merge = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:  # (batch, length, width)
        qkv = self.qkv(self.norm(x)).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(*qkv, is_causal=True)
        x = x + self.merge(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(nn.Module):
    def __init__(self, vocabulary: int, length: int, width: int, layers: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Parameter(0.02 * torch.randn(length, width))
        self.layers = nn.Sequential(*(Layer(width) for _ in range(layers)), nn.LayerNorm(width))
        self.head = nn.Linear(width, vocabulary, bias=False)
        self.head.weight = nn.init.normal_(self.tokens.weight, std=0.02)

    def forward(self, windows: torch.Tensor) -> torch.Tensor:
        """Return the mean loss of next-character prediction on windows (batch, length + 1)."""
        logits = self.head(self.layers(self.tokens(windows[:, :-1]) + self.positions))
        return F.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())


def sample(data: torch.Tensor, count: int, length: int, seed: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    starts = torch.randint(len(data) - length, (count, 1), generator=generator)
    return data[starts + torch.arange(length + 1)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--text", type=Path, required=True, help="such as Tiny Shakespeare")
    parser.add_argument("--checkpoint", type=Path)
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--evaluate-every", type=int, default=100)
    parser.add_argument("--accumulate", type=int, default=2, help="batches of 8 per step")
    parser.add_argument("--length", type=int, default=32)
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--layers", type=int, default=2)
    args = parser.parse_args()

    device = torch.device("cpu")
    if torch.cuda.is_available():
        torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    rank, size = dist.get_rank(), dist.get_world_size()

    characters = torch.frombuffer(bytearray(args.text.read_bytes()), dtype=torch.uint8)
    alphabet, data = characters.unique(return_inverse=True)
    train, held_out = data.to(device).tensor_split([len(data) * 9 // 10])

    torch.manual_seed(0)
    model = GPT(len(alphabet), args.length, args.width, args.layers).to(device)
    matrices, vectors = ([p for p in model.parameters() if p.ndim == n] for n in (2, 1))
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, lr=3e-3, betas=(0.9, 0.95))
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=10)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    if args.checkpoint and args.checkpoint.exists():
        for name, state in torch.load(args.checkpoint, map_location=device).items():
            parts[name].load_state_dict(state)
    wrapped = DistributedDataParallel(model)

    def evaluate(step: int) -> None:
        with torch.no_grad():
            loss = model(sample(held_out, 128, args.length, seed=0))
        print(f"step {step}: held-out loss {loss:.4f}", flush=True)

    if rank == 0:
        evaluate(scheduler.last_epoch)
    for step in range(scheduler.last_epoch + 1, args.steps + 1):
        batches = sample(train, 8 * args.accumulate, args.length, step * size + rank).split(8)
        for windows in batches:
            with nullcontext() if windows is batches[-1] else wrapped.no_sync():
                (wrapped(windows) / args.accumulate).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        if rank == 0 and (step % args.evaluate_every == 0 or step == args.steps):
            evaluate(step)
            if args.checkpoint:
                states = {name: part.state_dict() for name, part in parts.items()}
                torch.save(states, partial := args.checkpoint.with_suffix(".partial"))
                partial.replace(args.checkpoint)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
