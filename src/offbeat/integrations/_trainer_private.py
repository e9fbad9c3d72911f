"""The private names that offbeat takes from the Hugging Face `Trainer`. This does not import it."""

from __future__ import annotations

from typing import Any

from ..util.private_names import Library

LIBRARY = Library("transformers", "5.27")
FINALIZE, UNLOGGED_LOSS = LIBRARY.declare("transformers:Trainer", "_finalize_training", "_tr_loss")


def average_unlogged_loss(trainer: Any) -> None:
    """Call this before `FINALIZE`, which adds only this rank's loss since the last log."""
    loss = UNLOGGED_LOSS.of(trainer)
    loss.copy_(trainer.accelerator.gather(loss.reshape(1)).mean())
