"""The cost of torchvision's CIFAR-100 with its usual transforms.

    python -m benchmarks.speed.cifar_batches [--device cuda]

On the CPU, this times the reading of one batch of 64, against a `DataLoader`. On a GPU, it times a
gradient of LeNet under asynchronous SGD, against other ways to augment. That figure is the
difference between a longer and a shorter run, so it leaves out set-up and evaluation.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset
from torchvision import transforms
from torchvision.datasets import CIFAR100, VisionDataset

import offbeat
from benchmarks.common import figures, gpu_workloads, options
from offbeat.problems import Data, DatasetSplit, Supervised, crop_and_flip
from offbeat.training.loading import BatchLoader

BATCH_SIZE = 64
STOCK, ON_GPU = "offbeat, the stock dataset", "offbeat, an augment that draws on the GPU"
Way = Callable[[int], object]
"""Processes a number of batches."""


def stock(images: torch.Tensor, labels: torch.Tensor) -> CIFAR100:
    """Return torchvision's CIFAR-100 with these images, without reading its files."""
    steps = [transforms.RandomCrop(32, padding=4), transforms.RandomHorizontalFlip()]
    steps += [transforms.ToTensor(), transforms.Normalize([0.5] * 3, [0.16] * 3)]
    dataset = CIFAR100.__new__(CIFAR100)
    VisionDataset.__init__(dataset, ".", transform=transforms.Compose(steps))
    dataset.data = (images * 40 + 128).clamp(0, 255).byte().numpy().transpose(0, 2, 3, 1)
    dataset.targets = labels.tolist()
    return dataset


def reading(dataset: CIFAR100) -> dict[str, Way]:
    split = DatasetSplit(dataset).to("cpu")
    loader = BatchLoader(Data(split, split, split), "cpu")
    batches = torch.randperm(len(dataset)).split(BATCH_SIZE)

    def with_data_loader(count: int) -> None:
        for _ in islice(DataLoader(dataset, BATCH_SIZE, shuffle=True), count):
            pass

    def with_offbeat(count: int) -> None:
        for seed, indices in enumerate(batches[:count]):
            loader.read(indices, seed)

    return {"DataLoader": with_data_loader, STOCK: with_offbeat}


def loop(dataset: CIFAR100, device: str, count: int) -> None:
    net = gpu_workloads.LeNet().to(device)
    optimizer = torch.optim.SGD(net.parameters(), 0.003, 0.9)
    for batch in islice(DataLoader(dataset, BATCH_SIZE, shuffle=True, pin_memory=True), count):
        inputs, targets = (tensor.to(device, non_blocking=True) for tensor in batch)
        F.cross_entropy(net(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.cuda.synchronize()


def simulate(count: int, device: str, **data: Any) -> None:
    fields = {"loss_function": F.cross_entropy, "batch_size": BATCH_SIZE}
    offbeat.simulate(
        offbeat.methods.AsyncSGD(),
        Supervised(model_factory=gpu_workloads.LeNet, **fields, **data),
        cluster=offbeat.Cluster(workers=8),
        optimizer=partial(torch.optim.SGD, lr=0.003, momentum=0.9),
        budget=offbeat.Budget(samples=count * BATCH_SIZE),
        evaluate_every=count * BATCH_SIZE,
        device=device,
    )


def training(dataset: CIFAR100, tensors: TensorDataset, device: str) -> dict[str, Way]:
    run = partial(simulate, device=device, test=TensorDataset(*tensors[:BATCH_SIZE]))
    return {
        "a loop over a DataLoader": partial(loop, dataset, device),
        STOCK: partial(run, train=dataset),
        "offbeat, crop_and_flip": partial(run, train=tensors, augment=crop_and_flip),
        ON_GPU: partial(run, train=tensors, augment=gpu_workloads.crop_and_flip),
    }


def milliseconds(way: Way, short: int, long: int) -> float:
    seconds: list[float] = []
    for count in short, long:
        began = time.perf_counter()
        way(count)
        seconds.append(time.perf_counter() - began)
    return 1e3 * (seconds[1] - seconds[0]) / (long - short)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--rounds", type=options.rounds, default=3)
    asked = parser.parse_args(arguments)
    short, long = (1, 4) if asked.quick else (128, 384)
    tensors = TensorDataset(*gpu_workloads.pictures((3, 32, 32), 100, BATCH_SIZE * long, 1))
    dataset = stock(*tensors.tensors)
    is_on_cpu = asked.device == "cpu"
    torch.set_num_threads(1)
    ways = reading(dataset) if is_on_cpu else training(dataset, tensors, asked.device)
    part = figures.Part(name="batches", title="Time per batch, ms")
    for way in ways.values():
        way(min(8, long))
    for name in [*ways] * asked.rounds:
        # offbeat's runs are so short that they need more gradients to stand out from set-up.
        factor = 1 if is_on_cpu or "DataLoader" in name else 8
        part.add(name, milliseconds(ways[name], short, long * factor))
    baseline, target = ("DataLoader", 0.1) if is_on_cpu else (ON_GPU, 1.3)
    part.compare(f"relative to {baseline}", part.median(STOCK) / part.median(baseline), target)
    figures.show([part])
    options.write({part.name: part.as_json()}, asked.out)


if __name__ == "__main__":
    main()
