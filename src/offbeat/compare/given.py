"""Collect the runs that are passed to `compare_runs`, with what their sources record."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from os import PathLike
from pathlib import Path
from typing import Any

from ..experiments.runs import Run
from ..grid.cell_names import current_runs
from .results import Comparison, Entry
from .target import Target


class Given:
    """The contents of runs, directories, comparisons and sweeps, or of lists or dicts of them.

    Attributes:
        runs: the runs in memory, and the directories of the others.
        entries: the rows of the comparisons and sweeps in memory.
        labels: the name of each run's row. With `uses_keys`, the keys of a dict are such names.

    Raises:
        ValueError: if a source is missing or has no runs, or a run is given twice.
    """

    def __init__(self, sources: Any, *, uses_keys: bool) -> None:
        self.entries, self.notes, self._goals = list[Entry](), list[str](), set[Target]()
        self.labels: dict[Run, str] = {}
        self._uses_keys = uses_keys
        self.runs = self._read(sources)
        resolved = [run.resolve() if isinstance(run, Path) else run for run in self.runs]
        for k, folder in enumerate(self.runs):
            if resolved[k] in resolved[:k]:
                raise ValueError(f"{folder} is given twice")

    @property
    def goal(self) -> Target | None:
        """The target of the comparisons in memory, if they agree on one."""
        return next(iter(self._goals)) if len(self._goals) == 1 else None

    def _read(self, source: Any) -> list[Run | Path]:
        if isinstance(source, Run):
            return [source]
        if isinstance(source, str | PathLike):
            return [*_runs_in(Path(source))]
        if isinstance(source, Comparison):
            self._goals.add(source.goal)
            return self._add(source.entries)
        if hasattr(source, "_as_entries"):  # A sweep, which this package cannot import.
            self.notes += filter(None, [*source.failures, source._selection.note])
            return self._add(source._as_entries())
        values = source.values() if isinstance(source, Mapping) else ()
        if any(isinstance(each, Run | list | tuple) for each in values):  # Or else, read the keys.
            named = [(run, str(key)) for key in source for run in self._read(source[key])]
            if self._uses_keys:
                self.labels |= {run: key for run, key in named if isinstance(run, Run)}
            return [run for run, _ in named]
        if not isinstance(source, Iterable):
            raise ValueError(
                f"cannot read runs from an object of type {type(source).__name__}; pass a run, "
                "comparison, sweep or directory, or a list or dict of them"
            )
        return [run for each in source for run in self._read(each)]

    def _add(self, entries: list[Entry]) -> list[Run | Path]:
        self.entries += entries
        self.labels |= {run: entry.label for entry in entries for run in entry.runs}
        return [run for entry in entries for run in entry.runs]


def _runs_in(folder: Path) -> list[Path]:
    """Return the runs in a directory, its direct subdirectories and its `cells` folder."""
    if not folder.is_dir():
        raise ValueError(f"directory not found: {folder}")
    if not (inside := current_runs(folder)):
        raise ValueError(f"no runs found in {folder}")
    return inside
