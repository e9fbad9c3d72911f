"""Rules for scaling the learning rate with the batch size."""

from __future__ import annotations

import math


def linear_scaling(lr: float, *, batch_size: int, base_batch_size: int) -> float:
    """Return lr * batch_size / base_batch_size, the rule for SGD with momentum and for LARS.

    Reference: Goyal et al., "Accurate, large minibatch SGD: training ImageNet in 1 hour", 2017.
    """
    return lr * _batch_size_ratio(batch_size, base_batch_size)


def square_root_scaling(lr: float, *, batch_size: int, base_batch_size: int) -> float:
    """Return lr * sqrt(batch_size / base_batch_size), the rule for LAMB and Adam.

    Reference: You et al., "Large batch optimization for deep learning: training BERT in 76
    minutes", ICLR 2020.
    """
    return lr * math.sqrt(_batch_size_ratio(batch_size, base_batch_size))


def _batch_size_ratio(batch_size: int, base_batch_size: int) -> float:
    if batch_size < 1 or base_batch_size < 1:
        raise ValueError(
            f"batch sizes {batch_size} and {base_batch_size} must both be at least 1 sample"
        )
    return batch_size / base_batch_size
