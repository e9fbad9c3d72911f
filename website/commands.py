"""The pages of the command reference, generated from each command's `--help`."""

import contextlib
import io
import os
import re
from unittest import mock

from offbeat.cli import main
from offbeat.cli.help import COMMANDS, GROUPS

from .markup import fenced, literal


def help_text(command: str) -> str:
    """Return a command's help without line wrapping."""
    out = io.StringIO()
    with mock.patch.dict(os.environ, COLUMNS="100000"), contextlib.redirect_stdout(out):
        if main([command, "--help"]):
            raise SystemExit(f"offbeat {command} --help failed")
    return out.getvalue().replace(" \b", "")


def option_definitions(section: str) -> list[str]:
    definitions = []
    for entry in re.split(r"\n(?=  \S)", section):
        option, *text = re.split(r"\s{2,}", entry.strip(), maxsplit=1)
        # Keep the default and the choices of class, but not the Python type.
        meaning = re.sub(
            r"type: .*?(, (?=default: |known subclasses: )|(?=\)$))", "", "".join(text)
        )
        meaning = re.sub(r"\boffbeat\.\w+\.(?=[A-Z])| \(\)$|, (?=\)$)", "", meaning)
        definitions.append(f"`{option}`\n:   {literal(meaning)}")
    return definitions


def command_page(command: str) -> str:
    usage, *sections = help_text(command).strip().split("\n\n")
    parts = [f"# offbeat {command}", fenced(usage.removeprefix("usage: "))]
    for section in sections:
        title, _, body = section.partition(":\n")
        if not body:
            parts.append(literal(section))
            continue
        parts.append(f"## {literal(title[0].upper() + title[1:]).split('. ')[0]}")
        parts += [fenced(body, "sh")] if title == "Examples" else option_definitions(body)
    return "\n\n".join(parts)


def add_commands(pages: dict[str, str]) -> list[str]:
    """Add each command's page to `pages`, and return their navigation items."""
    for title, names in GROUPS.items():
        pages["reference/commands.md"] += f"\n## {title}\n"
        for name in names:
            pages[f"commands/{name}.md"] = command_page(name)
            link = f"[`offbeat {name}`](../commands/{name}.md)"
            pages["reference/commands.md"] += f"\n{link}\n:   {literal(COMMANDS[name].summary)}\n"
    return [f"- [{name}](commands/{name}.md)" for names in GROUPS.values() for name in names]
