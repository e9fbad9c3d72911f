"""The private names of the Hugging Face `Trainer` that offbeat uses, without importing it."""

from __future__ import annotations

from typing import Any

from ..util.private_names import Library

LIBRARY = Library("transformers", "5.27")
FINALIZE, UNLOGGED_LOSS = LIBRARY.declare("transformers:Trainer", "_finalize_training", "_tr_loss")
"""The method that ends training, and the loss that a rank has summed since it last logged."""


def average_unlogged_loss(trainer: Any) -> None:
    """Average the unlogged loss over the ranks. `FINALIZE` would add only this rank's."""
    loss = UNLOGGED_LOSS.of(trainer)
    loss.copy_(trainer.accelerator.gather(loss.reshape(1)).mean())
