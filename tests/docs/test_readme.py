"""Check the commands and examples of the README."""

from __future__ import annotations

from pathlib import Path

import pytest

import offbeat
from offbeat.cli import main
from offbeat.methods import METHODS
from tests.docs.pages import ROOT, commands, save_files
from tests.support.workplace import enter_workplace

pytestmark = pytest.mark.slow

README = (ROOT / "README.md").read_text()


def test_the_method_count_matches_the_registry():
    assert f"[{len(METHODS)} methods]" in README


def test_citation_file_has_the_current_version():
    assert f"\nversion: {offbeat.__version__}\n" in (ROOT / "CITATION.cff").read_text()


def test_the_readme_commands_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
):
    enter_workplace(tmp_path, monkeypatch)
    save_files(README)
    compare, run, replay = (command[1:] for command in commands(README))
    short = ["--budget.samples", "640", "--workers", "3"]
    assert main([*compare, *short, "--num_seeds", "1", "--rates", "0.1", "--jobs", "1"]) == 0
    assert Path("runs/links/report.html").is_file()
    assert main([*run, *short]) == 0
    assert main(replay) == 0
    assert "bitwise identical" in capfd.readouterr().out
