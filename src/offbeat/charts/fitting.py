"""Fit labels into the space that a figure has for them."""

from __future__ import annotations

import math
import re
import textwrap
import zlib
from typing import Any

from matplotlib.textpath import text_to_path
from matplotlib.ticker import Formatter

from .images import escape_label

_LONG_MATRIX = re.compile(r"[(\[]{2}[-+\d.e, ()\[\]]{100,}\d[)\]]{2}")
"""The weights or edges of a graph, if they would fill more than two lines of a legend."""


def wrap(text: str, width: int) -> str:
    """Wrap and escape a label. Parentheses that fit on one line are not split."""

    def join(word: re.Match[str]) -> str:
        return word[0].replace(" ", "\0") if len(word[0]) <= width + 2 else word[0]

    joined = re.sub(r"[^\s()]*\([^()]*\)", join, _LONG_MATRIX.sub(_abbreviate, text))
    joined = re.sub(r"(?<=\d) (?=(m?s|[MG]bit/s)\b)", "\0", joined)  # Keep a unit with its number.
    joined = re.sub(r"\S+", lambda word: _split_call(word[0], width + 2), joined)
    return escape_label(textwrap.fill(joined, width, break_long_words=False).replace("\0", " "))


def _split_call(word: str, width: int) -> str:
    """Let a word that is too long, such as nested calls, break after its opening parentheses."""
    end = word.rfind("(", 1, width) + 1 if len(word) > width else 0
    return f"{word[:end]} {_split_call(word[end:], width)}" if end else word


def _abbreviate(matrix: re.Match[str]) -> str:
    """Return the start of a matrix, and a checksum that tells it from others."""
    start = matrix[0][:24].rpartition(",")[0]
    return f"{start}, \u2026{matrix[0][-2:]} #{zlib.crc32(matrix[0].encode()) & 0xFFFF:04x}"


class SpacedLabels(Formatter):
    """Labels the ticks of a horizontal axis, except those that would touch the previous label."""

    def __init__(self, formatter: Formatter) -> None:
        self._formatter = formatter

    def __call__(self, x: float, pos: int | None = None) -> str:
        return self._formatter(x, pos)

    def format_ticks(self, values: list[float]) -> list[str]:
        axis: Any = self.axis
        label, transform = axis.majorTicks[0].label1, axis.axes.get_xaxis_transform()
        font, size = label.get_fontproperties(), label.get_fontsize()
        low, high = sorted(axis.get_view_interval())
        texts = self._formatter.format_ticks(values)
        last_center, last_width = -math.inf, 0.0  # In points.
        for k, (x, text) in enumerate(zip(values, texts, strict=True)):
            center = transform.transform((x, 0))[0] * 72 / axis.figure.dpi
            width, _, _ = text_to_path.get_text_width_height_descent(text, font, "$" in text)
            width = 1.3 * size if label.get_rotation() else width + 0.3 * size
            if abs(center - last_center) < (width + last_width) / 2:
                texts[k] = ""
            elif text and low <= x <= high:
                last_center, last_width = center, width
        return texts
