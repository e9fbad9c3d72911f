"""Notice when the Hugging Face `Trainer` or Lightning has finished training."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import Any

from ...util.patches import wrap
from .._trainer_private import FINALIZE

_ENDS = (
    # It runs before the best checkpoint is loaded, and before callbacks see the model.
    ("transformers.trainer", "Trainer", FINALIZE.name),
    ("lightning.pytorch.strategies.strategy", "Strategy", "on_train_end"),
    ("pytorch_lightning.strategies.strategy", "Strategy", "on_train_end"),
)


def watch_end_of_training(hook: Callable[..., Any], patches: contextlib.ExitStack) -> None:
    """Wrap the method that follows the last step, in each framework that has been imported."""
    for module, kind, name in _ENDS:
        if hasattr(owner := getattr(sys.modules.get(module), kind, None), name):
            reason = "Load the consensus when a framework has finished training"
            patches.enter_context(wrap(owner, name, hook, reason))
