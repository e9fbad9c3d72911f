"""Train LeNet on torchvision's CIFAR-100 with Local SGD, on a GPU if there is one.

python examples/cifar100_local_sgd.py [EPOCHS]
"""

import sys
from functools import partial

import torch
from torch import nn
from torchvision import datasets, transforms

import offbeat


def lenet() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(3, 64, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(64, 64, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()),
        *(nn.Linear(1600, 384), nn.ReLU(), nn.Linear(384, 192), nn.ReLU(), nn.Linear(192, 100)),
    )


fixed = [transforms.ToTensor(), transforms.Normalize((0.507, 0.487, 0.441), (0.267, 0.256, 0.276))]
augmentations = [transforms.RandomCrop(32, padding=4), transforms.RandomHorizontalFlip()]
cifar100 = partial(datasets.CIFAR100, "data", download=True)
problem = offbeat.problems.Supervised(
    model_factory=lenet,
    train=cifar100(train=True, transform=transforms.Compose(augmentations + fixed)),
    test=cifar100(train=False, transform=transforms.Compose(fixed)),
    loss_function=nn.CrossEntropyLoss(),
    batch_size=64,
)
run = offbeat.simulate(
    offbeat.methods.LocalSGD(local_steps=8),
    problem,
    cluster=offbeat.Cluster(workers=4),
    optimizer=partial(torch.optim.SGD, lr=0.03, momentum=0.9, weight_decay=4e-4),
    schedule=offbeat.schedule.Cosine(),
    budget=offbeat.Budget(epochs=float(sys.argv[1]) if len(sys.argv) > 1 else 30),
    partition=offbeat.problems.IID(reshuffle=True),
    device="cuda" if torch.cuda.is_available() else "cpu",
)
print(f"test accuracy {run.metrics[-1].accuracy:.1%} after {run.metrics[-1].epoch:.0f} epochs")
