"""Compute the loss in float32 if only an autocast in `forward` has given the outputs 16 bits.

The usual mixed-precision loop has the loss inside its autocast block, which does the same.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from offbeat.util.devices import is_out_of_memory
from offbeat.util.torch_private import tree_leaves, tree_map

Loss = Callable[[Any, Any], Tensor]
WIDENS = ContextVar("widens", default=True)
"""Unset to repeat the first steps of saved work whose training loss had 16 bits."""


def widening(loss: Loss, model: nn.Module) -> Loss:
    """Return the loss for the gradients of `model`. A model in 16 bits keeps them."""
    if not WIDENS.get() or has_16_bits(list(model.parameters())):
        return loss
    return partial(_widened_loss, loss)


def _widened_loss(loss: Loss, outputs: Any, targets: Any) -> Tensor:
    if not has_16_bits(outputs) or has_16_bits(targets):
        return loss(outputs, targets)
    try:
        return loss(widened(outputs), targets)
    except RuntimeError as error:  # The loss has 16-bit tensors of its own, such as class weights.
        if is_out_of_memory(error):  # Free memory must not decide how a result rounds.
            raise
        return loss(outputs, targets)


def widened(outputs: Any) -> Any:
    return tree_map(lambda leaf: leaf.float() if _is_16_bit(leaf) else leaf, outputs)


def has_16_bits(value: Any) -> bool:
    """Return whether a tensor, or any of several nested ones, is float16 or bfloat16."""
    leaves = [value] if isinstance(value, Tensor) else tree_leaves(value)
    return any(map(_is_16_bit, leaves))


def _is_16_bit(leaf: object) -> bool:
    return isinstance(leaf, Tensor) and leaf.dtype in (torch.float16, torch.bfloat16)
