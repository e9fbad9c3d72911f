"""Keep the tables and the report of a study when its directory gets other results."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import replace

from ..charts.model import Exhibits
from ..util.replacing import replacing_results
from .results import StudyResult
from .saved import MANIFEST

_RESULT_FILES = (MANIFEST, "results.csv", "tuning.csv", "curves.csv", "verdicts.csv")


@contextmanager
def replacing_tables(result: StudyResult) -> Generator[StudyResult]:
    """Yield the result with a draft as its directory, whose files then replace the earlier ones.

    Earlier tables that differ move to `earlier/N`, with their report. The runs stay.
    """
    figures: list[str] = []
    with suppress(ValueError):  # There is no earlier report.
        figures = [f"{name}.png" for name in Exhibits.load(result.directory).charts]
    with replacing_results(result.directory, _RESULT_FILES, figures) as draft:
        yield replace(result, directory=draft)
