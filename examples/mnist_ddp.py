"""A small CNN on MNIST for plain DistributedDataParallel. It does not import offbeat.

torchrun --nproc-per-node 4 examples/mnist_ddp.py --data-dir mnist
offbeat launch --nproc-per-node 4 --balance-batches examples/mnist_ddp.py --data-dir mnist

Add `--step-seconds 0.05 0.05 0.1 0.1` to imitate a cluster with two slower machines, which balanced
batches help. With `--step-seconds 0.05 0.05 0.05 0.05 --stall-seconds 0.5`, equal machines stall
at random; for those, launch with `--method AsyncSGD --share-batches`.
"""

import argparse
import gzip
import random
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

BATCH_SIZE, LEARNING_RATE = 64, 1e-3
STALL_PROBABILITY = 0.05


def cnn() -> nn.Sequential:
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 5), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Conv2d(16, 32, 5), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(512, 128), nn.ReLU(), nn.Linear(128, 10)),
    )


def mnist(folder: Path, split: str, limit: int | None = None) -> TensorDataset:
    def read(name: str, header: int) -> torch.Tensor:
        content = gzip.decompress((folder / f"{split}-{name}-ubyte.gz").read_bytes())
        return torch.frombuffer(bytearray(content[header:]), dtype=torch.uint8)

    images = read("images-idx3", 16).view(-1, 1, 28, 28)[:limit] / 255
    return TensorDataset((images - 0.1307) / 0.3081, read("labels-idx1", 8)[:limit].long())


def pad_steps(first_layer: nn.Module, seconds: float, stall: float, seed: int) -> None:
    """Sleep at the end of the backward pass, so that both passes take `seconds` per full batch."""
    end, generator = 0.0, random.Random(seed)

    def before_forward(module: nn.Module, inputs: tuple[torch.Tensor]) -> None:
        nonlocal end
        end = time.monotonic() + seconds * len(inputs[0]) / BATCH_SIZE
        end += stall if generator.random() < STALL_PROBABILITY else 0

    first_layer.register_forward_pre_hook(before_forward)
    first_layer.weight.register_hook(lambda _: time.sleep(max(0.0, end - time.monotonic())))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--data-dir", type=Path, required=True, help="has MNIST's four .gz files")
    parser.add_argument("--limit", type=int, help="maximum number of images")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--step-seconds", type=float, nargs="+", help="one value per rank")
    parser.add_argument("--stall-seconds", type=float, default=0, help="added to 5%% of the steps")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    train = mnist(args.data_dir, "train", args.limit)
    sampler = DistributedSampler(train, seed=args.seed)
    loader = DataLoader(train, BATCH_SIZE, sampler=sampler)

    torch.manual_seed(args.seed)
    model = DistributedDataParallel(network := cnn())
    optimizer = torch.optim.Adam(model.parameters(), LEARNING_RATE)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs * len(loader))
    if args.step_seconds:
        pad_steps(network[0], args.step_seconds[rank], args.stall_seconds, 100 * args.seed + rank)

    dist.barrier()
    start = time.monotonic()
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        for images, labels in loader:
            optimizer.zero_grad()
            F.cross_entropy(model(images), labels).backward()
            optimizer.step()
            scheduler.step()
        dist.barrier()
    seconds = time.monotonic() - start

    if rank == 0:
        images, labels = mnist(args.data_dir, "t10k", args.limit).tensors
        with torch.no_grad():
            accuracy = (network(images).argmax(1) == labels).float().mean()
        print(f"trained in {seconds:.2f} s, test accuracy {accuracy:.2%}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
