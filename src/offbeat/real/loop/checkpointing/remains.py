"""The state dict of a rank on which training has stopped, for the script's error handler.

When an error stops training, `MethodTrainer` disconnects and frees its nodes. It first creates a
`StoppedState`, so that `optimizer.state_dict()` still returns a checkpoint from which the job can
resume.
"""

from __future__ import annotations

import copy
import weakref
from typing import Any

from torch import nn
from torch.optim import Optimizer

from ....util.errors import Diverged
from ....util.notices import format_numbered, say
from ..model.dtensors import local
from ..model.trained_parameters import TrainedParameters
from ..step.discarded import all_finite
from ..step.own_optimizer import has_standard_state
from .portable import embed_method_state, standard_state_dict, with_optimizer_state


def require_finite(parameters: list[nn.Parameter], rank: int, steps: int) -> None:
    if not all_finite(parameters):
        raise Diverged(
            f"rank {rank} has non-finite parameters after step {steps}; keep the previous "
            "checkpoint"
        )


def report_missing(ranks: list[int]) -> None:
    """Warn that a state dict lacks the optimizer state of the servers on these ranks."""
    if ranks:
        say(
            f"this checkpoint lacks the optimizer state on {format_numbered('rank', ranks)}, "
            "which cannot be reached; that state starts afresh when you resume"
        )


class StoppedState:
    """Holds the method's state, and reads the rest from the user's objects on request.

    Creating it neither waits for the device, which a collective may block, nor keeps the model
    alive.

    Args:
        saved: offbeat's entries of the state dict, which are the `header` and the outer state.
        embeds: Whether to also store `saved` in a parameter group; see `embed_method_state`.
        missing: The other ranks that ran servers, whose optimizer state cannot be fetched.
    """

    def __init__(
        self,
        saved: dict[str, Any],
        trained: TrainedParameters,
        optimizer: Optimizer,
        *,
        embeds: bool,
        missing: list[int],
    ) -> None:
        self._saved, self._embeds, self._missing = saved, embeds, missing
        self._optimizer = weakref.ref(optimizer)
        self._parameters = weakref.WeakValueDictionary(trained.named)
        self._is_sharded = trained.mesh is not None

    def state_dict(self) -> dict[str, Any]:
        optimizer, saved, parameters = self._optimizer(), self._saved, [*self._parameters.items()]
        assert optimizer is not None
        require_finite([p for _, p in parameters], saved["rank"], saved["steps"])
        report_missing(self._missing)
        is_standard = self._is_sharded or has_standard_state(optimizer)
        result = with_optimizer_state(
            saved | {"parameters": {name: local(p).clone() for name, p in parameters}},
            copy.deepcopy(standard_state_dict(optimizer)),
            None if is_standard else optimizer.state_dict(),
        )
        return embed_method_state(result, saved, parameters) if self._embeds else result
