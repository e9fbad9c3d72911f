"""Keep the small gradients of a forward pass in float16, as `GradScaler` does.

The scale is constant, and a gradient that overflows is computed again without it. So there is no
state to save or to share between workers, and no step is skipped.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from ..tensors.fast_paths import gradients_and_unused
from ..tensors.parameters import trained_parameters
from ..util.torch_private import INPUT_METADATA
from .side_effects import graph_nodes
from .thread_checks import is_compiled

LOSS_SCALE = 4096.0
"""A power of two, so that it changes no rounding. It leaves room for gradients of up to 16."""


def needs_scaling(loss: Tensor, module: nn.Module) -> bool:
    """Return whether gradients pass through float16 on their way to wider parameters."""
    are_wider = all(parameter.itemsize > 2 for _, parameter in trained_parameters(module))
    return are_wider and any(map(_uses_float16, graph_nodes(loss)))


def _uses_float16(node: Any) -> bool:
    # A compiled model is one node, whose dtypes show only in what it has saved.
    saved = node.saved_tensors if node.name().startswith("CompiledFunction") else ()
    described = (*INPUT_METADATA.of(node), *saved)
    return any(each is not None and each.dtype == torch.float16 for each in described)


class Backward:
    """Differentiates losses with respect to the trained parameters of one module."""

    def __init__(self, module: nn.Module, *, scales: bool) -> None:
        self._parameters = [parameter for _, parameter in trained_parameters(module)]
        self._scales = scales
        self._keeps_graph = scales and not is_compiled(module)  # A compiled one may reject that.

    def gradients(
        self, loss: Tensor, forward: Callable[[], Tensor] | None
    ) -> tuple[list[Tensor], set[int]]:
        """Return the result of `gradients_and_unused`.

        `forward` computes the loss again, if necessary. Without it, this never waits for an
        accelerator, and the caller must handle an overflow.
        """
        parameters = self._parameters
        if not self._scales:
            return gradients_and_unused(loss, parameters)
        keeps_graph = self._keeps_graph and forward is not None
        scaled, unused = gradients_and_unused(loss * LOSS_SCALE, parameters, keeps_graph)
        tensors = [tensor / LOSS_SCALE for tensor in scaled]
        if forward is None or torch.stack([tensor.sum() for tensor in tensors]).isfinite().all():
            return tensors, unused
        return gradients_and_unused(loss if keeps_graph else forward(), parameters)
