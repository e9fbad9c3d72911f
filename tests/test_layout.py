"""Packages say where to start reading, and tests share code only through tests/support."""

import ast
import re
from pathlib import Path

import offbeat

RUNTIME = r"offbeat\.real\.(?:host|rendezvous|loop|processes)\b"
IMPORT = re.compile(rf"^(?:from|import) (?:{RUNTIME}|tests\b.*\btest_).*", re.MULTILINE)


def test_no_test_module_imports_another_or_the_runtimes_internals():
    found = [
        f"{path}: {line}"
        for path in Path(__file__).parent.rglob("test_*.py")
        for line in IMPORT.findall(path.read_text())
        if f".{path.stem} " not in line  # A script in a string may import its own module.
    ]
    assert not found


def test_each_package_names_one_of_its_files_to_read_first():
    silent = []
    for path in Path(offbeat.__file__).parent.glob("*/**/__init__.py"):
        docstring = ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or ""
        names = re.findall(r"Start\swith\s`([\w/.]+)`", docstring)
        if not names or not (path.parent / names[0]).exists():
            silent.append(path)
    assert not silent
