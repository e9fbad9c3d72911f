"""Check that all ranks use the same model, method and optimizer."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Self

from torch import Tensor
from torch.optim import Optimizer

from ...core.method import Method
from ...experiments.labels import label
from ...tensors.parameters import Layout
from ...util.errors import RunError
from ..training.world import require_same_layout
from .trained_parameters import Trained, settings_of

_SWITCHES = {"foreach", "fused", "capturable", "differentiable"}
"""Of PyTorch's optimizers: how a step is computed on a device, not what comes of it."""


@dataclass(frozen=True, kw_only=True)
class Terms:
    """Of one rank."""

    layout: Layout
    """Of what is trained."""
    tensors: dict[str, str]
    """Type and shape of all parameters and buffers, by name."""
    method: str
    optimizer: str
    seed: int
    all_reduce: str
    settings: list[dict[str, Any]]
    """Of each of the optimizer's parameter groups; empty unless all ranks have to step alike."""

    @classmethod
    def of(
        cls, trained: Trained, optimizer: Optimizer, method: Method, seed: int, all_reduce: str
    ) -> Self:
        tensors: dict[str, Tensor] = {**dict(trained.named), **trained.constants()}
        return cls(
            layout=Layout.of(trained),
            tensors={name: _kind(tensor) for name, tensor in tensors.items()},
            # Functions lie elsewhere in each process.
            method=re.sub(r" at 0x[0-9a-f]+", "", label(method)),
            optimizer=type(optimizer).__name__,
            seed=seed,
            all_reduce=all_reduce,
            settings=_rules(optimizer)
            if method.replicated
            else [{} for _ in optimizer.param_groups],
        )

    def require_like(self, first: Terms, rank: int) -> None:
        """Raise RunError unless these, of that rank, are like rank 0's; it names what differs."""
        here = f"rank {rank}"
        require_same_layout(first.layout, self.layout, "rank 0", here)
        for name in first.tensors | self.tensors:
            theirs, ours = first.tensors.get(name), self.tensors.get(name)
            if theirs != ours:
                raise RunError(
                    f"the models differ: {name} is {theirs or 'missing'} on rank 0 and "
                    f"{ours or 'missing'} on {here}"
                )
        for what in ("method", "optimizer", "seed", "all_reduce"):
            theirs, ours = getattr(first, what), getattr(self, what)
            if theirs != ours:
                raise RunError(
                    f"{what} differs between ranks: {theirs} on rank 0 and {ours} on {here}"
                )
        groups = len(first.settings), len(self.settings)
        if groups[0] != groups[1]:
            raise RunError(
                f"the optimizers differ: {groups[0]} parameter groups on rank 0 and {groups[1]} on "
                f"{here}"
            )
        for theirs, ours in zip(first.settings, self.settings, strict=True):
            for name in theirs:
                if theirs[name] != ours.get(name):
                    raise RunError(
                        f"the optimizers differ: {name} is {theirs[name]} on rank 0 and "
                        f"{ours.get(name)} on {here}; {self.method} requires the same "
                        "hyperparameters on all ranks"
                    )


def _rules(optimizer: Optimizer) -> list[dict[str, Any]]:
    """The settings of each parameter group by which a step is another one."""
    return [
        {name: value for name, value in group.items() if name not in _SWITCHES}
        for group in settings_of(optimizer)
    ]


def _kind(tensor: Tensor) -> str:
    return f"{str(tensor.dtype).removeprefix('torch.')} of shape {tuple(tensor.shape)}"
