"""Sizes, style, label escaping and file output that all Matplotlib figures share."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

from matplotlib import style
from matplotlib.figure import Figure

from ..util.files import atomic_write

SCREEN_DPI = 200
PRINT_DPI = 300
COLUMN_WIDTH, PAGE_WIDTH = 3.3, 6.8
"""The widths in inches of one column of a paper, and of two columns."""
FONT_SIZE = 8
STYLE: Any = {
    "font.size": FONT_SIZE,
    "axes.titlesize": FONT_SIZE,
    "axes.linewidth": 0.6,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "lines.linewidth": 1.2,
    "lines.markersize": 3.5,
    "legend.fontsize": FONT_SIZE - 0.5,
    "legend.frameon": False,
    "legend.handlelength": 2.6,
    "legend.columnspacing": 1.2,
    "legend.labelspacing": 0.4,
}

_SAVE_SETTINGS: Any = {"pdf.fonttype": 42, "svg.fonttype": "none", "svg.hashsalt": "offbeat"}
"""Settings that keep text editable in PDF and SVG files, and make the files reproducible."""


def escape_label(text: object) -> str:
    """Escape a label, in which Matplotlib would read `$...$` as a formula."""
    return str(text).replace("$", r"\$")


def save_figure(figure: Figure, path: Path, dpi: int = SCREEN_DPI) -> Path:
    """Write a figure atomically, in the format of the path's suffix, ignoring `rcParams`."""
    no_date = {".pdf": {"CreationDate": None}, ".svg": {"Date": None}}.get(path.suffix)
    with style.context(["default", _SAVE_SETTINGS]), atomic_write(path) as temporary_path:
        figure.savefig(temporary_path, format=path.suffix[1:], dpi=dpi, metadata=no_date)
    return path


def png_bytes(figure: Figure) -> bytes:
    """Return a figure as a PNG image for a page, ignoring `rcParams`."""
    image = io.BytesIO()
    with style.context("default"):
        figure.savefig(image, format="png", dpi=SCREEN_DPI)
    return image.getvalue()
