"""Extract commands, Python blocks and heading anchors from Markdown pages."""

import json
import re
import shlex
from pathlib import Path

ROOT = Path(__file__).parents[2]


def markdown(page: Path) -> str:
    """Return the text of a page, or of a notebook's Markdown cells."""
    if page.suffix != ".ipynb":
        return page.read_text()
    cells = json.loads(page.read_text())["cells"]
    return "\n\n".join("".join(c["source"]) for c in cells if c["cell_type"] == "markdown")


def commands(text: str) -> list[list[str]]:
    """Return the indented `offbeat` commands. Slow commands belong in fenced blocks."""
    lines = re.sub(r"\\\n\s+", "", text).splitlines()
    return [shlex.split(line) for line in lines if line.startswith("    offbeat ")]


def python_blocks(text: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", text, re.DOTALL)


def save_files(text: str) -> None:
    """Save each Python block that begins with its file name, such as `# model.py`."""
    for block in python_blocks(text):
        if name := re.match(r"# (\w+\.py)\n", block):
            Path(name[1]).write_text(block)


def prose(text: str) -> str:
    return re.sub(r"```.*?```", "", text, flags=re.DOTALL)


def anchors(text: str) -> set[str]:
    headings = re.findall(r"^#+ (.+)", prose(text), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
