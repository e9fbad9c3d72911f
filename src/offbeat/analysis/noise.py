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
        # `mean` is the gradient over all batches. The squared deviations weight each batch by its
        # `precision`, the inverse of its relative variance. Welford's algorithm sums them in one
        # pass, around `pivot`, the mean with those weights. Without class weights, `precision` is
        # the batch's number of samples, and `pivot` equals `mean`.
        mean, pivot = torch.zeros_like(f.center), torch.zeros_like(f.center)
        squared_deviations, total_weight, total_precision = 0.0, 0.0, 0.0
        samples, batch_count = 0.0, 0
        for batch in f.batch_means(f.center):
            gradient = f.differentiate(batch.value.sum())
            total_weight += batch.weight  # The denominator of the batch's mean loss.
            samples += batch.count
            batch_count += 1
            mean.lerp_(gradient, batch.weight / total_weight)
            precision, deviation = batch.weight**2 / batch.count, gradient - pivot
            weighted_square = float(deviation.square().sum()) * precision
            squared_deviations += weighted_square * total_precision / (total_precision + precision)
            total_precision += precision
            pivot.add_(deviation, alpha=precision / total_precision)
    if batch_count < 2:
        raise ValueError("the gradient noise scale needs at least 2 batches; use smaller batches")
    # Shift the sum, so that the deviations are from `mean` instead of `pivot`.
    squared_deviations += total_precision * float((pivot - mean).square().sum())
    variance = squared_deviations * (samples / total_weight) ** 2 / (batch_count - 1)
    # Subtract the part of the mean's squared norm that is due to sampling noise.
    signal = max(float(mean.square().sum()) - (1 - fraction) * variance / samples, 0.0)
    scale = variance / signal if signal else math.inf
    return GradientNoise(variance=variance, squared_norm=signal, scale=scale)
