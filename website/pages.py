"""Collect the site's files: the pages, the files that they link to, and the generated references.

Pages are written to be read in the repository, so their links are translated here.
"""

import json
import posixpath
import re
from pathlib import Path

from .api import add_api
from .commands import add_commands
from .methods.page import add_methods
from .paths import DOCS, ROOT
from .reference import BLOCK

TOP_PAGES = {"README.md": "index.md", "docs/README.md": "contents.md"}
# Code is matched first, so that nothing inside it counts as a link.
LINK = re.compile(r"```.*?```|`[^`\n]*`|\]\((?!\w+:|#)([^)#\s]+)", re.DOTALL)
SITE_ONLY = re.compile(r"^<!-- Only on the site:\n(.*?)^-->$", re.MULTILINE | re.DOTALL)
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


def site_name(path: Path) -> str:
    """Return where a file or directory of the repository appears in the site."""
    name = path.relative_to(ROOT).as_posix()
    if name in TOP_PAGES:
        return TOP_PAGES[name]
    if path.suffix == ".ipynb":
        name = name.removesuffix(".ipynb") + ".md"
    elif path.suffix not in (".md", ".png", ".svg"):
        # The generator skips hidden files.
        name = f"source/{name}.md".replace("/.", "/")
    return name.removeprefix("docs/")


def notebook_page(path: Path, files: dict[str, str | bytes]) -> str:
    """Return a notebook with its saved outputs as Markdown, and add it to `files` for download."""
    files[path.relative_to(DOCS).as_posix()] = path.read_bytes()
    parts = []
    for cell in json.loads(path.read_bytes())["cells"]:
        source = "".join(cell["source"])
        parts.append(f"```python\n{source}\n```" if cell["cell_type"] == "code" else source)
        for output in cell.get("outputs", []):
            data = output.get("data") or {"text/plain": output["text"]}
            if "image/png" in data:
                parts.append(f"![Output](data:image/png;base64,{data['image/png'].strip()})")
            else:
                text = "".join(data["text/plain"]).rstrip()
                parts.append(f"```{{.text .output}}\n{text}\n```")
    parts.append(f'<a href="{path.name}" download>Download this notebook</a>')
    return "\n\n".join(parts)


def source_page(path: Path, files: dict[str, str | bytes]) -> str:
    """Return the listing of a file or directory, and add an example to `files` for download."""
    name, link = path.relative_to(ROOT).as_posix(), ""
    if path.is_dir():
        text = "\n".join(sorted(p.name for p in path.iterdir() if p.name != "__pycache__"))
    else:
        text = path.read_text(encoding="utf-8")
        if name.startswith("examples/"):
            files[f"source/{name}"] = path.read_bytes()
            link = f'<a href="{path.name}" download>Download this file</a>\n\n'
    language = path.suffix.removeprefix(".") or "text"
    return f"{UNSEARCHED}# `{name}`\n\n{link}````{language}\n{text}\n````\n"


def completed(text: str) -> str:
    """Remove a reference page's generated list, and reveal the directives in its comment."""
    return SITE_ONLY.sub(r"\1", BLOCK.sub("", text))


def add(path: Path, files: dict[str, str | bytes]) -> None:
    """Add a file of the repository to `files`, and recursively the files that it links to."""
    name = site_name(path)
    if name in files:
        return
    if path.suffix in (".png", ".svg"):
        files[name] = path.read_bytes()
        return
    if path.suffix not in (".md", ".ipynb"):
        files[name] = source_page(path, files)
        return

    def translate(match: re.Match[str]) -> str:
        if match[1] is None:
            return match[0]
        target = (path.parent / match[1]).resolve()
        if not target.exists():
            raise SystemExit(f"{path.relative_to(ROOT)} links to {match[1]}, which does not exist")
        add(target, files)
        return "](" + posixpath.relpath(site_name(target), posixpath.dirname(name) or ".")

    files[name] = ""  # A placeholder, which ends the recursion if pages link to each other.
    text = notebook_page(path, files) if path.suffix == ".ipynb" else path.read_text("utf-8")
    files[name] = LINK.sub(translate, completed(text))


def navigation(contents: str, generated: dict[str, list[str]]) -> str:
    """Return the sections of docs/README.md as a nested list.

    `generated` maps the name of a listed page to the items that it introduces. Such a page becomes
    a section of its own, with the title of its link.
    """
    sections = {"Home": ["- [offbeat](index.md)", "- [Contents](contents.md)"]}
    for section in contents.split("\n## ")[1:]:
        title, *lines = section.splitlines()
        sections[title], indent = [], ""
        for line in lines:
            link = re.fullmatch(r"- \[(.+)\]\((.+)\)", line)
            if line.startswith("### "):
                sections[title].append(f"- {line.removeprefix('### ')}")
                indent = "    "
            elif link and link[2] in generated:
                sections[link[1]] = [line, *generated[link[2]]]
            elif link:
                sections[title].append(indent + line)
    return UNSEARCHED + "".join(
        f"- {title}\n" + "".join(f"    {line}\n" for line in lines)
        for title, lines in sections.items()
    )


def study_navigation() -> list[str]:
    """Return the navigation items of the studies and of their pages of tables."""
    studies = sorted(set((DOCS / "studies").glob("*.md")) - {DOCS / "studies/README.md"})
    items = [f"- [{path.stem}]({site_name(path)})" for path in studies]
    items.append("- Tables and figures")
    for index in sorted(DOCS.glob("studies/results/*/README.md")):
        items.append(f"    - [{index.parent.name}]({site_name(index)})")
    return items


def collect() -> dict[str, str | bytes]:
    """Return the contents of every file that the generator reads, by name."""
    files: dict[str, str | bytes] = {}
    for path in [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]:
        add(path, files)
    pages = {name: text for name, text in files.items() if isinstance(text, str)}
    generated = {
        site_name(DOCS / "studies/README.md"): study_navigation(),
        "reference/methods.md": add_methods(pages),
        "reference/api.md": add_api(pages),
        "reference/commands.md": add_commands(pages),
    }
    return files | pages | {"SUMMARY.md": navigation(pages["contents.md"], generated)}
