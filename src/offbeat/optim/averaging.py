"""Polyak-Ruppert averaging with a delayed start, for PyTorch's `AveragedModel`."""

# pyright: reportPrivateImportUsage=false
# torch exports its _foreach functions, which its own optimizers are made of, without naming them.

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

Averaging = Callable[[Sequence[Tensor], Sequence[Tensor], Tensor | int], None]


def polyak(start: int = 0) -> Averaging:
    """Return a `multi_avg_fn` for `AveragedModel` that averages the iterates after step `start`.

    At step t = 1, 2, ...:

        mean <- mean + (x - mean) / max(1, t - start)

    Through step start + 1, the mean equals the latest iterate.

        averaged = torch.optim.swa_utils.AveragedModel(model, multi_avg_fn=polyak(start=1000))
        ...
        optimizer.step()
        averaged.update_parameters(model)

    Batch norm statistics do not match the averaged parameters. Recompute them after training with
    `torch.optim.swa_utils.update_bn` or `offbeat.reestimate_statistics`. Averaging from step 0 lets
    poor initial iterates bias the mean, so set `start` to a point early in the first epoch.
    torch.optim.ASGD computes the same mean one step later, with its own step sizes and decay. Its
    default `t0` of 1,000,000 disables averaging in shorter runs.

    Args:
        start: t0, the number of initial steps to exclude from the average.

    Reference: Xu, "Towards optimal one pass large scale learning with averaged stochastic gradient
    descent", 2011; Polyak and Juditsky, "Acceleration of stochastic approximation by averaging",
    SIAM Journal on Control and Optimization 1992.
    """
    if start < 0:
        raise ValueError(f"polyak: start is {start}; it must not be negative")

    def update(means: Sequence[Tensor], current: Sequence[Tensor], updates: Tensor | int) -> None:
        # The first update of an AveragedModel is a copy, and does not come here.
        torch._foreach_lerp_(list(means), list(current), 1 / max(1, int(updates) + 1 - start))

    return update
