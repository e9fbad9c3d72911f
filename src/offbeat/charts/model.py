"""Charts and tables as plain data, which the other modules of this package render.

A `Chart` has panels, a `Panel` has series, and a `Series` has marks (data points). `Exhibits` is
the set of all charts and tables of one report. All strings are literal text, never markup.
"""

from __future__ import annotations

import json
import math
import re
import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from html import escape
from pathlib import Path
from typing import Any, Literal

from ..migrations.format import FormatError
from ..migrations.reports import EXHIBITS
from ..textio.text import read_text
from ..util.files import write_text
from .summary import Summary

EXHIBITS_FILE = "exhibits.json"

Position = str | bool | int | float
Kind = Literal[
    "line", "bar", "paired", "scatter", "heatmap", "curve", "contour", "raster", "interval", "dots"
]
EMPTY_CELL = "\u2013"
"""The text of a table cell without a value."""


def position_text(value: Position) -> str:
    """Format a tick or the name of a series."""
    return f"{value:g}" if isinstance(value, float) else str(value)


def axis_label(text: str, *, log: bool) -> str:
    """Return an axis label, with "log scale" added if `log` is true."""
    if not log or "log scale" in text:
        return text
    return f"{text[:-1]}, log scale)" if text.endswith(")") else f"{text} (log scale)".strip()


def column_key(title: str) -> str:
    return re.sub(r"\W+", "_", title.lower()).strip("_")


def _unique_positions(values: Iterable[Any]) -> list[Any]:
    """Remove duplicates. Numbers are sorted, and categories keep their order."""
    unique = list(dict.fromkeys(values))
    return unique if any(isinstance(value, str) for value in unique) else sorted(unique)


@dataclass(frozen=True)
class Mark:
    """One value per seed at the position `x`. A heat map shows `note` if a value is not finite."""

    x: Position
    values: list[float]
    note: str = ""
    has_diverged: bool = False

    @cached_property
    def _finite(self) -> Summary:
        return Summary(self.values).finite

    @property
    def mean(self) -> float:
        """The mean of the seeds that have a value, or NaN."""
        return self._finite.mean

    @property
    def deviation(self) -> float:
        """The sample standard deviation of the finite values, or 0 if there are fewer than two."""
        return self._finite.deviation if math.isfinite(self._finite.deviation) else 0

    @property
    def band(self) -> tuple[float, float]:
        """The lower and upper edge of the band or error bar."""
        return self.mean - self.deviation, self.mean + self.deviation

    @property
    def is_partial(self) -> bool:
        """Whether only some seeds have a value. A figure must show that, since it biases `mean`."""
        return 0 < len(self._finite.values) < len(self.values)


@dataclass(frozen=True, kw_only=True)
class Interval(Mark):
    """An estimate, whose band is its confidence interval."""

    bounds: tuple[float, float]

    @property
    def band(self) -> tuple[float, float]:
        return self.bounds


@dataclass(frozen=True, kw_only=True)
class Gap(Mark):
    """A mark that lacks values. Its `symbol`, a Matplotlib marker, is explained by its note."""

    symbol: str


@dataclass(frozen=True)
class Series:
    """A line, a set of bars, or a row of a heat map.

    Args:
        note: text that follows the name in the legend.
        events: crosses on a curve, or rings around marks, each explained by its note.
    """

    name: Position
    marks: list[Mark]
    note: str = ""
    events: list[Mark] = field(default_factory=list[Mark])

    @property
    def label(self) -> str:
        return position_text(self.name) + (f" ({self.note})" if self.note else "")

    @property
    def has_gaps(self) -> bool:
        return any(isinstance(mark, Gap) for mark in self.marks)


@dataclass(frozen=True, kw_only=True)
class Panel:
    """One pair of axes. Panels with the same `y` and `group` share their vertical scale.

    Args:
        y: the label of the vertical axis.
        log: whether the vertical axis, or the color scale of a heat map, is logarithmic.
        percent: whether the values are fractions that are labeled as percentages.
        ceiling: the largest value that the quantity can have, which bands do not exceed.
        references: the heights of dashed horizontal lines, by name. NaN shows only the name.
    """

    title: str = ""
    y: str
    series: list[Series]
    log: bool = False
    group: str = ""
    percent: bool = False
    ceiling: float | None = None
    limits: tuple[float, float] | None = None
    references: dict[str, float] = field(default_factory=dict[str, float])

    @cached_property
    def positions(self) -> list[Any]:
        return _unique_positions(mark.x for series in self.series for mark in series.marks)

    @cached_property
    def has_log_y(self) -> bool:
        return self.log and any(mark.mean > 0 for series in self.series for mark in series.marks)

    @cached_property
    def _bounds(self) -> tuple[float, float]:
        values = [v for series in self.series for mark in series.marks for v in mark.values]
        low = -math.inf if any(value < 0 for value in values) else 0
        high = self.ceiling or (1 if self.percent else math.inf)
        return low, math.inf if any(value > high for value in values) else high

    def band(self, mark: Mark) -> tuple[float, float]:
        """Return a mark's band, clipped at 0 and at the ceiling unless the data cross them.

        On a logarithmic axis, a band that would reach far below all seeds ends at the lowest one.
        """
        low, high = self._bounds
        lowest = min((value for value in mark.values if 0 < value <= mark.mean), default=mark.mean)
        if self.has_log_y and mark.band[0] < lowest / 2:
            low = lowest
        return max(mark.band[0], low), min(mark.band[1], high)

    def grid(self) -> tuple[list[Any], list[Any], dict[tuple[int, int], Mark]]:
        """Return a heat map's rows and columns, and its marks keyed by (row, column) index."""
        rows = _unique_positions(series.name for series in self.series)
        cells = {
            (rows.index(series.name), self.positions.index(mark.x)): mark
            for series in self.series
            for mark in series.marks
        }
        return rows, self.positions, cells


@dataclass(frozen=True, kw_only=True)
class Chart:
    """A figure.

    Args:
        kind: "line" joins a few marks that have error bars. "curve" joins many, with a band.
            "paired" is like "bar", but joins the values of each seed instead of drawing error bars.
            "interval" has a point and a vertical line for each `Interval`. "dots" is like
            "heatmap", but has a colored point for each mark, at its true position.
        x: the label of the horizontal axes.
        value: the label of the color scale.
        log: whether the horizontal axes are logarithmic.
        discrete: whether each position gets a tick.
        limits: the range of the vertical axes or of the color scale.
        size: the width and height in inches. By default it follows from the panels.
        title: with `caption`, the text that a document prints beside the figure.
    """

    kind: Kind = "line"
    x: str
    panels: list[Panel]
    value: str = ""
    log: bool = False
    discrete: bool = False
    limits: tuple[float, float] | None = None
    size: tuple[float, float] | None = None
    title: str = ""
    caption: str = ""

    @property
    def is_map(self) -> bool:
        return self.kind in ("heatmap", "contour", "raster", "dots")

    @property
    def has_categories(self) -> bool:
        """Whether even numbers on the horizontal axis are treated as categories."""
        return self.kind in ("bar", "paired", "interval")

    @cached_property
    def names(self) -> list[Position]:
        """The names of the series, whose order determines their styles."""
        return list(dict.fromkeys(series.name for panel in self.panels for series in panel.series))

    def marked(self, text: str) -> Chart:
        """Return it with any text in the titles of its panels, since an image has no caption."""
        panels = [replace(p, title=f"{p.title} ({text})".lstrip()) for p in self.panels]
        return replace(self, panels=panels) if text else self

    def is_categorical(self, panel: Panel) -> bool:
        return self.has_categories or any(isinstance(x, str) for x in panel.positions)

    def has_log_x(self, panel: Panel) -> bool:
        is_numeric = (self.kind == "dots" or not self.is_map) and not self.is_categorical(panel)
        return self.log and is_numeric and any(0 < x < math.inf for x in panel.positions)

    def marks_of(self, panel: Panel, series: Series) -> list[Mark]:
        """Return the marks to draw, in order. A curve on a logarithmic axis starts after 0."""
        if self.is_categorical(panel):
            return series.marks
        if self.kind != "curve":
            return sorted(series.marks, key=lambda mark: float(mark.x))
        return (
            [m for m in series.marks if float(m.x) > 0] if self.has_log_x(panel) else series.marks
        )


@dataclass(frozen=True)
class Table:
    """A table of text with a title and a note. Notebooks display it.

    Args:
        stub: the number of leading columns that identify a row.
    """

    title: str
    head: list[str]
    rows: list[list[str]]
    note: str = ""
    stub: int = 1

    @property
    def keys(self) -> list[str]:
        """The names of the columns after the stub, such as "test_loss" for "Test loss"."""
        return list(map(column_key, self.head[self.stub :]))

    def select(self, keys: Sequence[str] | None = None) -> Table:
        """Keep the stub and the columns in `keys`, or by default those that are not empty."""
        columns = range(self.stub, len(self.head))
        if keys is None:
            kept = [
                k for k in columns if any(row[k] not in ("", "-", EMPTY_CELL) for row in self.rows)
            ]
        else:
            kept = [columns[self.keys.index(key)] for key in keys if key in self.keys]
        head, *rows = (
            [*row[: self.stub], *(row[k] for k in kept)] for row in (self.head, *self.rows)
        )
        return replace(self, head=head, rows=rows)

    def __repr__(self) -> str:
        widths = [max(map(len, column)) for column in zip(self.head, *self.rows, strict=True)]
        forms = [f"{'<' if k < self.stub else '>'}{width}" for k, width in enumerate(widths)]
        lines = ["  ".join(map(format, row, forms)) for row in (self.head, *self.rows)]
        return "\n".join([*lines, *textwrap.wrap(self.note, max(80, len(lines[0])))])

    def html(self, notes: Iterable[str | None] = (), answer: str = "") -> str:
        """Return the table as an HTML fragment, then the distinct `notes` and the `answer`."""
        items = "".join(f"<li>{escape(note)}</li>" for note in dict.fromkeys(notes) if note)

        def line(tag: str, cells: list[str]) -> str:
            return f"<tr>{''.join(f'<{tag}>{escape(cell)}</{tag}>' for cell in cells)}</tr>"

        # The classes keep MathJax from reading `$` as the start of a formula.
        return (
            f'<div class="tex2jax_ignore mathjax_ignore"><p><b>{escape(self.title)}</b></p><table>'
            f"<thead>{line('th', self.head)}</thead>{''.join(line('td', r) for r in self.rows)}"
            f"</table><p><small>{escape(self.note)}</small></p>"
            f"{items and f'<ul>{items}</ul>'}{answer and f'<p>{escape(answer)}</p>'}</div>"
        )

    _repr_html_ = html


@dataclass(frozen=True)
class Exhibits:
    """A report's title and conclusion, and its charts and tables keyed by file name stem."""

    charts: dict[str, Chart]
    tables: dict[str, Table]
    title: str = ""
    answer: str = ""

    def save(self, directory: Path) -> None:
        """Write exhibits.json, so that an export does not need the code that made the results."""
        write_text(
            directory / EXHIBITS_FILE,
            json.dumps(EXHIBITS.entry() | asdict(self), default=float),
        )

    @staticmethod
    def load(directory: Path) -> Exhibits:
        """Read what `save` wrote. Raises ValueError if it is invalid."""
        # Imported here, because every run imports this module and few need pydantic.
        from pydantic import TypeAdapter

        text = read_text(directory / EXHIBITS_FILE)
        try:
            saved = json.loads(text)
            EXHIBITS.read(saved, directory / EXHIBITS_FILE)
            return TypeAdapter(Exhibits).validate_python(saved)
        except FormatError:
            raise
        except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
            advice = "repeat the study's command to write it again"
            raise ValueError(f"{directory / EXHIBITS_FILE} is corrupt; {advice}") from error
