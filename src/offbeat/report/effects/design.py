"""Find the `Design` of a sweep, a comparison or an analysis, in memory or in a directory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ...compare import Comparison, compare_runs
from ...results.ranking.design import Design, design_of_comparison
from ...results.reading.sweep_files import is_sweep, load_sweep
from ...results.sweeps.design import design_of_sweep
from ...results.sweeps.row import SEED


def design_of(results: Any, of: str) -> Design:
    """Read a result or its directory. Raises ValueError if it is of another kind."""
    if is_sweep(results):
        return design_of_sweep(load_sweep(results))
    if isinstance(results, Comparison):
        return design_of_comparison(results, of)
    is_path = isinstance(results, Path | str)
    if is_path and Path(results, "comparison.csv").is_file():
        return design_of_comparison(compare_runs(results, varying=[SEED]), of)
    from ..analysis import Results  # Imported here, because that is slow.
    from ..analysis.design import design_of_analysis

    if is_path and Path(results, "analysis.json").is_file():
        return design_of_analysis(Results.load(Path(results)))
    if isinstance(results, Results):
        return design_of_analysis(results)
    what = results if is_path else f"an object of type {type(results).__name__}"
    raise ValueError(
        f"effect: {what} is no finished sweep, comparison or analysis; pass one of these or its "
        "directory, or compare_runs(runs, varying=[...]) for other runs"
    )
