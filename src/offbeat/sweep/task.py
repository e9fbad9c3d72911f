"""Save and load one cell of a sweep."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ..experiments.experiment import Experiment
from ..experiments.parsing.config_file import dump_settings
from ..experiments.serialization import to_config
from ..grid.manifest import read_run_config
from ..grid.storage import RESULT_FILE, read_result, write_result
from ..grid.tasks import Outcome, TrialTask
from ..results.sweeps.row import (
    ROW_METRICS,
    Row,
    fill_missing_fields,
    row_fields,
    saved_row,
)
from ..results.sweeps.runs import save_temporarily
from ..runs.batch_losses import start_of
from ..runs.files import PYTHON_STATE_FILE, RUN_FILES
from ..runs.outcome import barely_trained
from ..runs.run import Run, load_run
from ..util.errors import error_fields
from ..util.notices import note_fields, say
from .directory import needs_retry
from .real import (
    RealCells,
    failed_by_accident,
)


@dataclass(frozen=True, kw_only=True, eq=False)
class CellTask(TrialTask[Row]):
    """Saves one cell's run directory and final metrics, and returns them as a `Row`.

    The `RESULT_FILE` file has the keys "error", "extra", "others", "stop", "shortfall" and "notes",
    which are fields of `Row`, and "measured" for the fields in `ROW_METRICS`. A cell that raised
    has only "error" and an empty "measured". A real cell, which is `exclusive`, also has "retry" if
    it trained. The error and the notes are saved with their kinds.
    """

    folder: Path
    experiment: Experiment
    values: Mapping[str, str]
    light: bool
    is_temporary: bool
    real_cells: RealCells | None = None

    def load(self, folder: Path) -> Row | None:
        if needs_retry(folder):
            return None
        if not (damaged := _damaged_file(folder, light=self.light)):
            with suppress(ValueError, KeyError, TypeError, AttributeError):
                if not self.keys[0].describes(read_run_config(folder)):
                    return None
                row = saved_row(self.name, self.values, read_result(folder))
                return fill_missing_fields(row, folder)
        say(f"{folder / (damaged or RESULT_FILE)} is missing or damaged; running the cell again")
        return None

    def is_reusable(self, folder: Path) -> bool:
        return not needs_retry(folder)

    def finish(self, outcome: Outcome, folder: Path | None) -> Row:
        assert folder is not None
        if self.real_cells is not None:
            outcome = self.real_cells.train(self.experiment, None if self.light else folder)
        if (run := outcome.run) is None:
            stored: dict[str, Any] = {"measured": {}, "error": outcome.error}
            text = dump_settings(to_config(self.experiment))
            (folder / "experiment.yaml").write_text(text, encoding="utf-8")
        else:
            stored = row_fields(run)
            stored["measured"] = {name: stored.pop(name) for name in ROW_METRICS}
            stored |= {part: _for_json(stored[part]) for part in ("measured", "extra", "others")}
            if self.exclusive:
                stored["retry"] = failed_by_accident(run)
            save = save_temporarily if self.is_temporary else Run.save
            save(run, folder)
            if self.light:
                (folder / "trace.npz").unlink()
        stored |= error_fields(stored["error"]) | note_fields(stored.get("notes", ()))
        write_result(folder, stored)
        row = saved_row(self.name, self.values, stored)
        if run is None:
            return row
        start = start_of(run.description, run.metrics, run.buffers)
        return replace(row, barely_trained=barely_trained(run), _start=start)

    def stopped(self, reason: str) -> Row:
        return Row(cell=self.name, values=self.values, error=reason)

    def final_loss(self, result: Row) -> float:
        return math.nan if result.error else result.loss


def _for_json(values: Mapping[str, float]) -> dict[str, float | None]:
    """Replace NaN and infinity, which JSON lacks, with None."""
    return {name: value if math.isfinite(value) else None for name, value in values.items()}


def _damaged_file(folder: Path, *, light: bool) -> str | None:
    """Return the name of a file of a cell's run that is missing or truncated, if any."""
    try:
        sizes = dict(json.loads((folder / "run.json").read_bytes())["bytes"])
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return "run.json"
    names = [name for name in RUN_FILES if name in sizes or name != PYTHON_STATE_FILE]
    for path in (folder / name for name in names if not (light and name == "trace.npz")):
        if not path.is_file():
            return path.name
        if path.stat().st_size != sizes.get(path.name):
            try:  # A text file is still valid after Git or a spreadsheet has rewritten it.
                load_run(folder)
            except ValueError as error:
                if path.suffix not in (".yaml", ".csv") or path.name in str(error):
                    return path.name
    return None
