"""Vector arithmetic in C (`_vectors.c`), bitwise identical to PyTorch's.

After a gradient computation, the first call of a PyTorch operator takes 50 to 100 us even on a tiny
tensor, because its code has been evicted from the CPU caches. These kernels take half as long. They
also write vectors that are too large for the caches in half the time, with streaming stores.

Inputs that the kernels do not support fall back to PyTorch, as do all inputs if the package was
installed without a C compiler. PyTorch's rounding depends on the CPU, so on import, `mix` and the
SGD step are compared with PyTorch on sample data. A kernel whose result differs is not used.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from ..system.allocator import HUGE_FROM_BYTES, advise_huge_pages
from ..util.torch_private import fused_sgd

try:
    from . import _vectors
except ImportError:  # Installed without a C compiler.
    _vectors = None
if not hasattr(_vectors, "all_finite"):  # An editable install that has not been rebuilt.
    _vectors = None

MEAN_BLOCK_ELEMENTS = 1 << 19
"""The number of elements that `mean_of` processes at a time, so that they stay in the cache."""
SMALL_BYTES = 1 << 16
"""The size in bytes up to which call overhead dominates the cost of a copy."""
LARGE = 16 << 20
"""The size in bytes from which a copy of a model is worth avoiding, or freeing between uses."""
_STACKED_COLUMNS = 1 << 14
"""The number of elements of each vector that `stacked_mean` stacks at a time."""


def new_vector(like: Tensor, size: int | None = None) -> Tensor:
    """Return an uninitialized vector like `like`. A large one takes few page faults to fill."""
    vector = like.new_empty(len(like) if size is None else size)
    is_plain = type(vector) is Tensor and vector.is_cpu and not vector.is_sparse
    if is_plain and vector.nbytes >= HUGE_FROM_BYTES:
        advise_huge_pages(vector.data_ptr(), vector.nbytes)
    return vector


def scaled(x: Tensor, factor: float, out: Tensor | None = None) -> Tensor:
    """Return `factor * x` in `out` or a new tensor."""
    if out is None:
        out = torch.empty_like(x)
    if _vectors is None or not _vectors.scale(x, factor, out):
        torch.mul(x, factor, out=out)
    return out


def copy_into(out: Tensor, x: Tensor) -> None:
    """Copy a vector (d,) without autograd. The version counter of `out` may stay unchanged."""
    if _vectors is None or out.nbytes > SMALL_BYTES or not _vectors.concatenate((x,), out):
        out.copy_(x.detach())


class Cloner:
    """Clones small vectors into tensors that were allocated ahead, many at a time.

    Between Python callbacks PyTorch's dispatcher and allocator are no longer in the CPU's caches,
    which makes an isolated `clone` several times slower than one in a loop.
    """

    AHEAD = 32
    MAX_SIZES = 16
    """The number of distinct vector lengths for which spare tensors are kept."""

    def __init__(self) -> None:
        self._spare: dict[int, list[Tensor]] = {}

    def clone(self, x: Tensor) -> Tensor:
        if _vectors is not None and type(x) is Tensor and x.ndim == 1 and not x.requires_grad:
            # Concatenating a single piece copies it, without calling PyTorch.
            spare = self._spare.get(x.numel()) or self._allocate(x)
            if spare and _vectors.concatenate((x,), spare[-1]):
                return spare.pop()
        return x.clone()

    def _allocate(self, x: Tensor) -> list[Tensor]:
        """Allocate `AHEAD` spare tensors like `x`, or return [] if `x` is not supported."""
        size = x.numel()
        has_room = size in self._spare or len(self._spare) < self.MAX_SIZES
        is_plain = x.is_cpu and x.dtype is torch.float32 and x.layout is torch.strided
        if not (has_room and is_plain and 4 * size <= SMALL_BYTES):
            return []
        self._spare[size] = [torch.empty_like(x) for _ in range(self.AHEAD)]
        return self._spare[size]


def mix(x: Tensor, scale: float, add: Tensor) -> None:
    """x <- scale * x + add."""
    if _mix is None or not _mix(x, scale, add):
        # One fused pass, because memory bandwidth limits the speed for a large x.
        torch.add(add, x, alpha=scale, out=x)


def descend(
    xs: list[Tensor],
    gradients: list[Tensor | None],
    velocities: list[Tensor | None] | None,
    group: Mapping[str, Any],
) -> bool:
    """Take a step of `torch.optim.SGD` on all tensors, or change nothing and return False.

    Args:
        xs: the parameters, which are updated in place.
        velocities: the momentum buffers; None without momentum.
        group: the parameter group. Its `lr` must be a number, and `maximize` must be False.
    """
    width = _sgd_widths.get(bool(group["fused"]))
    if _vectors is None or width is None:
        return False
    return _vectors.descend(
        xs,
        gradients,
        velocities,
        group["lr"],
        group["momentum"],
        group["dampening"],
        group["weight_decay"],
        group["nesterov"],
        width,
    )


def mean_of(terms: Sequence[Tensor], out: Tensor | None = None) -> Tensor:
    """Return (((t_0 + t_1) + t_2) + ...) / n in `out` or a new vector (d,), in one memory pass."""
    n = len(terms)
    first, second, *others = terms
    size = first.numel()
    if out is None:
        out = torch.empty_like(first)
    if _vectors is not None and _vectors.mean(terms, out):
        return out
    if size > MEAN_BLOCK_ELEMENTS and first.is_cpu:
        for start in range(0, size, MEAN_BLOCK_ELEMENTS):
            span = slice(start, start + MEAN_BLOCK_ELEMENTS)
            mean_of([term[span] for term in terms], out=out[span])
        return out
    torch.add(first, second, out=out)
    for other in others:
        out += other
    # For a power of two, multiplying is bitwise identical to dividing, and faster.
    is_power_of_two = n & (n - 1) == 0
    return out.mul_(1 / n) if is_power_of_two else out.div_(n)


def stacked_mean(vectors: Sequence[Tensor]) -> Tensor:
    """Return `torch.stack(vectors).mean(dim=0)` bitwise, without stacking large vectors (d,)."""
    first = vectors[0]
    # With several threads, splitting would change the rounding.
    is_large = first.nbytes * len(vectors) >= LARGE
    if not (is_large and first.is_cpu and torch.get_num_threads() == 1):
        return torch.stack(list(vectors)).mean(dim=0)
    mean = torch.empty_like(first)
    # PyTorch sums a tensor's last few columns in a different order. To round as it does on the
    # whole stack, merge the remainder into the last block instead of making a short one.
    starts = range(0, max(1, len(first) - _STACKED_COLUMNS), _STACKED_COLUMNS)
    for start, stop in pairwise([*starts, len(first)]):
        mean[start:stop] = torch.stack([vector[start:stop] for vector in vectors]).mean(dim=0)
    return mean


def concatenate(tensors: Sequence[Tensor], size: int, out: Tensor | None = None) -> Tensor:
    """Flatten and concatenate dense or sparse tensors into `out` or a new vector (size,).

    The result is always a copy, even of a single tensor.
    """
    if _vectors is not None:
        whole = new_vector(tensors[0], size) if out is None else out
        if _vectors.concatenate(tensors, whole):
            return whole
    dense = [tensor.to_dense() if tensor.is_sparse else tensor for tensor in tensors]
    return torch.cat([tensor.reshape(-1) for tensor in dense], out=out)


def are_finite(values: Tensor) -> bool:
    """Return whether no element is infinite or NaN."""
    if are_surely_finite((values,)):
        return True
    # A finite sum proves in one pass that all are finite. Any other may be an overflow.
    return math.isfinite(values.sum().item()) or bool(values.isfinite().all())


def are_surely_finite(tensors: Sequence[Tensor]) -> bool:
    """Check many tensors in one call. If this returns False, `are_finite` has to decide."""
    return _vectors is not None and _vectors.all_finite(*tensors)


def _matching_mix_kernel() -> Callable[[Tensor, float, Tensor], bool] | None:
    """Return the C kernel for `mix` if PyTorch also uses a fused multiply-add, as on most CPUs."""
    if _vectors is None:
        return None
    x, add = torch.linspace(0.1, 7, 67), torch.linspace(-3, 0.2, 67)
    expected = torch.add(add, x, alpha=1 / 3)
    return _vectors.mix if _vectors.mix(x, 1 / 3, add) and torch.equal(x, expected) else None


def _sgd_matches_pytorch(width: int, *, fused: bool) -> bool:
    """Return whether the C SGD step with `width` lanes matches PyTorch's step bitwise."""
    # Step each row as a tensor: 15 elements leave a partly filled register at any SIMD width. Use
    # many rows, because most elements round the same way even at the wrong width.
    for_torch = [torch.linspace(first, 2, 64 * 15).view(64, 15) for first in (0.1, -3, -1)]
    for_kernel = [values.clone() for values in for_torch]
    x, gradient, velocity = for_torch
    kernel_x, kernel_gradient, kernel_velocity = for_kernel
    if _vectors is None or not _vectors.descend(
        [*kernel_x], [*kernel_gradient], [*kernel_velocity], 1 / 3, 0.9, 0.3, 0.1, False, width
    ):
        return False
    if fused:
        if fused_sgd is None:
            return False
        fused_sgd(
            list(x),
            list(gradient),
            list(velocity),
            lr=1 / 3,
            momentum=0.9,
            dampening=0.3,
            weight_decay=0.1,
            nesterov=False,
            maximize=False,
            is_first_step=False,
        )
    else:
        velocity.mul_(0.9).add_(gradient.add(x, alpha=0.1), alpha=1 - 0.3)
        x.add_(velocity, alpha=-1 / 3)
    return all(map(torch.equal, for_kernel, for_torch))


def _matching_sgd_widths() -> dict[bool, int]:
    """Map SGD's `fused` option to the SIMD width at which the C step matches PyTorch, if any."""
    matching = {
        fused: [width for width in widths if _sgd_matches_pytorch(width, fused=fused)]
        for fused, widths in ((True, (16, 8, 4, 1)), (False, (1,)))
    }
    return {fused: widths[0] for fused, widths in matching.items() if widths}


_mix = _matching_mix_kernel()
_sgd_widths = _matching_sgd_widths()
