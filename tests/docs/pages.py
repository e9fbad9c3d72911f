"""Extract commands, Python blocks and heading anchors from Markdown pages."""

import re
import shlex
from pathlib import Path

ROOT = Path(__file__).parents[2]


def commands(text: str) -> list[list[str]]:
    """Return the indented `offbeat` commands. Slow commands belong in fenced blocks."""
    lines = re.sub(r"\\\n\s+", "", text).splitlines()
    return [shlex.split(line) for line in lines if line.startswith("    offbeat ")]


def python_blocks(text: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", text, re.DOTALL)


def prose(text: str) -> str:
    return re.sub(r"```.*?```", "", text, flags=re.DOTALL)


def anchors(text: str) -> set[str]:
    headings = re.findall(r"^#+ (.+)", prose(text), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
