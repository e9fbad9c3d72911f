from collections.abc import Sequence

from torch import Tensor

def scale(x: Tensor, factor: float, out: Tensor, /) -> bool:
    """out <- factor * x"""

def mix(x: Tensor, scale: float, add: Tensor, /) -> bool:
    """x <- scale * x + add, rounded once; of small ones only."""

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
    """A step of SGD, of small ones only, as torch makes it that takes `width` numbers at a time."""

def mean(terms: Sequence[Tensor], out: Tensor, /) -> bool:
    """out <- (((t_0 + t_1) + t_2) + ...) / n; it may be t_0 or t_1."""

def join(pieces: Sequence[Tensor], out: Tensor, /) -> bool:
    """Copy them to `out`, one after the other."""

def all_finite(*tensors: Tensor) -> bool:
    """False if an element is not finite, or if a tensor is left to torch."""
