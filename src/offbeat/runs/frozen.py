"""The frozen parameters that a run with `save_frozen=False` takes from the model factory."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from ..experiments.identity.digest import Digester
from ..util.notices import say_once

ADVISED_BYTES = 50e6
"""Saving more frozen parameters than this prints advice."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Frozen:
    """What a run does with its model's frozen parameters."""

    left_out: Mapping[str, int] = field(default_factory=dict[str, int])
    """The checksum of each parameter that `Run.state_dict` lacks, under all of its names."""
    optional_bytes: int = 0
    """The size of the frozen parameters, if the problem has `save_frozen=True`."""

    def take_from(self, module: nn.Module) -> dict[str, Tensor]:
        """Return the parameters that were left out, from a new model of the factory.

        Raises:
            ValueError: if one is missing or has changed.
        """
        state = module.state_dict() if self.left_out else {}
        for name, checksum in self.left_out.items():
            if name not in state or _checksum(state[name]) != checksum:
                raise ValueError(
                    f"the run has save_frozen=False, and the factory no longer gives the frozen "
                    f"parameter {name} that it trained with; restore the weights that it loaded"
                )
        return {name: state[name] for name in self.left_out}

    def advise_on_saving(self) -> None:
        """Name `save_frozen` once, if it could make a run's directory much smaller."""
        if self.optional_bytes > ADVISED_BYTES:
            say_once(
                f"each saved run holds {self.optional_bytes / 1e6:,.0f} MB of frozen parameters; "
                "to leave out those that the factory loads, pass save_frozen=False to Supervised, "
                "and choose a new directory"
            )


NONE_LEFT_OUT = Frozen()


def frozen_checksums(module: nn.Module) -> dict[str, int]:
    """Return the checksums of the frozen parameters by their names in the `state_dict`.

    Subclasses and quantized tensors are omitted, since their bytes may not describe them.
    """
    return {
        name: _checksum(value)
        for name, value in module.state_dict(keep_vars=True).items()
        if type(value) is nn.Parameter and not (value.requires_grad or value.is_quantized)
    }


def frozen_bytes(module: nn.Module) -> int:
    """Return the size of the dense frozen parameters."""
    frozen = (p for p in module.parameters() if not (p.requires_grad or nn.parameter.is_lazy(p)))
    return sum(p.nbytes for p in frozen if p.layout == torch.strided)


def _checksum(tensor: Tensor) -> int:
    return Digester().digest(tensor.detach())
