"""Write commands and paths so that the user can paste them into a shell or into Python."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from pathlib import Path

from ..util.credentials import hide_in_command

Word = str | os.PathLike[str]


def quote(word: Word) -> str:
    """Like `shlex.quote`, but on Windows write the word for both cmd and PowerShell."""
    text = os.fspath(word)
    if sys.platform != "win32":
        return shlex.quote(text)
    text = text.replace("\\", "/")
    if re.fullmatch(r"[\w+=:,./-]+", text):
        return text
    # The two shells escape a double quote differently. Our arguments accept single quotes instead.
    inner = text.replace('"', '\\"' if "'" in text else "'")
    return f'"{inner}"'


def command_line(*words: Word) -> str:
    """Return the shell command that has these words as its arguments, but no credentials."""
    return " ".join(map(quote, hide_in_command(os.fspath(word) for word in words)))


def in_folder(folder: Path, command: str) -> str:
    """Return the commands that run `command` in a folder. Windows PowerShell has no `&&`."""
    then = "\n" if sys.platform == "win32" else " && "
    return f"cd {quote(folder)}{then}{command}"


def install_command(extra: str) -> str:
    """Return the command that installs one of offbeat's extras."""
    return command_line("pip", "install", f"offbeat[{extra}]")


def path_literal(path: Word) -> str:
    """Return a path as a Python string literal."""
    return json.dumps(Path(path).as_posix(), ensure_ascii=False)
