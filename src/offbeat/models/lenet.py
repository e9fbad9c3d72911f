"""LeNets for small square images."""

from collections import OrderedDict

from torch import nn


def _output_pixels(padded_size: int) -> int:
    """Return the pixels left after two 5x5 convolutions, each followed by 2x2 pooling."""
    return (((padded_size - 4) // 2 - 4) // 2) ** 2


def lenet5(
    channels: int = 1, classes: int = 10, *, padding: int = 2, padded_size: int = 32
) -> nn.Sequential:
    """LeNet-5 with ReLUs and max-pooling: (N, channels, p, p) to logits (N, classes).

    p is `padded_size` - 2 * `padding`. With the default arguments, it has 61,706 parameters.
    The layers' sizes are those of LeCun, Bottou, Bengio, Haffner (1998), figure 2.
    Differences: ReLU replaces tanh, max-pooling replaces learned subsampling, the second
    convolution uses all input channels, and the last layer is linear.
    """
    return _lenet(channels, classes, padding, padded_size, widths=(6, 16, 120, 84))


def course_lenet(
    channels: int = 3,
    classes: int = 100,
    *,
    padding: int = 0,
    padded_size: int = 32,
    width: int = 64,
) -> nn.Sequential:
    """The wide LeNet of course projects on CIFAR: (N, channels, p, p) to logits (N, classes).

    p is `padded_size` - 2 * `padding`. Both convolutions have `width` channels, and the hidden
    linear layers have 6 and 3 times as many units. With the default arguments, which suit
    CIFAR-100, it has 815,332 parameters.
    """
    widths = (width, width, 6 * width, 3 * width)
    return _lenet(channels, classes, padding, padded_size, widths)


def _lenet(
    channels: int, classes: int, padding: int, padded_size: int, widths: tuple[int, int, int, int]
) -> nn.Sequential:
    """Build a LeNet. `widths` has the sizes of the two convolutions and the two hidden layers."""
    filters1, filters2, units1, units2 = widths
    return nn.Sequential(
        OrderedDict(
            conv1=nn.Conv2d(channels, filters1, 5, padding=padding),
            relu1=nn.ReLU(),
            pool1=nn.MaxPool2d(2),
            conv2=nn.Conv2d(filters1, filters2, 5),
            relu2=nn.ReLU(),
            pool2=nn.MaxPool2d(2),
            flatten=nn.Flatten(),
            linear1=nn.Linear(filters2 * _output_pixels(padded_size), units1),
            relu3=nn.ReLU(),
            linear2=nn.Linear(units1, units2),
            relu4=nn.ReLU(),
            linear3=nn.Linear(units2, classes),
        )
    )
