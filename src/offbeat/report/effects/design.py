"""Find the `Design` of a sweep, a comparison or an analysis, in memory or in a directory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ...compare import Comparison, compare_runs
from ...results.ranking.design import Design, design_of_comparison
from ...results.reading.directories import directory_kind
from ...results.reading.sweep_files import is_sweep, load_sweep
from ...results.sweeps.design import design_of_sweep
from ...results.sweeps.row import SEED


def design_of(results: Any, of: str) -> Design:
    """Read a result, its directory or a list of these. Raises ValueError for anything else."""
    if type(results) in (list, tuple):
        return design_of(results[0] if len(results) == 1 else _joined(results, of), of)
    if is_sweep(results):
        return design_of_sweep(load_sweep(results))
    if isinstance(results, Comparison):
        return design_of_comparison(results, of)
    kind = directory_kind(results)
    if kind == "comparison":
        return design_of_comparison(compare_runs(results, varying=[SEED]), of)
    from ..analysis import Results  # Imported here, because that is slow.
    from ..analysis.design import design_of_analysis

    if kind == "analysis":
        return design_of_analysis(Results.load(Path(results)))
    if isinstance(results, Results):
        return design_of_analysis(results)
    is_path = isinstance(results, Path | str)
    what = results if is_path else f"an object of type {type(results).__name__}"
    raise ValueError(
        f"effect: {what} is no finished sweep, comparison or analysis; pass one of these or its "
        "directory, or compare_runs(runs, varying=[...]) for other runs"
    )


def _joined(results: Any, of: str) -> Comparison:
    try:
        return compare_runs(results, varying=[SEED] if of == "method" else [SEED, of])
    except ValueError as error:
        raise ValueError(f"effect joins a list with compare_runs, which failed: {error}") from error
