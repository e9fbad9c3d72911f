"""The progress lines that commands print without a terminal."""

import re
import threading
from contextlib import contextmanager

import pytest

import offbeat
from offbeat.cli import main
from offbeat.methods import AsyncSGD
from offbeat.problems import LeastSquares
from offbeat.util import progress

SMALL = "--method AsyncSGD --problem LeastSquares --workers 2 --budget.samples 640 --out out"
END_OF_A_RUN = "100.0% of the budget, 640 samples; evaluated at [0-9]+ samples: loss=.+"


@pytest.fixture
def lines(tmp_path, monkeypatch):
    """The line that would be printed if a minute passed at the end of the work."""
    monkeypatch.chdir(tmp_path)
    found = []

    @contextmanager
    def at_the_end(text, seconds):
        yield
        found.append(text(60))

    monkeypatch.setattr(progress, "say_periodically", at_the_end)
    return found


@pytest.mark.parametrize(
    ("command", "line"),
    [
        ("simulate", END_OF_A_RUN),
        ("run", END_OF_A_RUN),
        ("sweep --over seed=0,1 --jobs 1", "sweep: 2 of 2 cells done, about 00:00 remaining"),
    ],
)
def test_each_command_logs_its_progress(command, line, lines):
    assert main(f"{command} {SMALL}".split()) == 0
    assert len(lines) == 1
    assert re.fullmatch(rf"\[1 min\] {line}", lines[0]), lines


def test_a_terminal_and_python_get_no_such_lines(lines, monkeypatch):
    offbeat.simulate(AsyncSGD(), LeastSquares(), budget=offbeat.Budget(samples=64))
    monkeypatch.setattr(progress, "_is_terminal", lambda: True)
    assert main(f"simulate {SMALL}".split()) == 0
    assert not lines


def test_lines_are_printed_while_the_main_thread_is_blocked(monkeypatch, capsys):
    monkeypatch.setattr(progress, "REPORT_SECONDS", 0.001)
    calls = threading.Semaphore(0)
    with progress.progress_lines(lambda: calls.release() or "busy"):
        assert all(calls.acquire(timeout=60) for _ in range(2))
    assert capsys.readouterr().err.startswith("offbeat: [0 min] busy\n" * 2)
