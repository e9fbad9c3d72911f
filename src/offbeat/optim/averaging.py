"""Polyak-Ruppert averaging with a delayed start, for PyTorch's `AveragedModel`."""

# pyright: reportPrivateImportUsage=false
# torch does not declare its _foreach functions as exports, although its own optimizers use them.

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

Averaging = Callable[[Sequence[Tensor], Sequence[Tensor], Tensor | int], None]


def polyak(start: int = 0) -> Averaging:
    """Return a `multi_avg_fn` for `AveragedModel` that averages the iterates after step `start`.

    At step t = 1, 2, ...:

        mean <- mean + (x - mean) / max(1, t - start)

    Through step start + 1, the mean equals the latest iterate. The means of 16-bit tensors are
    accumulated in float32. With `use_buffers=True`, integer buffers take their latest value.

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
    return _Polyak(int(start))


class _Polyak:
    """The running mean. For 16-bit tensors, it carries the rounding residuals in float32."""

    def __init__(self, start: int) -> None:
        self.start = start
        self._residuals: dict[tuple[torch.device, torch.dtype, int | None], list[Tensor]] = {}
        """The rounding errors of each list of means, by its first tensor's device, dtype and
        address. The address tells apart averaged models that share this function."""

    @torch.no_grad()
    def __call__(
        self, means: Sequence[Tensor], current: Sequence[Tensor], updates: Tensor | int
    ) -> None:
        # AveragedModel copies the first iterate itself, so this is step `updates` + 1. Each call
        # has tensors of one device and dtype, so the first tensor represents all.
        weight, first = 1 / max(1, int(updates) + 1 - self.start), means[0]
        if not (first.is_floating_point() or first.is_complex()):
            torch._foreach_copy_(list(means), list(current))
        elif first.itemsize > 2:
            torch._foreach_lerp_(list(means), list(current), weight)
        else:
            for mean, x, residual in zip(means, current, self._residuals_of(means), strict=True):
                residual.add_(mean).lerp_(x.float(), weight)  # The new mean, in float32.
                mean.copy_(residual)  # Round it to 16 bits.
                residual.sub_(mean)  # Keep what the rounding lost, for the next step.

    def _residuals_of(self, means: Sequence[Tensor]) -> list[Tensor]:
        """Return the residuals of these means, which are zero on first use."""
        device, dtype, address = means[0].device, means[0].dtype, means[0].data_ptr()
        residuals = self._residuals.get((device, dtype, address))
        if not residuals:  # Adopt those that `__getstate__` left without an address, if any.
            residuals = self._residuals.pop((device, dtype, None), [])
        if [residual.shape for residual in residuals] != [mean.shape for mean in means]:
            residuals = [torch.zeros_like(mean, dtype=torch.float32) for mean in means]
        self._residuals[device, dtype, address] = residuals
        return residuals

    def __getstate__(self) -> dict[str, object]:
        # A copied model's tensors have different addresses, so drop them from the keys.
        residuals = {(device, dtype, None): r for (device, dtype, _), r in self._residuals.items()}
        return {"start": self.start, "_residuals": residuals}
