"""Estimate the gradient noise scale: the batch size at which noise and signal are equal."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import nn

from .objective import Batches, LossFunction, objective


@dataclass(frozen=True, kw_only=True)
class GradientNoise:
    """The noise and signal of the stochastic gradient.

    Args:
        variance: the trace of the covariance of one sample's gradient.
        squared_norm: the squared norm of the full gradient.
        scale: their ratio, the batch size at which noise and signal are equal. It is infinite if
            the full gradient cannot be distinguished from zero.
    """

    variance: float
    squared_norm: float
    scale: float


def gradient_noise_scale(
    model: nn.Module, loss_function: LossFunction, batches: Batches, *, fraction: float = 0.0
) -> GradientNoise:
    """Estimate the gradient noise scale from the variation between shuffled batches.

    Many small batches give the best estimate. With one target per token, the unit is tokens.

    Args:
        fraction: the fraction of the dataset that the batches cover; 0 for independent samples.
    """
    if not 0 <= fraction <= 1:
        raise ValueError(f"fraction must be between 0 and 1, not {fraction}")
    with objective(model, loss_function, batches) as f:
        mean, center = torch.zeros_like(f.center), torch.zeros_like(f.center)
        squares, denominator, weight_sum, samples, batch_count = 0.0, 0.0, 0.0, 0.0, 0
        for batch in f.batch_means(f.center):
            gradient = f.differentiate(batch.value.sum())
            denominator += batch.weight
            samples += batch.count
            batch_count += 1
            mean.lerp_(gradient, batch.weight / denominator)
            # Welford's algorithm sums the weighted squared deviations from `center` in one pass.
            # `weight` is that of a ratio estimator. Without class weights, it is the number of
            # samples, and `center` equals `mean`.
            weight, deviation = batch.weight**2 / batch.count, gradient - center
            squares += float(deviation.square().sum()) * weight * weight_sum / (weight_sum + weight)
            weight_sum += weight
            center.add_(deviation, alpha=weight / weight_sum)
    if batch_count < 2:
        raise ValueError("the gradient noise scale needs at least 2 batches; use smaller batches")
    # Shift the sum, so that the deviations are from `mean` instead of `center`.
    squares += weight_sum * float((center - mean).square().sum())
    variance = squares * (samples / denominator) ** 2 / (batch_count - 1)
    # Subtract the part of the mean's squared norm that is due to sampling noise.
    signal = max(float(mean.square().sum()) - (1 - fraction) * variance / samples, 0.0)
    scale = variance / signal if signal else math.inf
    return GradientNoise(variance=variance, squared_norm=signal, scale=scale)
