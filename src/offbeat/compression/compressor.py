"""The compressor interface and the compressed message type."""

from __future__ import annotations

import math
import random
from abc import ABC, abstractmethod
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..core.messages import message
from ..tensors.parameters import Layout
from ..util.inherited_settings import InheritsSettings


@message
class Compressed:
    """The compressed representation of a vector (d,).

    Send it as it is, or as a field of your own message. Only the compressor can read it.
    """

    coded: Tensor  # the transmitted values or their codes
    side: Tensor  # data for decoding: indices, scales, norms or a seed; otherwise empty


class Compressor(InheritsSettings, ABC):
    """Base class for compressors of a vector (d,). Most are lossy.

    Q(x) denotes x after compression and decompression. Subclasses are frozen, keyword-only
    dataclasses.
    """

    supports_replicas: ClassVar[bool] = False
    """Whether compression is elementwise and deterministic; see `Method.supports_replicas`."""
    quantizes: ClassVar[bool] = False
    """Whether every element is sent, so that a mean can be compressed again with little loss."""

    def __init_subclass__(cls, **arguments: Any) -> None:
        super().__init_subclass__(**arguments)
        # Each subclass must declare this itself, instead of inheriting it.
        cls.supports_replicas = vars(cls).get("supports_replicas", False)

    @abstractmethod
    def compress(self, x: Tensor, layout: Layout, rng: random.Random) -> Compressed:
        """Compress `x` (d,), which follows `layout`. All randomness comes from `rng`."""

    @abstractmethod
    def decompress(self, compressed: Compressed, layout: Layout) -> Tensor:
        """Return Q(x) as a new vector (d,), bitwise identical on every node."""

    @property
    def needs_whole_vector(self) -> bool:
        """Whether compressing each shard of a vector separately would change the result."""
        return True

    @property
    def contracts(self) -> bool:
        """Whether E|Q(x) - x|^2 <= (1 - delta) |x|^2 for every x, with some delta > 0.

        Error feedback and CHOCO-SGD require this property to keep the compression error bounded.
        """
        return True


def kept_count(size: int, fraction: float) -> int:
    """Return k, the number of coordinates to keep. It is rounded up, so at least one is sent."""
    # The epsilon prevents floating-point error from rounding a whole number up.
    return min(size, math.ceil(size * fraction - 1e-9))


def require_fraction(fraction: float) -> None:
    """Raise ValueError unless 0 < fraction <= 1."""
    if not 0 < fraction <= 1:
        raise ValueError(f"fraction is {fraction:g}; it must be above 0 and at most 1")


def check_error_feedback(compressor: Compressor, *, enabled: bool) -> None:
    """Raise ValueError if error feedback is enabled for a compressor that does not contract."""
    if enabled and not compressor.contracts:
        raise ValueError(
            f"error feedback requires a contractive compressor, but got {compressor}; "
            "the error would grow without bound, so set error_feedback=False"
        )


def seeded_generator(seed: int) -> torch.Generator:
    """Return a seeded CPU generator, so that random draws are the same for every device."""
    return torch.Generator().manual_seed(seed)
