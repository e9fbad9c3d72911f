"""Run many copies of an `nn.Sequential` as batched matrix products and grouped convolutions.

The copies are R replicas of a model, each with its own parameters, applied to k minibatches.

Activations are divided into G independent groups, as in a grouped convolution. With b samples,
flat features have shape (G, features, b) and images (b, G * channels, ...). G is k up to the first
layer with parameters, because replicas share their inputs, and k * R after it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ..tensors.conv_pool import conv_relu_pool, fusable_padding, is_customized
from ..tensors.parameters import trained_parameters

_ELEMENTWISE = (nn.Identity, nn.ReLU, nn.LeakyReLU, nn.ELU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid)
_POOLING = (nn.MaxPool2d, nn.AvgPool2d, nn.AdaptiveAvgPool2d)


def stackable_layers(module: nn.Module, dimensions: int) -> list[nn.Module] | None:
    """Return the layers for `forward`, or None if it cannot run this model.

    Args:
        dimensions: the number of dimensions of a batch of inputs.
    """
    if dimensions < 2 or any(map(is_customized, module.modules())):
        return None
    layers = list(_leaves(module))
    layer_parameters: list[Tensor | None] = []
    for layer in layers:
        if type(layer) is nn.Flatten and (layer.start_dim, layer.end_dim) == (1, -1):
            dimensions = 2
        elif not _is_supported(layer, dimensions):
            return None
        if isinstance(layer, nn.Linear | nn.Conv2d):
            layer_parameters += [layer.weight, layer.bias]
    # `forward` consumes the parameters in order, so they must be exactly those of these layers.
    trained = [id(parameter) for _, parameter in trained_parameters(module)]
    if dimensions != 2 or trained != [id(p) for p in layer_parameters if p is not None]:
        return None
    for i in range(len(layers) - 1):
        if type(layers[i]) is nn.ReLU and type(layers[i + 1]) is nn.MaxPool2d:
            # They commute, and pooling first leaves fewer values to rectify.
            layers[i], layers[i + 1] = layers[i + 1], layers[i]
    return layers


def forward(
    layers: Sequence[nn.Module], parameters: Sequence[Tensor], inputs: Tensor, *, fuse: bool = False
) -> Tensor:
    """Return outputs (k, R, b, features) for parameters (k, R, ...) and inputs (k, b, ...)."""
    groups, batch_size = inputs.shape[:2]
    num_batches, replicas = parameters[0].shape[:2]
    is_flat = inputs.ndim == 3
    x = inputs.mT if is_flat else inputs.transpose(0, 1).flatten(1, 2)
    remaining_parameters, pending_layers = iter(parameters), list(layers)
    while pending_layers:
        # `padding` is None unless the next three layers can run as one `conv_relu_pool`.
        padding = fusable_padding(pending_layers[:3]) if fuse else None
        layer = pending_layers.pop(0)
        if isinstance(layer, nn.Linear | nn.Conv2d):
            weight = next(remaining_parameters)
            bias = next(remaining_parameters).flatten() if isinstance(layer.bias, Tensor) else None
            if isinstance(layer, nn.Linear):
                x = _linear(x, weight, bias).view(num_batches * replicas, -1, batch_size)
            elif padding is None:
                x = _convolve(layer, x, weight, bias, groups)
            else:
                x = conv_relu_pool(x.contiguous(), weight.flatten(0, 2), bias, padding, groups)
                del pending_layers[:2]  # The fused operation also covered the ReLU and the pooling.
            groups = num_batches * replicas
        elif not isinstance(layer, nn.Flatten):
            x = layer.forward(x)  # Activation functions and pooling never mix groups.
        elif not is_flat:  # `Flatten` converts images to the layout of flat features.
            x, is_flat = x.reshape(batch_size, groups, -1).permute(1, 2, 0), True
    return x.unflatten(0, (num_batches, replicas)).mT


def _linear(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Apply one matrix per group. Replicas that share their inputs are rows of one matrix."""
    groups, features, _ = x.shape
    weight = weight.reshape(groups, -1, features)
    return weight.bmm(x) if bias is None else bias.reshape(groups, -1, 1).baddbmm(weight, x)


def _convolve(
    layer: nn.Conv2d, x: Tensor, weight: Tensor, bias: Tensor | None, groups: int
) -> Tensor:
    # PyTorch selects the kernel by the strides. Unlike `contiguous`, `to` sets them even
    # if there is only one channel.
    x = x.to(memory_format=torch.channels_last)
    weight = weight.flatten(0, 2).to(memory_format=torch.channels_last)
    return F.conv2d(x, weight, bias, layer.stride, layer.padding, layer.dilation, groups)


def _leaves(module: nn.Module) -> Iterator[nn.Module]:
    if type(module) is nn.Sequential:
        for child in module:
            yield from _leaves(child)
    else:
        yield module


def _is_supported(layer: nn.Module, dimensions: int) -> bool:
    if type(layer) is nn.Linear:
        return dimensions == 2
    if type(layer) is nn.Conv2d:
        return dimensions == 4 and layer.groups == 1 and layer.padding_mode == "zeros"
    return type(layer) in _ELEMENTWISE or (type(layer) in _POOLING and dimensions == 4)
