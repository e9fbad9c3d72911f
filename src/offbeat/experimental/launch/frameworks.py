"""Notice when the Hugging Face `Trainer` or Lightning has finished training.

`Session` then loads the consensus, the model that combines all ranks, so that the script evaluates
and saves it instead of one rank's model.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import Any

from ...integrations._trainer_private import FINALIZE
from ...util.callers import is_called_from
from ...util.patches import wrap

_END_OF_TRAINING_METHODS = (
    # This method runs before the best checkpoint is loaded, and before callbacks see the model.
    ("transformers.trainer", "Trainer", FINALIZE.name),
    ("lightning.pytorch.strategies.strategy", "Strategy", "on_train_end"),
    ("pytorch_lightning.strategies.strategy", "Strategy", "on_train_end"),
)


def is_framework_training() -> bool:
    """Return whether the caller runs in a training loop whose end `watch_end_of_training` sees."""
    return is_called_from(
        ("transformers.trainer", "lightning.pytorch.loops.", "pytorch_lightning.loops.")
    )


def watch_end_of_training(hook: Callable[..., Any], patches: contextlib.ExitStack) -> None:
    """Wrap the method that follows the last step, in each framework that has been imported."""
    for module, class_name, method_name in _END_OF_TRAINING_METHODS:
        owner = getattr(sys.modules.get(module), class_name, None)
        if hasattr(owner, method_name):
            reason = "Load the consensus when a framework has finished training"
            patches.enter_context(wrap(owner, method_name, hook, reason))
