"""Asynchronous averaged SGD."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor

from ..core.method import Holder
from ..core.node import Node
from ..util.fields import FRACTIONAL
from .async_sgd import AsyncSGD


@dataclass
class Average:
    """A server's running mean of its parameters."""

    mean: Tensor | None = None
    """The mean (d,), or None before the first step."""


@dataclass(frozen=True, kw_only=True)
class AveragedAsyncSGD(AsyncSGD):
    """Asynchronous averaged SGD: the model is the mean of the server's iterates since step t_0.

        Server, on each gradient: x_{k+1} = x_k - lr * g_i(x_{k-tau})
        Then: xbar <- xbar + (x_{k+1} - xbar) / max(1, k + 1 - t_0)

    Workers receive x, never the mean xbar, so they compute the same gradients as in asynchronous
    SGD. The mean needs one pass over the data where x needs several, provided that the learning
    rate decays more slowly than 1/t (see `XuSchedule`) and t_0 is early in the pass.

    Args:
        start: t_0, the server step at which averaging starts. Until then, the mean equals x.

    Roles: worker, server. Messages: Push, Pull.
    Reference: You and Xu, "Improving training time of deep neural network with asynchronous
    averaged stochastic gradient descent", ISCSLP 2014; Xu, "Towards optimal one pass large scale
    learning with averaged stochastic gradient descent", 2011.
    Differences: uses Xu's average, which can start at any step. With multiple servers, each shard
    is averaged separately.
    """

    start: int = field(default=50, metadata=FRACTIONAL)

    serial: ClassVar[dict[str, Any] | None] = {"servers": 1, "start": 1_000_000}
    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.start < 0:
            raise ValueError(f"start is {self.start}; it must not be negative")

    async def serve(self, node: Node) -> None:
        await super().serve(node)
        average = node.state(Average)
        if average.mean is None:
            average.mean = node.parameters.clone()
        average.mean.lerp_(node.parameters, 1 / max(1, node.version - self.start))

    def vector_dtype(self, dtype: torch.dtype) -> torch.dtype:
        return torch.promote_types(dtype, torch.float32)  # A 16-bit running mean stalls.

    def part_of_model(self, server: Holder) -> Tensor:
        mean = server.state(Average).mean
        return server.parameters if mean is None else mean
