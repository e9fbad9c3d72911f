"""The runs of a sweep, which stay on disk until they are used."""

from __future__ import annotations

import pickle
import shutil
import tempfile
import weakref
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import cloudpickle

from ...experiments.experiment import Experiment
from ...experiments.metrics import Metrics
from ...experiments.model_state import unsavable_entry
from ...grid.key import read_key
from ...grid.store import saved_keys
from ...runs.files import read_cell_run, read_metrics
from ...runs.origins import Origin, set_origin
from ...runs.run import Run, load_run, load_run_of

_BUFFERS_FILE = "buffers.pickle"
"""Buffers that a run cannot save. Only a sweep's own, private directory may have this file."""


def save_temporarily(run: Run, folder: Path) -> None:
    """Save a run of a sweep without a directory, whatever its model's `state_dict` holds."""
    if unsavable_entry(run.buffers):
        (folder / _BUFFERS_FILE).write_bytes(cloudpickle.dumps(run.buffers))
        run.buffers = {}
    run.save(folder)


def _read_curve(folder: Path) -> list[Metrics]:
    rows = [row.as_dict() for row in read_metrics(folder / "metrics.csv")]
    read_cell_run(folder, rows)  # It upgrades the rows.
    return [Metrics.from_dict(row) for row in rows]


class SweepRuns(Sequence[Run]):
    """A sequence that loads a run at each access.

    Without a `directory`, the runs are in a temporary one, which is deleted with this object.
    """

    origins: Mapping[str, Origin] = {}
    """The origin of each run, by the name of its cell."""

    def __init__(self, directory: Path | str | None) -> None:
        self.is_temporary = directory is None
        self.directory = Path(tempfile.mkdtemp("-sweep") if directory is None else directory)
        if self.is_temporary:
            weakref.finalize(self, shutil.rmtree, self.directory, ignore_errors=True)
        self.folders: list[Path] = []
        self._experiments: dict[Path, Experiment | None] = {}
        self._digests: dict[Path, str] = {}
        """Those of their keys, since a later call may put another run into a folder."""
        self._whole: SweepRuns | None = None  # Keeps the temporary directory of a part alive.

    def add(self, folder: Path, experiment: Experiment | None, found: Path | None = None) -> None:
        """Append the run of a cell's folder, if it has one. It may be `found` elsewhere."""
        if ((found or folder) / "run.json").is_file():
            self.folders.append(folder.absolute())
            self._experiments[folder.absolute()] = experiment
            self._digests[folder.absolute()] = read_key(found or folder).get("digest", "")

    def of_cells(self, names: Iterable[str]) -> SweepRuns:
        """Return the runs of these cells, in this order."""
        by_name = {folder.name: folder for folder in self.folders}
        part = SweepRuns(self.directory)
        part.folders = [by_name[name] for name in names if name in by_name]
        part.is_temporary, part._experiments = self.is_temporary, self._experiments
        part._whole, part.origins = self, self.origins
        part._digests = self._digests
        return part

    def __len__(self) -> int:
        return len(self.folders)

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return [self[k] for k in range(len(self))[index]]
        folder = self._existing(self.folders[index])
        experiment = self._experiments.get(self.folders[index])
        run = load_run(folder) if experiment is None else load_run_of(experiment, folder)
        if self.is_temporary and (folder / _BUFFERS_FILE).exists():
            run.buffers = pickle.loads((folder / _BUFFERS_FILE).read_bytes())
        set_origin(run, self.origins.get(self.folders[index].name))
        return run

    def curves(self) -> dict[str, list[Metrics]]:
        """Return the evaluations of each cell, without loading its model or trace."""
        return {folder.name: _read_curve(self._existing(folder)) for folder in self.folders}

    def _existing(self, folder: Path) -> Path:
        """Return where the run of a cell's folder is now."""
        if self.is_temporary and not folder.exists():
            raise ValueError(
                "this sweep's runs were deleted, since it was light or this is a copy of its "
                "result; to keep them, pass directory= and light=False to run_sweep"
            )
        digest = self._digests.get(folder, "")
        if self.is_temporary or read_key(folder).get("digest", "") == digest:
            return folder
        for place, key in saved_keys(folder.parents[1]):
            if key["digest"] == digest:
                return place
        raise ValueError(f"{folder} no longer has the run of this sweep; repeat its call")

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_experiments": {}}  # A problem may be large, or hold a lambda.

    def __repr__(self) -> str:
        return f"<{len(self)} runs of a sweep, loaded on demand>"
