"""The table in which an exported document states its set-up."""

from __future__ import annotations

import textwrap
from collections.abc import Collection, Iterable, Mapping

from ..charts.model import Table
from ..experiments.description import Description
from ..results.reading.rankings import Ranking
from ..runs.setting_text import component_text
from ..sweep import Rows
from ..util.long_lists import ShortLists

_COMPONENTS = ("method", "problem", "partition", "optimizer", "schedule")
_MAX_CHARS = 800
"""An argument may be a long text, and a table cannot continue a row on the next page."""


def setup_of_runs(by_problem: Iterable[Ranking]) -> dict[str, Table]:
    """Return the table by its file name. A user's own script has no components, and so no table."""
    runs = [run.description for ranking in by_problem for run in ranking.table.runs]
    runs = [run for run in runs if not run.is_script]
    return _tables(dict.fromkeys(_COMPONENTS, runs), ())


def setup_of_sweep(sweep: Rows) -> dict[str, Table]:
    """Like `setup_of_runs`, but without the swept arguments. This needs no runs."""
    runs = {
        name: filter(None, [sweep._described.get((row.cell, name)) for row in sweep])
        for name in _COMPONENTS
    }
    return _tables(runs, sweep[0].values)


def _tables(runs: Mapping[str, Iterable[Description]], swept: Collection[str]) -> dict[str, Table]:
    rows: list[list[str]] = []
    for name in runs:
        texts = dict.fromkeys(component_text(run, name, swept) for run in runs[name])
        shown = map(ShortLists(texts), filter(None, texts))
        rows += ([name.capitalize(), textwrap.shorten(text, _MAX_CHARS)] for text in shown)
    note = f"Arguments that {'were swept or ' if swept else ''}have their defaults are omitted."
    return {"setup": Table("Set-up", ["component", "value"], rows, note)} if rows else {}
