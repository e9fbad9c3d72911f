"""The models and synthetic data of `speed.gpu`, in the shapes of MNIST, CIFAR and a corpus."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

Data = tuple[Tensor, Tensor]


class MLP(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.hidden = nn.Linear(784, 256)
        self.out = nn.Linear(256, 10)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(F.relu(self.hidden(x.flatten(1))))


class LeNet(nn.Module):
    """The network of the course projects on CIFAR-100."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(3, 64, 5)
        self.conv2 = nn.Conv2d(64, 64, 5)
        self.fc1 = nn.Linear(1600, 384)
        self.fc2 = nn.Linear(384, 192)
        self.fc3 = nn.Linear(192, 100)

    def forward(self, x: Tensor) -> Tensor:
        x = F.max_pool2d(F.relu(self.conv1(x)), 2)
        x = F.max_pool2d(F.relu(self.conv2(x)), 2).flatten(1)
        return self.fc3(F.relu(self.fc2(F.relu(self.fc1(x)))))


class Block(nn.Module):
    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)
        self.norm1 = nn.BatchNorm2d(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False)
        self.norm2 = nn.BatchNorm2d(outputs)
        self.skip: nn.Module = nn.Identity()
        if stride > 1:
            projection = nn.Conv2d(inputs, outputs, 1, stride, bias=False)
            self.skip = nn.Sequential(projection, nn.BatchNorm2d(outputs))

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.norm2(self.conv2(F.relu(self.norm1(self.conv1(x))))) + self.skip(x))


def resnet(widths: tuple[int, ...], depth: int) -> nn.Module:
    inputs = widths[0]
    layers = [nn.Conv2d(3, inputs, 3, 1, 1, bias=False), nn.BatchNorm2d(inputs), nn.ReLU()]
    for width in widths:
        layers.append(Block(inputs, width, width // inputs))
        layers += [Block(width, width, 1) for _ in range(depth - 1)]
        inputs = width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 10))


def resnet20() -> nn.Module:
    return resnet((16, 32, 64), 3)


def resnet18() -> nn.Module:
    return resnet((64, 128, 256, 512), 2)


class GPT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.token = nn.Embedding(65, 256)
        self.position = nn.Parameter(torch.zeros(128, 256))
        options = {"batch_first": True, "norm_first": True}
        layers = (nn.TransformerEncoderLayer(256, 4, 1024, 0.1, **options) for _ in range(4))
        self.layers = nn.ModuleList(layers)
        self.out = nn.Linear(256, 65)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(128))

    def forward(self, x: Tensor) -> Tensor:
        x = self.token(x) + self.position
        for layer in self.layers:
            x = layer(x, self.mask, is_causal=True)
        return self.out(x)


def cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(outputs.flatten(0, -2), targets.flatten())


def crop_and_flip(images: Tensor, labels: Tensor) -> Data:
    """Augment a batch with random numbers from its own device."""
    count, device = len(images), images.device
    steps = torch.arange(32, device=device)
    rows, columns = torch.randint(9, (2, count, 1), device=device) + steps
    columns = torch.where(torch.rand(count, 1, device=device) < 0.5, columns.flip(1), columns)
    padded = F.pad(images, (4, 4, 4, 4))
    each = torch.arange(count, device=device)
    crops = padded[each[:, None, None], :, rows[:, :, None], columns[:, None, :]]
    return crops.permute(0, 3, 1, 2).contiguous(), labels


def pictures(shape: tuple[int, ...], classes: int, count: int, seed: int) -> Data:
    templates = torch.randn(classes, shape[0], 4, 4, generator=torch.Generator().manual_seed(0))
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(classes, (count,), generator=generator)
    templates = F.interpolate(templates, shape[1:], mode="bilinear")
    return 0.15 * templates[labels] + torch.randn(count, *shape, generator=generator), labels


def text(count: int, seed: int) -> Data:
    steps = torch.randint(1, 4, (count, 129), generator=torch.Generator().manual_seed(seed))
    tokens = steps.cumsum(1) % 65
    return tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous()


class Workload(NamedTuple):
    """A model and its training. `data` takes the number of samples and a seed."""

    model: Callable[[], nn.Module]
    data: Callable[[int, int], Data]
    batch_size: int
    rate: float
    epochs: float = 2
    train_size: int = 50_000
    test_size: int = 10_000
    optimizer: Any = partial(torch.optim.SGD, momentum=0.9, weight_decay=4e-4)
    augment: Callable[[Tensor, Tensor], Data] | None = crop_and_flip


_MNIST = partial(pictures, (1, 28, 28), 10)
_CIFAR10 = partial(pictures, (3, 32, 32), 10)
_CIFAR100 = partial(pictures, (3, 32, 32), 100)
WORKLOADS = {
    "mlp": Workload(MLP, _MNIST, 32, 0.03, 2, 60_000, 10_000, torch.optim.SGD, None),
    "lenet": Workload(LeNet, _CIFAR100, 64, 0.003),
    "resnet20": Workload(resnet20, _CIFAR10, 128, 0.01),
    "resnet20b32": Workload(resnet20, _CIFAR10, 32, 0.03, epochs=1),
    "resnet18": Workload(resnet18, _CIFAR10, 128, 0.01),
    "gpt": Workload(GPT, text, 32, 0.0003, 2, 8_000, 800, torch.optim.AdamW, None),
}
