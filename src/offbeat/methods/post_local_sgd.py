"""Post-local SGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from .local_sgd import LocalSGD


@dataclass(frozen=True, kw_only=True)
class PostLocalSGD(LocalSGD):
    """Post-local SGD: workers average after every step at first, and later only every H steps.

        Each step: x_i <- x_i - lr * g_i(x_i)
        Each step until `switch`, then every H steps: x_i <- mean_j x_j

    With plain SGD, the first phase equals all-reduce SGD. With an optimizer such as Adam it can be
    clearly worse. The paper switches at the first learning rate decay.

    Args:
        local_steps: H, the number of local steps between averaging rounds after the switch.
        switch: Number of steps per worker before the switch. The corresponding schedule milestone
            is switch * batch size * workers samples.

    Roles: worker. Messages: all-reduce.
    Reference: Lin et al., "Don't Use Large Mini-Batches, Use Local SGD", ICLR 2020.
    Differences: the first phase averages parameters instead of gradients, so inner optimizer state,
    such as momentum or Adam's moments, is local to each worker throughout.
    """

    local_steps: int = 16
    switch: int = 50

    supports_replicas: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        if self.switch < 0:
            raise ValueError(f"switch is {self.switch}; it must not be negative")

    def agreed(self, round: int) -> bool:
        """Return whether `LocalSGD.step` averages the parameters at the end of `round`."""
        return round < self.switch or (round - self.switch + 1) % self.local_steps == 0
