"""An SGP variant with which the `topology` study measures the effect of averaging the models."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from ..core.method import Holder, ModelLost
from ..methods.sgp import StochasticGradientPush


@dataclass(frozen=True, kw_only=True)
class LastWorkerSGP(StochasticGradientPush):
    """SGP that evaluates the last worker's model instead of the mean. Training is unchanged.

    Worker 0 is unsuitable because, as the hub of a star, it holds the mean after every round.
    """

    supports_replicas: ClassVar[bool] = False

    def model(self, nodes: Sequence[Holder]) -> Tensor:
        if not nodes:
            raise ModelLost("no worker is left")
        return self.worker_model(max(nodes, key=lambda node: node.rank))
