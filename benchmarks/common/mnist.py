"""Read MNIST into tensors, as a user's script would."""

from __future__ import annotations

import gzip
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

HELP = "has MNIST's four .gz files"


def read(folder: Path, split: str, count: int) -> tuple[Tensor, Tensor]:
    """Return the first images (count, 1, 28, 28), from 0 to 1, and labels of "train" or "t10k"."""

    def values(kind: str, header: int, size: int) -> Tensor:
        with gzip.open(folder / f"{split}-{kind}-ubyte.gz") as file:
            content = file.read(header + size)
        return torch.from_numpy(np.frombuffer(content, np.uint8, offset=header).copy())

    images = values("images-idx3", 16, count * 28 * 28).view(-1, 1, 28, 28)
    return images.float().div_(255), values("labels-idx1", 8, count).long()
