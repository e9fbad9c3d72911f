"""Keep the final runs that a call replaces, and mark its directory until it has."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ...experiments.serialization import to_config
from ...grid.manifest import config_changes, read_run_config
from ...grid.storage import REPLACING_FILE
from ...runs.earlier_runs import is_kept, run_paths
from ...util.earlier import new_earlier_folder
from ...util.files import write_text
from ...util.notices import say
from ..tuning.tasks import FinalRun


def start_replacing(directory: Path, finals: Sequence[FinalRun]) -> list[FinalRun]:
    """Keep the saved runs that have other settings than their tasks. Return the tasks to run."""
    changes = {task: _changes(task) for task in finals}
    counts = Counter((task.name, text) for task, text in changes.items() if text)
    notices = [
        f"replacing {count} final run{'s' * (count > 1)} of {row}: {text}"
        for (row, text), count in counts.items()
    ]
    for notice in notices:
        say(notice)
    if notices:
        _copy_runs(directory, [task.folder for task in finals if task.folder and changes[task]])
        write_text(directory / REPLACING_FILE, "\n".join([*notices, ""]))
    return [replace(task, replaces=bool(text)) for task, text in changes.items()]


def _copy_runs(directory: Path, folders: Sequence[Path]) -> None:
    """Copy runs to `earlier/N`. The comparison shows them until their replacements are saved."""
    paths = [path for run in folders if not is_kept(run, directory) for path in run_paths(run)]
    if not paths:
        return
    kept = new_earlier_folder(directory)
    for path in filter(Path.is_file, paths):
        (kept / path.parent.name).mkdir(exist_ok=True)
        shutil.copy(path, kept / path.parent.name)
    say(f"the earlier final runs are kept in {kept}")


def has_stale_runs(finals: Sequence[FinalRun]) -> bool:
    """Return whether an earlier run remains, as it does if its replacement raised."""
    return any(task.replaces and _changes(task) for task in finals)


def _changes(task: FinalRun) -> str:
    if task.folder is not None:
        with suppress(ValueError):  # The run is missing or damaged.
            saved = read_run_config(task.folder)
            changes = "; ".join(config_changes(saved, to_config(task.experiment)).values())
            if not changes and task.lacks_evaluations(task.folder):
                return "comparing times needs more evaluations"
            return changes
    return ""
