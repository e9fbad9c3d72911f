"""The C kernels of `vectors.py`. Each returns False if the caller must use PyTorch instead."""

from collections.abc import Sequence

from torch import Tensor

def scale(x: Tensor, factor: float, out: Tensor, /) -> bool:
    """out <- factor * x"""

def mix(x: Tensor, scale: float, add: Tensor, /) -> bool:
    """x <- scale * x + add, rounded once. Handles only small tensors."""

def descend(
    xs: list[Tensor],
    gradients: list[Tensor | None],
    velocities: list[Tensor | None] | None,
    lr: float,
    momentum: float,
    dampening: float,
    decay: float,
    nesterov: bool,
    width: int,
    /,
) -> bool:
    """Take an SGD step on small tensors, rounding like a PyTorch kernel with `width` lanes."""

def mean(terms: Sequence[Tensor], out: Tensor, /) -> bool:
    """out <- (((t_0 + t_1) + t_2) + ...) / n. `out` may alias t_0 or t_1."""

def concatenate(pieces: Sequence[Tensor], out: Tensor, /) -> bool:
    """Concatenate `pieces` into `out`."""

def all_finite(*tensors: Tensor) -> bool:
    """Return False if an element is not finite, or if a tensor is not supported."""
