"""Keep the final runs at a learning rate that a walk abandoned, since one of them diverged."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from ...grid.storage import ABANDONED_FOLDER
from ...util.earlier import move_all
from ...util.labels import file_name
from ..tuning.tasks import FinalRun


def was_abandoned(directory: Path | None, row: str, rate: float) -> bool:
    """Return whether an earlier call abandoned a rate. It stays so for any seeds."""
    return directory is not None and _folder(directory, row, rate).is_dir()


def keep_abandoned(directory: Path, finals: Iterable[FinalRun], rate: float) -> None:
    """Move these runs out of the way of those at a lower rate."""
    move_all(
        (task.folder, _folder(directory, task.name, rate) / task.folder.name)
        for task in finals
        if task.folder
    )


def _folder(directory: Path, row: str, rate: float) -> Path:
    return directory / ABANDONED_FOLDER / file_name(f"{row},lr={rate}")
