"""Image classification networks by name.

- `lenet5`: LeNet-5 with ReLU and max pooling.
- `course-lenet`: a wider LeNet: two 64-channel 5x5 convolutions and 1600-384-192 linear layers.
- `resnet8-gn`, `resnet20-gn`: CIFAR ResNets (He et al. 2016) with group norm; `-bn` has batch norm.
- `mlp`: one hidden layer of 64 units. `tanh-mlp`: two hidden layers of 200 tanh units.
"""

import math
from collections.abc import Callable
from typing import Literal

from torch import nn

from offbeat.models.lenet import course_lenet, lenet5
from offbeat.models.resnet import Norm, ResNet

ImageNetwork = Literal[
    "lenet5", "course-lenet", "resnet8-gn", "resnet20-gn", "resnet8-bn", "resnet20-bn", "mlp",
    "tanh-mlp",
]  # fmt: skip
"""The name of a network in `IMAGE_NETWORKS`."""

RESNET_WIDTH = 16
COURSE_LENET_WIDTH = 64
MLP_WIDTH = 64
TANH_WIDTH = 200


def image_network(
    name: ImageNetwork, shape: tuple[int, int, int], classes: int, width: int | None = None
) -> nn.Module:
    """Create a network for images of `shape` (channels, p, p), where p is 16, 28 or 32.

    `width` is the number of channels in the first layer: by default 16, or 64 for course-lenet.

    Raises:
        ValueError: if `width` is below 1, or is given for a network that has no such setting.
    """
    check_width(name, width)
    default = COURSE_LENET_WIDTH if name == "course-lenet" else RESNET_WIDTH
    return IMAGE_NETWORKS[name](shape, classes, default if width is None else width)


def check_width(name: ImageNetwork, width: int | None) -> None:
    """Raise ValueError if the network does not support `width`."""
    if width is None:
        return
    if name in ("lenet5", "mlp", "tanh-mlp"):
        raise ValueError(f"width applies only to ResNets and course-lenet, not to network {name}")
    if width < 1:
        raise ValueError(f"width must be at least 1, not {width}")


def _padding(shape: tuple[int, int, int]) -> dict[str, int]:
    """Return LeNet's padding arguments: 16x16 images are padded to 20x20, others to 32x32."""
    padded_size = 20 if shape[-1] == 16 else 32
    return {"padding": (padded_size - shape[-1]) // 2, "padded_size": padded_size}


def _resnet_builder(depth: int, norm: Norm) -> Callable[[tuple[int, int, int], int, int], ResNet]:
    return lambda shape, classes, width: ResNet(depth, shape[0], classes, width=width, norm=norm)


IMAGE_NETWORKS: dict[ImageNetwork, Callable[[tuple[int, int, int], int, int], nn.Module]] = {
    "lenet5": lambda shape, classes, width: lenet5(shape[0], classes, **_padding(shape)),
    "course-lenet": lambda shape, classes, width: course_lenet(
        shape[0], classes, width=width, **_padding(shape)
    ),
    "resnet8-gn": _resnet_builder(8, "group"),
    "resnet20-gn": _resnet_builder(20, "group"),
    "resnet8-bn": _resnet_builder(8, "batch"),
    "resnet20-bn": _resnet_builder(20, "batch"),
    "mlp": lambda shape, classes, width: nn.Sequential(
        nn.Flatten(),
        nn.Linear(math.prod(shape), MLP_WIDTH),
        nn.ReLU(),
        nn.Linear(MLP_WIDTH, classes),
    ),
    "tanh-mlp": lambda shape, classes, width: nn.Sequential(
        nn.Flatten(),
        nn.Linear(math.prod(shape), TANH_WIDTH),
        nn.Tanh(),
        nn.Linear(TANH_WIDTH, TANH_WIDTH),
        nn.Tanh(),
        nn.Linear(TANH_WIDTH, classes),
    ),
}
"""Functions that build a network from the image shape, the number of classes and the width."""
