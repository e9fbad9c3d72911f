"""Test modules share code, and reach the real runtime, only through tests/support."""

import re
from pathlib import Path

RUNTIME = r"offbeat\.(?:runtime\.(?:host|rendezvous)|distributed|experiments\.processes)\b"
IMPORT = re.compile(rf"^(?:from|import) (?:{RUNTIME}|tests\b.*\btest_).*", re.MULTILINE)


def test_no_test_module_imports_another_or_the_runtimes_internals():
    found = [
        f"{path}: {line}"
        for path in Path(__file__).parent.rglob("test_*.py")
        for line in IMPORT.findall(path.read_text())
        if f".{path.stem} " not in line  # A script in a string may import its own module.
    ]
    assert not found
