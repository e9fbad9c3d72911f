"""A method's results on Digits, and the studies that run it."""

import functools
import re

import yaml

from ..paths import DOCS, ROOT

CATALOG = ROOT / "src/offbeat/studies/catalog"
DIGITS = "benchmarks/results/digits.md"


def sections() -> dict[str, str]:
    """Return the sections of docs/reference/methods.md by title."""
    text = (DOCS / "reference/methods.md").read_text(encoding="utf-8")
    return dict(section.split("\n", 1) for section in text.split("\n## ")[1:])


@functools.cache
def table() -> dict[str, dict[str, str]]:
    """Return the cells of the results on Digits, by method and then by column."""
    text = (ROOT / DIGITS).read_text(encoding="utf-8")
    lines = [line for line in text.splitlines() if line.startswith("|")]
    head, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return {row[0]: dict(zip(head[1:], row[1:], strict=True)) for row in rows}


def on_digits(name: str) -> dict[str, str]:
    if name not in table():
        raise SystemExit(f"add {name} to the table in {DIGITS}")
    return table()[name]


@functools.cache
def _studies() -> dict[str, tuple[str, str]]:
    """Return each study's question and the text of its `method:` settings."""
    found = {}
    for path in sorted(CATALOG.glob("*.yaml")):
        text = path.read_text(encoding="utf-8")
        question = re.search(r"^question:.*(\n .*)*", text, re.MULTILINE)
        choices = re.findall(r"\bmethod: (?:\[[^]]*|\{[^}]*|\S+ ?\w*)", text)
        found[path.stem] = yaml.safe_load(question[0])["question"], " ".join(choices)
    return found


def studies_of(name: str) -> dict[str, str]:
    """Return the questions of the studies that run a method, by study."""
    mention = re.compile(rf"\b{name}\b")
    return {study: question for study, (question, m) in _studies().items() if mention.search(m)}
