"""Resume in the process that ran before, although its callbacks have changed the user's objects.

Saved work is checked against its inputs as they were when it began. So a call that resumes first
undoes what this process's last run in the directory left behind. A value that the user has changed
since then stays, and the check finds it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from ..experiments.experiment import Experiment
from ..python_state.places import ABSENT, Change, undone
from .checkpoints.callbacks import Callbacks
from .starting_state import added_items
from .user_state import MAX_COPIED_BYTES, UserState

_LEFT: dict[Path, list[Change]] = {}
"""By directory, what the latest simulation of this process has changed."""


@contextmanager
def as_at_first_call(
    directory: Path | None, experiment: Experiment, progress: object, *, resume: bool
) -> Generator[Callable[[], None]]:
    """Undo the last run's changes for the checks. Yield a function to call if training follows.

    The callbacks then get their own variables back. The inputs of training stay as they began,
    since the checkpoint has what was set on them. Without training, all changes return.
    """
    callbacks = Callbacks([*experiment.track, progress]).functions
    if directory is None or not callbacks:
        yield lambda: None
        return
    directory = directory.resolve()
    left = _LEFT.get(directory, []) if resume else []
    with ExitStack() as checking, ExitStack() as training:
        checking.enter_context(undone(list(filter(_is_unedited, left))))

        def remember(start: UserState) -> None:
            changes = start.changes().items()
            _LEFT[directory] = [Change(start.place(path), key, new) for (path, key), new in changes]

        def begin_training() -> None:
            training.callback(remember, UserState.with_callbacks(experiment, callbacks))
            inputs = UserState.of_training(experiment, MAX_COPIED_BYTES)
            checking.close()
            changes = inputs.changes()
            inputs.restore(changes)
            for (path, key), value in changes.items():
                if key is None and added_items(inputs.objects[path], key, value):
                    inputs.put({(path, key): value})  # The user may want what a list has logged.

        yield begin_training


def _is_unedited(change: Change) -> bool:
    return _are_same(change.value, change.place.changes().get(change.key, ABSENT))


def _are_same(one: Any, other: Any) -> bool:
    if isinstance(one, Tensor | np.ndarray) and type(one) is type(other):
        return one is other or (one.shape == other.shape and bool((one == other).all()))
    if type(one) is type(other) is list:
        return len(one) == len(other) and all(map(_are_same, one, other))
    return one is other
