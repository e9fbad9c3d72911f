"""Problems from the user's own files: errors, exits and functions without annotations."""

import sys

import pytest

from offbeat.cli import main

UNANNOTATED = """
from offbeat.problems import LeastSquares
def make(dimension=2):
    return LeastSquares(dimension=dimension)
"""


@pytest.mark.parametrize(
    ("source", "code", "message"),
    [
        (UNANNOTATED, 0, ""),
        ("def make(dimension=2): pass", 2, "make returned None, which is not a Problem"),
        ("import sys\nsys.exit('no data found')", 1, "no data found"),
        ("\nWIDTH = 2 * HIDDEN", 2, "'HIDDEN' is not defined (users_problem.py:2)"),
    ],
)
def test_exit_code_and_message(source, code, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "users_problem.py").write_text(source)
    command = (
        "simulate --method SGD --workers 1 --budget.samples 64 --problem users_problem.py:make"
    )
    try:
        assert main([*command.split(), "--problem.dimension", "3"]) == code
    finally:
        sys.modules.pop("users_problem", None)
    assert message in capsys.readouterr().err
