"""The LARS optimizer as defined in the original paper."""

# pyright: reportPrivateImportUsage=false
# torch does not declare its _foreach functions as exports, although its own optimizers use them.

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from .layerwise import Adapt, Layerwise, norms, trust_ratios


class LARS(Layerwise):
    """LARS: SGD with momentum and layer-wise adaptive learning rates.

    For each tensor w with gradient g:

        ratio = eta ||w|| / (||g|| + beta ||w||)
        v <- m v + lr ratio (g + beta w)
        w <- w - v

    eta is `trust_coefficient`, beta is `weight_decay` and m is `momentum`. A ratio that is 0 or
    undefined is replaced by 1. Tensors excluded by `adapt` use ratio 1 and beta = 0.

    By default, biases and normalization weights therefore take plain momentum steps at the global
    learning rate. A small `trust_coefficient` needs a large one, such as 10 in a short run with
    large batches. That can be too large for these tensors, and cost accuracy even after tuning.
    If so, pass `adapt="all"`, or raise `trust_coefficient` and lower `lr` by the same factor.

    Args:
        params: Iterable of parameters to optimize, or dicts defining parameter groups.
        lr: Global learning rate. The paper decays it to 0 with a polynomial of power 2.
        momentum: Momentum factor in [0, 1).
        weight_decay: Weight decay, included in the trust ratio.
        trust_coefficient: Bound on a layer's update relative to the norm of the layer.
        adapt: Which tensors use the trust ratio and weight decay. "matrices" selects tensors with
            at least two dimensions, which excludes biases and normalization weights.

    Reference: You, Gitman and Ginsburg, "Large batch training of convolutional networks", 2017,
    algorithm 1.

    Differences: excluding biases and normalization weights, and using ratio 1 for zero norms, are
    common practice but not part of the published algorithm. Without the latter, a zero tensor would
    never change. timm's Lars applies lr outside the momentum buffer, so a new learning rate also
    affects past gradients. It also adds eps = 1e-8 to the denominator, uses ratio 1 for a zero
    gradient even with weight decay, and skips the trust ratio when weight decay is 0.
    """

    supports_replicas: ClassVar[bool] = True

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1.0,
        *,
        momentum: float = 0.9,
        weight_decay: float = 0.0,
        trust_coefficient: float = 0.001,
        adapt: Adapt = "matrices",
    ) -> None:
        defaults = {
            "lr": lr,
            "momentum": momentum,
            "weight_decay": weight_decay,
            "trust_coefficient": trust_coefficient,
            "adapt": adapt,
        }
        super().__init__(params, defaults)

    def _update_with_trust_ratio(
        self, parameters: list[Tensor], gradients: list[Tensor], group: Mapping[str, Any]
    ) -> None:
        decay, lr = group["weight_decay"], float(group["lr"])
        eta, weight_norms = group["trust_coefficient"], norms(parameters)
        ratios = trust_ratios(eta * weight_norms, norms(gradients) + decay * weight_norms)
        velocities = self._buffers("momentum_buffer", parameters)
        directions = torch._foreach_add(gradients, parameters, alpha=decay) if decay else gradients
        torch._foreach_mul_(velocities, group["momentum"])
        torch._foreach_addcmul_(velocities, directions, (lr * ratios).unbind())
        torch._foreach_sub_(parameters, velocities)

    def _update_plain(
        self, parameters: list[Tensor], gradients: list[Tensor], group: Mapping[str, Any]
    ) -> None:
        velocities = self._buffers("momentum_buffer", parameters)
        torch._foreach_mul_(velocities, group["momentum"])
        torch._foreach_add_(velocities, gradients, alpha=float(group["lr"]))
        torch._foreach_sub_(parameters, velocities)
