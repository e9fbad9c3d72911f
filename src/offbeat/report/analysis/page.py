"""The HTML report that shows the analyses of several runs side by side."""

from __future__ import annotations

from pathlib import Path

from ..html.document import embed, write_document
from .figures import sections
from .results import Results


def write_page(results: Results, path: Path | str, command: str | None = None) -> Path:
    """Write a self-contained HTML report that works offline."""
    counts = sorted({analysis.samples for analysis in results.analyses.values()})
    return write_document(
        "offbeat.report.analysis",
        Path(path),
        names=list(results.groups),
        count=len(results.analyses),
        caption=f"{results.setup} {results.table_note}",
        samples=" or ".join(f"{count:,}" for count in counts),
        split=results.settings.split,
        table=results.table(),
        notes=results.notes,
        sections=[
            (
                title,
                " ".join(dict.fromkeys(chart.caption for chart in charts)),
                [(chart.title, embed(chart)) for chart in charts],
            )
            for title, charts in sections(results).items()
        ],
        command=command,
    )
