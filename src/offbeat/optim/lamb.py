"""The LAMB optimizer."""

# pyright: reportPrivateImportUsage=false
# torch does not declare its _foreach functions as exports, although its own optimizers use them.

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from .layerwise import Adapt, Layerwise, clamp_to_bounds, norms, trust_ratios


class LAMB(Layerwise):
    """LAMB: the Adam update with weight decay, rescaled to the norm of each layer.

    For each tensor x with gradient g at step t:

        m <- beta1 m + (1 - beta1) g
        v <- beta2 v + (1 - beta2) g^2
        r = m' / (sqrt(v') + eps)
        x <- x - lr phi(||x||) / ||r + lambda x|| (r + lambda x)

    m' = m / (1 - beta1^t) and v' = v / (1 - beta2^t), or m and v without `bias_correction`.
    lambda is `weight_decay`; phi(z) = z, or min(max(z, lower), upper) with `norm_bounds`. The ratio
    is 1 if either of its terms is 0. Tensors excluded by `adapt` use ratio 1 and lambda = 0, which
    gives the Adam update.

    LAMB needs a learning rate warm-up. The paper uses `offbeat.schedule.Polynomial`, with
    `square_root_scaling` for larger batches.

    Args:
        params: Iterable of parameters to optimize, or dicts defining parameter groups.
        lr: Learning rate: the norm of a layer's update relative to the norm of the layer.
        betas: Decay factors for m and v, in [0, 1).
        eps: Term added to the square root for numerical stability.
        weight_decay: Weight decay, included in the trust ratio.
        bias_correction: Whether to correct the bias of m and v. The published paper does; the
            mid-2019 preprint does not.
        norm_bounds: Lower and upper bounds of phi. If None, phi is the identity.
        adapt: Which tensors use the trust ratio and weight decay. "matrices" selects tensors with
            at least two dimensions, which excludes biases and normalization weights.

    Reference: You et al., "Large batch optimization for deep learning: training BERT in 76
    minutes", ICLR 2020, algorithm 2.

    Differences: excluding biases and normalization weights, and using ratio 1 for zero norms, are
    common practice but not part of the published algorithm. timm's Lamb first clips the global
    gradient norm to 1, has no phi, and skips the trust ratio when weight decay is 0.
    """

    supports_replicas: ClassVar[bool] = True

    def __init__(
        self,
        params: ParamsT,
        lr: float = 0.001,
        *,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-6,
        weight_decay: float = 0.01,
        bias_correction: bool = True,
        norm_bounds: tuple[float, float] | None = None,
        adapt: Adapt = "matrices",
    ) -> None:
        defaults = {
            "lr": lr,
            "betas": betas,
            "eps": eps,
            "weight_decay": weight_decay,
            "bias_correction": bias_correction,
            "norm_bounds": norm_bounds,
            "adapt": adapt,
        }
        super().__init__(params, defaults)

    def _update_with_trust_ratio(
        self, parameters: list[Tensor], gradients: list[Tensor], group: Mapping[str, Any]
    ) -> None:
        means, denominators, factors = self._update_moments(parameters, gradients, group)
        directions = list(torch._foreach_mul(parameters, group["weight_decay"]))
        torch._foreach_addcdiv_(directions, means, denominators, factors)  # r + lambda x
        phi = clamp_to_bounds(norms(parameters), group["norm_bounds"])  # One value per tensor.
        ratios = trust_ratios(phi, norms(directions))
        torch._foreach_addcmul_(parameters, directions, (-float(group["lr"]) * ratios).unbind())

    def _update_plain(
        self, parameters: list[Tensor], gradients: list[Tensor], group: Mapping[str, Any]
    ) -> None:
        means, denominators, factors = self._update_moments(parameters, gradients, group)
        lr = float(group["lr"])
        torch._foreach_addcdiv_(parameters, means, denominators, [-lr * f for f in factors])

    def _update_moments(
        self, parameters: list[Tensor], gradients: list[Tensor], group: Mapping[str, Any]
    ) -> tuple[list[Tensor], list[Tensor], list[float]]:
        """Update the moments, and return each tensor's m, denominator and factor.

        r = factor m / denominator. With c = 1 - beta^t, rewriting m' / (sqrt(v') + eps) as
        (sqrt(c2) / c1) m / (sqrt(v) + sqrt(c2) eps) saves two passes over the tensors.
        """
        if parameters[0].is_complex():
            raise RuntimeError("LAMB does not support complex parameters; use torch.view_as_real")
        beta1, beta2 = group["betas"]
        means = self._buffers("exp_avg", parameters)
        squares = self._buffers("exp_avg_sq", parameters)
        torch._foreach_lerp_(means, gradients, 1 - beta1)
        torch._foreach_mul_(squares, beta2)
        torch._foreach_addcmul_(squares, gradients, gradients, 1 - beta2)
        factors: list[float] = []
        epsilons: list[float] = []
        for parameter in parameters:
            state = self.state[parameter]
            state["step"] = state.get("step", 0) + 1
            correction1, correction2 = 1.0, 1.0
            if group["bias_correction"]:
                correction1, correction2 = 1 - beta1 ** state["step"], 1 - beta2 ** state["step"]
            factors.append(math.sqrt(correction2) / correction1)
            epsilons.append(math.sqrt(correction2) * group["eps"])
        denominators = torch._foreach_sqrt(squares)
        torch._foreach_add_(denominators, epsilons)
        return means, list(denominators), factors
