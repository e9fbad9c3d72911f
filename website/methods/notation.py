"""Typeset the plain-text formulas of docstrings as MathML, which browsers render without scripts.

A method's update rule is the indented paragraph after its docstring's summary. Each line has the
form `When: statement;  statement`, with two spaces after the semicolon.

Greek letters are spelled out, and `xhat` and `xbar` have accents. `_` and `^` take one word or a
group in braces. ` / ` makes a fraction of its two neighbors, and `*` is an invisible product.
"""

import re

from latex2mathml.converter import convert

from ..markup import literal

GREEK = "alpha beta gamma delta Delta zeta eta theta lambda mu sigma tau phi"
SYMBOLS = {name: rf"\{name}" for name in GREEK.split()} | {
    "eps": r"\epsilon",
    "xhat": r"\hat{x}",
    "xbar": r"\bar{x}",
}
OPERATORS = {"<-": r"\leftarrow", "<=": r"\leq", "!=": r"\neq", "in": r"\in", "*": r"\:"}
OPERATORS |= {"sum": r"\sum", "lr": r"\mathrm{lr}"}
FUNCTIONS = ("max", "mean", "merge", "min", "Nesterov", "orthonormal", "sign")
CLOSING = {"(": ")", "[": "]", "{": "}"}
TOKEN = re.compile(r"<-|<=|!=|[A-Za-z]+|\d+|\S")

SIGNS = {"<-": "←", "-": "\N{MINUS SIGN}", "*": "·"}
_WORD = rf"(?:{'|'.join(SYMBOLS)})"
_SCRIPT = r"(?:_[A-Za-z\d]+|\^-?\w)"
# A single letter is a symbol, unless it is an English word or part of a name such as "D-PSGD".
_LETTER = r"(?<!-)(?:[B-HJ-Zb-z]|a(?= =| is |\.))(?![-!]\w|\.\w)"
INLINE = re.compile(
    rf"`[^`]*`|(?<![\w'./])((?:{_WORD}|[A-Za-z\d]){_SCRIPT}+|{_WORD}|lr|{_LETTER})(?!\w)"
)


def _term(tokens: list[str]) -> str:
    """Remove a symbol or a bracketed group from `tokens`, and return it as LaTeX."""
    token = tokens.pop(0)
    if token in CLOSING:
        terms = _sequence(tokens, CLOSING[token])
        is_fraction = len(terms) == 1 and terms[0].startswith(r"\frac")
        body = " ".join(terms)
        if token == "{" or is_fraction:
            return f"{{{body}}}"
        left, right = (r"\left", r"\right") if r"\frac" in body else ("", "")
        return f"{left}{token}{body}{right}{CLOSING[token]}"
    if token == "sqrt":
        return rf"\sqrt{{{_bare(_term(tokens))}}}"
    if token in FUNCTIONS:
        name = rf"\mathrm{{{token}}}"
        return name + _term(tokens) if tokens[:1] == ["("] else name
    if len(token) > 2 and token.isalpha() and token not in SYMBOLS | OPERATORS:
        return rf"\mathrm{{{token}}}"
    return (SYMBOLS | OPERATORS).get(token, token)


def _scripted(tokens: list[str]) -> str:
    is_function, term = tokens[0] in FUNCTIONS, _term(tokens)
    while tokens[:1] in (["_"], ["^"]):
        term += f"{tokens.pop(0)}{{{_term(tokens)}}}"
    return term + r"\," if is_function and term.endswith("}") else term


def _sequence(tokens: list[str], end: str) -> list[str]:
    terms: list[str] = []
    while tokens and tokens[0] != end:
        if tokens[0] == "/":
            del tokens[0]
            terms.append(rf"\frac{{{_bare(terms.pop())}}}{{{_bare(_scripted(tokens))}}}")
        else:
            terms.append(_scripted(tokens))
    if end and not tokens:
        raise ValueError(f"a formula lacks a closing {end}")
    del tokens[:1]
    return terms


def _bare(term: str) -> str:
    return term[1:-1] if term[0] == "(" and term[-1] == ")" else term


def latex(formula: str) -> str:
    return " ".join(_sequence(TOKEN.findall(formula), ""))


def mathml(formula: str, display: str = "inline") -> str:
    return convert(latex(formula), display=display).replace(
        ' xmlns="http://www.w3.org/1998/Math/MathML"', ""
    )


def with_symbols(text: str) -> str:
    """Return prose as one line of Markdown, with its symbols typeset."""
    text = " ".join(text.split())
    for plain, sign in SIGNS.items():
        text = text.replace(f" {plain} ", f" {sign} ")
    parts, position = [], 0  # The bars below keep `literal` from stripping spaces.
    for match in INLINE.finditer(text):
        if match[1]:
            parts.append(literal(f"|{text[position : match.start()]}|")[1:-1])
            symbol = re.sub(r"\^(-\w)", r"^{\1}", match[1])
            parts.append(f"<span>{mathml(symbol)}</span>")
            position = match.end()
    return "".join(parts) + literal(f"|{text[position:]}")[1:]
