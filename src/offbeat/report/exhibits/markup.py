"""Write tables and text as LaTeX or Markdown."""

from __future__ import annotations

import re
import unicodedata

from .model import Table

_LATEX = str.maketrans(
    {character: f"\\{character}" for character in "#$%&_{}"}
    | {
        "\\": r"\textbackslash{}",
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        '"': "''",
        # At the start of a row, these would be options of the preceding line break.
        "[": "{[}",
        "]": "{]}",
        "*": "{*}",
        "\u00b1": r"$\pm$",
        "\u00d7": r"$\times$",
        "\u2212": "$-$",
        "\u2264": r"$\leq$",
        "\u2265": r"$\geq$",
        "\u2248": r"$\approx$",
        "\u221a": r"$\surd$",
        "\u2020": r"\dag{}",
    }
    | {
        letter: f"$\\{unicodedata.name(letter).split()[-1].lower().replace('lamda', 'lambda')}$"
        for letter in "αβγδεζηθικλμνξπρστυφχψω"
    }
)
_PAGE_ROWS = 36
_WRAPPED = 30
"""Columns with more characters than this are set as paragraphs."""


def latex_text(text: str) -> str:
    """Escape text for LaTeX."""
    text = re.sub(r"(?<![^\s(=])-(?=\d)", "\u2212", " ".join(text.split()))
    return re.sub("-(?=-)", "-{}", text.translate(_LATEX))


def latex_table(table: Table) -> str:
    """Return `table` environments that need only graphicx, and that fit a page."""
    pages = [Table(table.title, table.head, table.rows[:_PAGE_ROWS], table.note)] + [
        Table(f"{table.title} (continued)", table.head, table.rows[k : k + _PAGE_ROWS])
        for k in range(_PAGE_ROWS, len(table.rows), _PAGE_ROWS)
    ]
    return "\\clearpage\n".join(map(_latex_page, pages))


def _latex_page(table: Table) -> str:
    columns = list(zip(table.head, *table.rows, strict=True))
    long = [max(map(len, column)) > _WRAPPED for column in columns]
    layout = "".join(r"p{5.5cm}" if is_long else "l" for is_long in long)
    head, *rows = (
        f"  {' & '.join(map(latex_text, row))} \\\\" for row in (table.head, *table.rows)
    )
    caption = " ".join(filter(None, [re.sub(r"(?<![.?])$", ".", table.title), table.note]))
    lines = [
        r"% Requires \usepackage{graphicx}.",
        r"\begin{table}[htbp]",
        r"\centering",
        rf"\caption{{{latex_text(caption)}}}",
        r"\smallskip",
        r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
        rf"\begin{{tabular}}{{{layout}}}",
        *(r"  \hline", head, r"  \hline", *rows, r"  \hline"),
        r"\end{tabular}}",
        r"\end{table}",
    ]
    return "\n".join(lines) + "\n"


def markdown_text(text: object) -> str:
    """Escape the characters that Markdown would read as markup, HTML or a formula."""
    special = r"[\\`*$|~]|<(?=\S)|&(?=#?\w+;)|\](?=[(\[])|(?<![^\W_])_|_(?![^\W_])"
    return re.sub(special, r"\\\g<0>", " ".join(str(text).split()))
