"""Recognize the script's collectives whose size or meaning may depend on the batch size.

A gather of embeddings, for example, would crash or go wrong once ranks have different batch sizes.
`Balancer` passes each of the script's collectives to `CollectiveWatch.problem`, and stops balancing
if it returns a reason. The rules are heuristics on the tensor's shape and on the call's place in
the step.
"""

from __future__ import annotations

import enum

import torch
import torch.distributed as dist

from ....util.callers import is_called_from
from ..collective_calls import CollectiveCall, count_world_collectives
from .agreement import Agreement
from .exchange import ABSENT

_TRUSTED_MODULES = (
    "torch.nn.modules._functions",  # SyncBatchNorm
    "torch.nn.parallel.",
    "torch.distributed.algorithms.",
)
"""The modules of torch whose collectives work with unequal batches."""
STREAK_STEPS = 3
"""A pattern must occur in this many consecutive steps before it turns balancing off."""


class Phase(enum.Enum):
    """The script's place in a step."""

    FORWARD = enum.auto()
    BACKWARD = enum.auto()
    OTHER = enum.auto()


class CollectiveWatch:
    """Detects collectives that need equal batches. The `Balancer` sets `phase` and `batch_size`."""

    def __init__(self, agreement: Agreement) -> None:
        self._agreement, self.phase = agreement, Phase.OTHER
        self.batch_size: int | None = None
        """The batch size of the latest training step, or None outside a training epoch."""
        self._compared_shapes = set[tuple[str, torch.Size]]()
        self._expected_count = self._streak = 0
        """The expected count of collectives, and how many steps in a row have exceeded it."""

    def problem(self, call: CollectiveCall) -> str | None:
        """Return why this call prevents unequal batches, or None if it is harmless."""
        if call.group is dist.group.WORLD:
            self._expected_count += 1
        if self.phase is Phase.BACKWARD:  # The call is DDP's, or mirrors one of the forward pass.
            return None
        if not call.tensors or call.group.size() == 1:
            return None
        # Inspect this rank's input, which is smaller than the output of a gather.
        tensor = min(call.tensors, key=torch.numel)
        # Python objects are sent as pickled bytes, which torch pads to equal lengths.
        is_object = tensor.dtype is torch.uint8 and tensor.dim() == 1
        if is_object or is_called_from(_TRUSTED_MODULES, through="torch.distributed."):
            return None
        problem = f"{call.operation} at {call.location} may depend on the batch size"
        if tensor.numel() > 1 and self.phase is Phase.FORWARD:
            return problem
        if "gather" in call.method and tensor.dim():
            return problem if self._depends_on_batch_size(call, tensor.shape) else None
        return None

    def _depends_on_batch_size(self, call: CollectiveCall, shape: torch.Size) -> bool:
        """Return whether a gathered shape depends on the batch size.

        While batches are equal, guess so if the first dimension is a multiple of the batch size.
        Once they differ, the ranks compare each new shape.
        """
        agreement = self._agreement
        can_compare = agreement.has_divided and call.group.size() == agreement.job.size
        if not can_compare:
            return bool(self.batch_size and shape.numel() > 1 and shape[0] % self.batch_size == 0)
        if (call.location, shape) in self._compared_shapes:
            return False
        self._compared_shapes.add((call.location, shape))
        shapes = agreement.gather(f"shape/{len(self._compared_shapes)}", str(shape).encode())
        return len({*shapes} - {ABSENT}) > 1

    def restart_count(self) -> None:
        """Treat all collectives so far as seen, for `has_hidden_collectives`."""
        self._expected_count = count_world_collectives()

    def has_hidden_collectives(self) -> bool:
        """Return whether recent steps had collectives that bypass Python. Call it once per step.

        The process group has then counted more collectives than `problem` has seen.
        """
        self._streak = self._streak + 1 if count_world_collectives() > self._expected_count else 0
        return self._streak >= STREAK_STEPS
