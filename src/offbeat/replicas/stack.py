"""The layout of several replicas' parameters in one flat vector.

*Replicas* are R copies of a model with d parameters that train together in one simulation.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ..tensors.parameters import Layout


class Stack:
    """Stores each tensor of `single` with shape (R, *shape) in a vector of shape (R * d,).

    For two replicas of a weight and a bias, the order is weight 0, weight 1, bias 0, bias 1. A part
    that is cut at tensor boundaries, such as a server's shard, thus covers every replica equally.
    """

    def __init__(self, single: Layout, replicas: int) -> None:
        self.single = single
        self.replicas = replicas
        self.layout = Layout(single.names, tuple((replicas, *shape) for shape in single.shapes))

    def rows(self, vector: Tensor) -> Tensor:
        """Copy a stacked vector into a matrix (R, d)."""
        parts = zip(vector.split_with_sizes(self.layout.sizes), self.single.sizes, strict=True)
        return torch.cat([part.view(self.replicas, size) for part, size in parts], dim=1)

    def vector(self, rows: Tensor) -> Tensor:
        """Stack a matrix, or anything that broadcasts to (R, d), into a vector."""
        rows = rows.expand(self.replicas, self.single.size)
        return torch.cat([part.flatten() for part in rows.split_with_sizes(self.single.sizes, 1)])

    def spread(self, values: Sequence[float], like: Tensor) -> Tensor:
        """Return a tensor that broadcasts each replica's value to that replica's coordinates."""
        if len(set(values)) == 1:
            return like.new_tensor(values[0])
        return self.vector(like.new_tensor(values)[:, None])
