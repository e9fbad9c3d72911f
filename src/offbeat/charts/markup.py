"""Write tables and text as LaTeX or Markdown."""

from __future__ import annotations

import re
import textwrap
import unicodedata
from collections.abc import Sequence

from .model import Exhibits, Table

_LATEX_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "#$%&_{}"}
    | {
        "\\": r"\textbackslash{}",
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        '"': "''",
        # Brace these, or at the start of a row LaTeX reads them as options of the line break.
        "[": "{[}",
        "]": "{]}",
        "*": "{*}",
        "\u00b1": r"$\pm$",
        "\u00d7": r"$\times$",
        "\u2212": "$-$",
        "\u2264": r"$\leq$",
        "\u2265": r"$\geq$",
        "\u2248": r"$\approx$",
        "\u2260": r"$\neq$",
        "\u221d": r"$\propto$",
        "\u221a": r"$\surd$",
        "\u221e": r"$\infty$",
        "\u2207": r"$\nabla$",
        "\u2211": r"$\sum$",
        "\u2113": r"$\ell$",
        "\u2020": r"\dag{}",
        "\u2013": r"\textendash{}",
        "\u2299": r"$\odot$",
        "\u2192": r"$\to$",
    }
    | {  # Greek letters become commands such as \alpha. Unicode spells lambda "lamda".
        letter: f"$\\{case(unicodedata.name(letter).split()[-1].replace('LAMDA', 'LAMBDA'))}$"
        for letters, case in [("αβγδεζηθικλμνξπρστυφχψω", str.lower), ("ΓΔΘΛΞΠΣΥΦΨΩ", str.title)]
        for letter in letters
    }
)
_SCRIPTS = {"<sub>": r"\textsubscript", "<super>": r"\textsuperscript"}
_BEYOND_PDFLATEX = re.compile(
    r"[^\x00-\u017e\u0218-\u021b\u2010-\u2016\u2018\u2019“”‡•…‰€←↑↓]|[«»ÐÞðþĄąĐđĘęĦħĮįĸĿŀŉŊŋŦŧŲų]"
)
"""Matches a character that pdflatex lacks unless a package is loaded."""
_ROWS_PER_PAGE = 36
_MAX_UNWRAPPED_CHARS = 30
"""Columns with more characters than this are set as paragraphs."""
_NUMBER = re.compile(r"(-?[\d,]+)(\.\d+)?([%*\u00d7\u2020]*(?: ± [\d.,]+\u2020?)?)")
"""Splits a numeric cell such as "97.2% ± 0.8" into its parts "97", ".2" and "% ± 0.8"."""


def latex_text(text: str) -> str:
    """Escape text for LaTeX."""
    # Turn the sign of a number into a minus, and keep LaTeX from joining "--" into a dash.
    text = re.sub(r"(?<![^\s(=])-(?=\d)", "\u2212", " ".join(text.split()))
    return re.sub("-(?=-)", "-{}", "".join(map(_escape, unicodedata.normalize("NFC", text))))


def _escape(character: str) -> str:
    """Return a character in LaTeX. A variant, such as a subscript 2, is built from its base."""
    if ord(character) in _LATEX_ESCAPES:
        return _LATEX_ESCAPES[ord(character)]
    base = unicodedata.normalize("NFKC", character).translate(_LATEX_ESCAPES)
    command = _SCRIPTS.get(unicodedata.decomposition(character).partition(" ")[0])
    if command:
        return f"{command}{{{base}}}"
    return base if base.isascii() else character


def engine_note(latex: str) -> str:
    """Return a note on how to compile this source if pdflatex cannot, or else ""."""
    characters = list(dict.fromkeys(_BEYOND_PDFLATEX.findall(latex)))
    if not characters:
        return ""
    return (
        f"pdflatex cannot typeset {', '.join(characters[:5])}; compile with xelatex or lualatex, "
        r"after adding \usepackage{fontspec} and \setmainfont{NAME} with a font that has them"
    )


def latex_table(table: Table, label: str = "results") -> str:
    """Return `table` environments that fit a page. The first has the label `tab:LABEL`."""
    caption = rf"\caption{{{_caption(table.title, table.note)}}}\label{{tab:{_label_key(label)}}}"
    continued = rf"\caption{{{_caption(f'{table.title} (continued)', '')}}}"
    return "\\clearpage\n".join(
        _latex_page(table, table.rows[k : k + _ROWS_PER_PAGE], continued if k else caption)
        for k in range(0, len(table.rows) or 1, _ROWS_PER_PAGE)
    )


def latex_document(
    exhibits: Exhibits, figures: Sequence[tuple[str, str, float]], tables: Sequence[str]
) -> str:
    """Return a LaTeX article that includes the given figure and table files.

    Each figure is a tuple of its file name without suffix, its caption and its width in inches.
    """
    packages = ("[margin=2cm]{geometry}", "{booktabs}", "{graphicx}")
    lines = [r"\documentclass{article}", *(rf"\usepackage{text}" for text in packages)]
    lines += [r"\makeatletter\setlength{\@fptop}{0pt}\setlength{\@fpsep}{\floatsep}\makeatother"]
    lines += [r"\begin{document}", rf"\section*{{{latex_text(exhibits.title)}}}"]
    lines += [latex_text(text) + "\n" for text in exhibits.answer.splitlines()]
    lines += [rf"\input{{{name}}}" for name in tables]
    for count, (name, caption, inches) in enumerate(figures, 1):
        fit = rf"width={min(inches, 6.8):g}in,height=0.85\textheight,keepaspectratio"
        lines += [
            r"\begin{figure}[!htbp]",
            r"\centering",
            rf"\includegraphics[{fit}]{{{name}.pdf}}",
            rf"\caption{{{_caption(caption, '')}}}\label{{fig:{_label_key(name)}}}",
            r"\end{figure}",
        ]
        if count % 12 == 0:  # Flush the floats, because LaTeX limits how many can wait.
            lines.append(r"\clearpage")
    return "\n".join([*lines, r"\end{document}"]) + "\n"


def _label_key(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9]+", "-", name).strip("-")


def _caption(title: str, note: str) -> str:
    """Join the title and the note, adding a period unless the title ends in "." or "?"."""
    return latex_text(re.sub(r"(?<=[^.?])$", ".", title.strip()) + f" {note}")


def _latex_page(table: Table, body: list[list[str]], caption: str) -> str:
    columns = [_latex_column(title, cells) for title, *cells in zip(table.head, *body, strict=True)]
    # Transpose the columns. Each starts with its alignment, followed by its title and its cells.
    alignments, *lines = zip(*columns, strict=True)
    head, *rows = (f"  {' & '.join(line)} \\\\" for line in lines)
    text = [
        r"% Load graphicx and booktabs. Without booktabs, the rules are plain lines.",
        r"\begin{table}[!htbp]",
        "".join(rf"\providecommand{{\{rule}rule}}{{\hline}}" for rule in ("top", "mid", "bottom")),
        r"\centering\small",
        caption,
        r"\smallskip",
        r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
        rf"\begin{{tabular}}{{{''.join(alignments)}}}",
        *(r"  \toprule", head, r"  \midrule", *rows, r"  \bottomrule"),
        r"\end{tabular}}",
        r"\end{table}",
    ]
    return "\n".join(text) + "\n"


def _latex_column(title: str, cells: list[str]) -> list[str]:
    """Return a column's alignment, title and cells. Numbers are aligned at the decimal point."""
    number_parts = {cell: match.groups("") for cell in cells if (match := _NUMBER.fullmatch(cell))}
    width = max(map(len, cells), default=0)
    alignment = "r" if number_parts else "l"
    # Capitalize the first word if it is a plain lowercase word, and not a name such as top_k.
    title = re.sub(r"^[a-z](?=[a-z-]*( |$))", lambda first: first[0].upper(), title)
    lines = textwrap.wrap(title, max(width, 12), break_long_words=False)
    head = r"\\".join(map(latex_text, lines))
    if len(lines) > 1:
        head = rf"\begin{{tabular}}[b]{{@{{}}{alignment}@{{}}}}{head}\end{{tabular}}"
    if width > _MAX_UNWRAPPED_CHARS and not number_parts:
        box = r"\parbox[t]{5.5cm}{\raggedright %s\strut\smallskip}"
        return [alignment, head, *(box % latex_text(cell) for cell in cells)]

    def pad_part(cell: str, part: int) -> str:
        """Return one part of a number, padded invisibly to the longest such part in the column."""
        text = number_parts[cell][part]
        longest = max((n[part] for n in number_parts.values()), key=len)
        visible, padding = (each.translate(_LATEX_ESCAPES) for each in (text, longest[len(text) :]))
        return rf"{visible}\phantom{{{padding}}}" if padding else visible

    def format_cell(cell: str) -> str:
        if cell not in number_parts:
            return latex_text(cell)
        return latex_text(number_parts[cell][0]) + pad_part(cell, 1) + pad_part(cell, 2)

    return [alignment, head, *map(format_cell, cells)]


def markdown_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "".join(f"| {' | '.join(map(markdown_text, line))} |\n" for line in lines)


def markdown_text(text: object) -> str:
    """Escape the characters that Markdown would read as markup, HTML or a formula."""
    special = (
        r"[\\`*$|~]"
        r"|<(?=\S)|&(?=#?\w+;)"  # The start of an HTML tag or entity.
        r"|\](?=[(\[])"  # The middle of a link.
        r"|(?<![^\W_])_|_(?![^\W_])"  # An underscore, unless it is inside a word.
    )
    return re.sub(special, r"\\\g<0>", " ".join(str(text).split()))
