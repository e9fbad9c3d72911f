"""Split columns into tables that fit the terminal."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from rich.cells import cell_len
from rich.table import Table
from rich.text import Text

GAP = 2
"""Spaces between two columns."""

LABEL_WIDTH = 36
"""The maximum width of a label column, such as method names. Longer labels wrap."""


@dataclass(frozen=True, kw_only=True)
class Column:
    """A title, which may span lines, and one cell per row. Both may contain Rich markup."""

    title: str
    cells: Sequence[str]
    justify: Literal["left", "right"] = "right"

    @property
    def width(self) -> int:
        lines = [line for cell in (self.title, *self.cells) for line in cell.split("\n")]
        return max(cell_len(Text.from_markup(line, emoji=False).plain) for line in lines)


def fit_tables(head: Sequence[Column], columns: Sequence[Column], width: int) -> list[Table]:
    """Split `columns` into as few tables as fit in `width`. Each repeats the `head` columns."""
    head_width = sum(min(column.width, LABEL_WIDTH) + GAP for column in head)
    blocks: list[list[Column]] = [[]]
    used = head_width
    for column in columns:
        if blocks[-1] and used + column.width > width:
            blocks.append([])
            used = head_width
        blocks[-1].append(column)
        used += column.width + GAP
    return [_table(head, block) for block in blocks]


def _table(head: Sequence[Column], columns: Sequence[Column]) -> Table:
    # Pad the titles with newlines at the top, so that their last lines align.
    newlines = max(column.title.count("\n") for column in (*head, *columns))
    table = Table(box=None, padding=(0, GAP, 0, 0), pad_edge=False, header_style="bold")
    for column in head:
        title = "\n" * (newlines - column.title.count("\n")) + column.title
        table.add_column(title, max_width=LABEL_WIDTH, overflow="fold")
    for column in columns:
        title = "\n" * (newlines - column.title.count("\n")) + column.title
        table.add_column(title, justify=column.justify, no_wrap=True)
    for row in zip(*(column.cells for column in (*head, *columns)), strict=True):
        table.add_row(*row)
    return table
