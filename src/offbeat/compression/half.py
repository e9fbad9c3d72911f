"""16-bit floating-point compression."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import ClassVar, Literal

import torch
from torch import Tensor

from ..tensors.parameters import Layout
from ..util.arguments import check_choices
from ..util.fields import choices_from
from .compressor import Compressed, Compressor


def _floating_dtypes(_: Half) -> list[str]:
    dtypes = {name: item for name, item in vars(torch).items() if type(item) is torch.dtype}
    return [name for name, dtype in dtypes.items() if dtype.is_floating_point]


@dataclass(frozen=True, kw_only=True)
class Half(Compressor):
    """Round x to 16-bit floats, clamping values that are out of range.

    Args:
        dtype: "float16" has 11 significant bits up to 65504, "bfloat16" 8 bits up to 3e38.
            In Python, the name of any other floating dtype also works.
    """

    dtype: Literal["float16", "bfloat16"] = field(
        default="float16", metadata=choices_from(_floating_dtypes)
    )

    supports_replicas: ClassVar[bool] = True
    quantizes: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_choices(self)

    @property
    def needs_whole_vector(self) -> bool:
        return False

    def compress(self, x: Tensor, layout: Layout, rng: random.Random) -> Compressed:
        kind: torch.dtype = getattr(torch, self.dtype)
        largest = torch.finfo(kind).max
        # The empty `side` tells the receiver the original dtype.
        return Compressed(x.clamp(-largest, largest).to(kind), x.new_empty(0))

    def decompress(self, compressed: Compressed, layout: Layout) -> Tensor:
        return compressed.coded.to(compressed.side.dtype, copy=True)
