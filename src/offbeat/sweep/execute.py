"""Sweep execution: simulate unfinished cells and save each one atomically."""

from __future__ import annotations

import functools
import json
import math
import os
import shutil
import zlib
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from ..compare.methods import simulated
from ..experiments.config_diff import differing, files_of, settings, shown, within
from ..experiments.experiment import Experiment
from ..experiments.runs import Run, versions
from ..system.parallel import shared
from ..util import yaml12
from ..util.files import PART, hold, whole
from ..util.notices import say
from ..util.progress import count_runs
from ..util.text import read_text
from .cells import Cell, grid
from .results import Row, columns_of, write_csv

MANIFEST, RESULT, CELLS = "sweep.yaml", "cell.json", "cells"


def sweep(
    experiment: Experiment,
    over: Mapping[str, Sequence[Any]],
    directory: Path | str,
    *,
    jobs: int = 1,
    light: bool = False,
    progress: Callable[[str], None] | bool | None = None,
) -> list[Row]:
    """Simulate an experiment for every combination of the given settings.

    Args:
        experiment: the base experiment.
        over: values keyed by setting name: `{"cluster.workers": [1, 2], "seed": [0, 1, 2]}`.
        directory: output directory. Cells already completed there are skipped.
        jobs: number of parallel processes. More than one requires an `if __name__ == "__main__"`
            guard in scripts.
        light: if True, traces are not saved.
        progress: True for a progress bar, or a callback given the name of each finished cell.

    Returns:
        One row per cell; the last setting varies fastest.

    Raises:
        ValueError: if the settings or the directory are invalid.
    """
    cells = grid(experiment, over)
    with count_runs(progress, "sweep", len(cells)) as advance:
        return run_cells(cells, directory, jobs=jobs, light=light, progress=advance)


def run_cells(
    cells: Sequence[Cell],
    directory: Path | str,
    *,
    jobs: int = 1,
    light: bool = False,
    progress: Callable[[str], None] | None = None,
) -> list[Row]:
    """Simulate the given cells as `sweep` does, and write sweep.csv.

    Raises:
        ValueError: if the directory contains a different sweep or is in use.
        KeyboardInterrupt: if interrupted; completed cells are kept.
    """
    directory = Path(directory)
    (directory / CELLS).mkdir(parents=True, exist_ok=True)
    claim(directory, cells, light)
    with _alone(directory):
        drop_partial_cells(directory)
        missing = [cell for cell in cells if not is_done(directory, cell)]
        for cell in cells:
            if progress is not None and cell not in missing:
                progress(cell.name)
        try:
            with shared(max(1, min(jobs, len(missing)))) as share:
                for name in share(functools.partial(_run_cell, directory, light), missing):
                    if progress is not None:
                        progress(name)
        finally:
            drop_partial_cells(directory)
        rows = read_rows(directory, cells)
        write_csv(rows, directory / "sweep.csv")
    return rows


def claim(directory: Path, cells: Sequence[Cell], light: bool) -> None:
    """Write the sweep's manifest, or check that the existing manifest matches.

    Raises:
        ValueError: if the directory contains a different sweep.
    """
    mine: dict[str, Any] = {
        "over": columns_of(cells),
        "light": light,
        "versions": {name: str(version) for name, version in versions().items()},
        "experiment": cells[0].config,
        "files": {
            file.name: zlib.crc32(file.read_bytes())
            for file in {file for cell in cells for file in files_of(cell.config)}
        },
    }
    path = directory / MANIFEST
    if not path.exists():
        with whole(path) as part:
            part.write_text(yaml12.dump(mine), encoding="utf-8")
        return
    theirs, there, here = _read(path, mine)
    if list(theirs["over"]) != list(mine["over"]):
        raise ValueError(
            f"{directory} contains a different sweep: saved over {', '.join(theirs['over'])}, "
            f"requested over {', '.join(mine['over'])} (order matters); choose another directory"
        )
    release = "versions.offbeat"
    found = [name for name in differing(there, here) if name != release]
    if found:
        name = found[0]
        if within(name, "files"):
            raise ValueError(
                f"{directory} contains a sweep from before {name.removeprefix('files.')} was "
                "changed; choose another directory"
            )
        told = _difference(there, here, found)
        raise ValueError(
            f"{directory} contains a different sweep: {told}; choose another directory"
        )
    _require_same(directory, cells)
    if there.get(release) != here[release]:
        say(
            f"{directory} was started with offbeat {shown(there, release)}; finished cells are "
            f"kept, and any others run with {here[release]}"
        )


def _require_same(directory: Path, cells: Sequence[Cell]) -> None:
    """See that what is done was done with the present settings: a file that is swept over may have
    been edited since."""
    for cell in cells:
        if not is_done(directory, cell):
            continue
        folder = directory / CELLS / cell.name
        _, there, here = _read(folder / "experiment.yaml", cell.config)
        # Saved is the evaluator that "auto" has come to.
        found = [name for name in differing(there, here) if name != "evaluator"]
        if found:
            raise ValueError(
                f"{folder} was run with different settings: {_difference(there, here, found)}; "
                "delete it to rerun the cell, or choose another directory"
            )


def _read(path: Path, mine: dict[str, Any]) -> tuple[dict[str, Any], ...]:
    """What a file holds; its settings by name, and those of `mine` as they would be read."""
    try:
        theirs = yaml12.load(read_text(path))
        return theirs, settings(theirs), settings(yaml12.load(yaml12.dump(mine)))
    except (OSError, ValueError, AttributeError, yaml.YAMLError) as error:
        raise ValueError(f"cannot read {path}: {' '.join(str(error).split())}") from error


def _difference(there: Mapping[str, Any], here: Mapping[str, Any], found: Sequence[str]) -> str:
    name = found[0]
    more = f" (and {len(found) - 1} more settings differ)" if len(found) > 1 else ""
    told = f"{name.removeprefix('experiment.')} was {shown(there, name)}"
    return f"{told} and is now {shown(here, name)}{more}"


def is_done(directory: Path, cell: Cell) -> bool:
    """Return whether a cell was saved completely."""
    return (directory / CELLS / cell.name / RESULT).is_file()


def read_rows(directory: Path | str, cells: Sequence[Cell]) -> list[Row]:
    """Read the saved results of all cells.

    Raises:
        ValueError: if a result file is corrupt.
    """
    directory = Path(directory)
    rows: list[Row] = []
    for cell in cells:
        path = directory / CELLS / cell.name / RESULT
        try:
            stored = json.loads(path.read_text(encoding="utf-8"))
            measured = {k: math.nan if v is None else v for k, v in stored["measured"].items()}
            rows.append(Row(cell=cell.name, values=cell.values, error=stored["error"], **measured))
        except (OSError, ValueError, KeyError, TypeError) as error:
            text = " ".join(str(error).split())
            raise ValueError(f"cannot read {path}: {text}; delete its folder") from error
    return rows


def _run_cell(directory: Path, light: bool, cell: Cell) -> str:
    outcome = simulated(cell.experiment)
    with saving_cell(directory, cell.name) as part:
        if isinstance(outcome, Run):
            outcome.save(part)
            if light:
                (part / "trace.npz").unlink()
        else:
            (part / "experiment.yaml").write_text(yaml12.dump(cell.config), encoding="utf-8")
        (part / RESULT).write_text(json.dumps(_stored(outcome), indent=2) + "\n", encoding="utf-8")
    return cell.name


@contextmanager
def saving_cell(directory: Path, name: str) -> Generator[Path]:
    """Yield a temporary folder that replaces the cell's folder if the block succeeds."""
    part = directory / CELLS / f"{PART}{name}"
    part.mkdir()
    yield part
    shutil.rmtree(directory / CELLS / name, ignore_errors=True)
    os.replace(part, directory / CELLS / name)


def _stored(outcome: Run | str) -> dict[str, Any]:
    if isinstance(outcome, str):
        return {"measured": {}, "error": outcome}
    last, stale = outcome.metrics[-1], outcome.staleness
    measured = {
        "accuracy": last.accuracy,
        "loss": last.loss,
        "seconds": outcome.seconds,
        "samples": last.samples,
        "staleness_mean": float(stale.mean()) if len(stale) else 0.0,
        "staleness_max": int(stale.max()) if len(stale) else 0,
        "bytes": last.bytes,
    }
    finite = {key: value if math.isfinite(value) else None for key, value in measured.items()}
    return {"measured": finite, "error": outcome.error}


def drop_partial_cells(directory: Path) -> None:
    """Delete the cells that were interrupted while being saved."""
    for part in (directory / CELLS).glob(f"{PART}*"):
        shutil.rmtree(part)


@contextmanager
def _alone(directory: Path) -> Generator[None]:
    """Hold the sweep's manifest locked; the lock ends with this process."""
    with (directory / MANIFEST).open("r+", encoding="utf-8") as file:
        if not hold(file.fileno()):
            raise ValueError(f"another process is running the sweep in {directory}")
        yield
