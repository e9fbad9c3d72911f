"""Find the saved runs of a sweep that has gained, lost or reordered settings.

A folder is named after the settings of the call that trained it, and keeps that name.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ..grid.cell_names import saved_values
from ..grid.manifest import SPLITS_KEY, changed_config, read_run_config
from ..grid.storage import CELLS_FOLDER, read_result
from ..grid.value_names import are_plain, code_marks, swept_splits
from ..results.sweeps.row import swept_values
from .cells import Cell

_NUMERIC_SETTING = re.compile(r"(?:^|,)([\w.]+)=(\d[\d.e-]*)(?=,|$)")


def with_saved_names(cells: Sequence[Cell], directory: Path) -> Sequence[Cell]:
    """Give each cell that has no folder yet that of a saved run with equal settings, if any."""
    folders = {path.name for path in directory.glob(f"{CELLS_FOLDER}/[!.]*/")}
    unused = sorted(folders - {cell.name for cell in cells})
    numbers_of = {name: _NUMERIC_SETTING.findall(name) for name in unused}

    def saved_name(cell: Cell) -> str:
        for name, numbers in numbers_of.items():
            # The name rules out most folders, whose settings would take long to read.
            may_match = all(cell.values.get(setting, text) == text for setting, text in numbers)
            if may_match and _has_run_of(directory / CELLS_FOLDER / name, cell):
                del numbers_of[name]
                return name
        return cell.name

    return [c if c.name in folders else replace(c, name=saved_name(c)) for c in cells]


def _has_run_of(folder: Path, cell: Cell) -> bool:
    texts = cell.values.values()
    with suppress(ValueError, AttributeError):  # The run is damaged.
        ran = read_run_config(folder)
        return (
            read_result(folder).get(SPLITS_KEY, []) == swept_splits(texts)
            and code_marks([folder.name]) == code_marks(texts)
            and cell.values.get("evaluator") in (None, ran.get("evaluator"))
            and not changed_config(ran, cell.config)  # This ignores the three above.
        )
    return False


def require_same_unrecorded(cells: Sequence[Cell], directory: Path) -> None:
    """Raise ValueError if a sweep gains, loses or reorders settings with data or lambdas."""
    saved = saved_values(directory)
    over = swept_values(cells)
    names = [n for n in saved | over if not are_plain([*saved.get(n, ()), *over.get(n, ())])]
    if [name for name in saved if name in names] != [name for name in over if name in names]:
        raise ValueError(
            f"{directory} contains a sweep over {', '.join(saved)}, which cannot add, remove or "
            f"reorder {', '.join(names)}, since a run's settings do not identify data or lambdas; "
            "choose another directory"
        )
