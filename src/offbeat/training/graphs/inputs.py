"""What a graph receives for one gradient, and how that becomes its minibatch."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from types import NoneType
from typing import Any

import torch
from torch import Tensor

from ...problems.batch import Batch, leaves, map_tensors
from ...util.devices import send


@dataclass(frozen=True, eq=False)
class Inputs:
    """The batch of one pass, or what a graph needs to make it from samples on the device.

    Args:
        values: the batch, or the argument of `gather`. A lane copies its tensors.
        samples: the number of samples.
        seed: the seed with which they are read and augmented.
        gather: the function of a `Gather`.
        augment: what the graph then applies to the batch.
    """

    values: Any
    samples: int
    seed: int
    gather: Callable[[Tensor], Batch] | None = None
    augment: Callable[[Any, Any], Batch] | None = None

    @cached_property
    def tensors(self) -> list[Tensor]:
        if self.gather is not None:
            return [self.values]
        return [leaf for leaf in leaves(self.values) if isinstance(leaf, Tensor)]

    @cached_property
    def form(self) -> object:
        """All that a graph fixes. It is None for a batch that no graph can take."""
        if self.gather is None and not all(map(_can_be_copied_in, leaves(self.values))):
            return None
        return self.samples, self.gather, self.augment, map_tensors(_form_of, self.values)

    def copy_on(self, device: torch.device) -> Any:
        """Copy the values, since a model may modify them. Tensors that share memory still do so."""
        if self.gather is None:
            return copy.deepcopy(self.values)
        return send(self.values.clone(), device)

    def batch_from(self, values: Any) -> Batch:
        """Return the batch for a result of `copy_on`."""
        batch = values if self.gather is None else self.gather(values)
        return batch if self.augment is None else self.augment(*batch)


def _can_be_copied_in(leaf: object) -> bool:
    if type(leaf) is not Tensor:
        return type(leaf) in (NoneType, bool, int, float, str)
    is_plain = leaf.layout == torch.strided and not (leaf.is_nested or leaf.requires_grad)
    return is_plain and not leaf.is_cpu


def _form_of(tensor: Tensor) -> object:
    return tensor.shape, tensor.stride(), tensor.dtype
