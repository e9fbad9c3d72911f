"""Commands in the shells and folders of Windows and macOS, tested by injection."""

import io
import re
import sys
from pathlib import Path, PureWindowsPath
from types import SimpleNamespace

import pytest

from offbeat.cli import main
from offbeat.cli.shells import tolerate_any_output, with_home_expanded
from offbeat.studies import load_study
from offbeat.studies.loading import with_fallback
from offbeat.system import platforms, shell

SMALL = ["--workers", "2", "--budget.samples", "128"]
SIMULATE = ["simulate", "--method", "AsyncSGD", *SMALL]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def windows(monkeypatch):
    for module in (platforms, shell):
        monkeypatch.setattr(module, "sys", SimpleNamespace(platform="win32"))


@pytest.mark.parametrize(
    ("word", "on_linux", "on_windows"),
    [
        ("seed=0,1", "seed=0,1", "seed=0,1"),
        ("", "''", '""'),
        ("mae<=2", "'mae<=2'", '"mae<=2"'),
        (r"runs\first", r"'runs\first'", "runs/first"),
        (r"C:\my runs", r"'C:\my runs'", '"C:/my runs"'),
        ('CSV(path="a")', "'CSV(path=\"a\")'", "\"CSV(path='a')\""),
    ],
)
def test_words_are_quoted_for_the_platform(word, on_linux, on_windows, monkeypatch):
    for platform, expected in (("linux", on_linux), ("win32", on_windows)):
        monkeypatch.setattr(shell, "sys", SimpleNamespace(platform=platform))
        assert shell.quote(word) == expected


def test_the_repeat_command_has_double_quotes_on_windows(monkeypatch, capsys):
    monkeypatch.setattr(shell, "sys", SimpleNamespace(platform="win32"))
    assert main([*SIMULATE, "--out", "my runs"]) == 0
    assert 'offbeat simulate --config "my runs/experiment.yaml"' in capsys.readouterr().out
    assert shell.in_folder(Path("paper"), "pdflatex main.tex") == "cd paper\npdflatex main.tex"


def test_a_path_in_advice_for_python_is_a_valid_literal(monkeypatch):
    monkeypatch.setattr(shell, "Path", PureWindowsPath)
    assert shell.path_literal(r"C:\Users\Zoë\tuned") == '"C:/Users/Zoë/tuned"'


@pytest.mark.parametrize(
    "words", [["'LocalSGD(local_steps=16)'"], ["SGD", "--varying='optimizer=LARS,LAMB'"]]
)
def test_an_argument_that_kept_its_single_quotes_gets_advice(words, capsys):
    assert main(["compare", *words, *SMALL]) == 2
    assert "use double quotes" in capsys.readouterr().err
    assert main(["compare", "NoSuchMethod"]) == 2
    assert "quotes" not in capsys.readouterr().err


def test_a_tilde_is_the_home_folder(tmp_path, monkeypatch):
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    assert main([*SIMULATE, "--out", "~/runs"]) == 0
    assert main(["export", "~/runs", "--format", "csv", "--out=~/tables"]) == 0
    assert {path.name for path in tmp_path.iterdir()} == {"home"}
    assert {"runs", "tables"} <= {path.name for path in (tmp_path / "home").iterdir()}
    settings = ["--problem.path", "~/a.csv", "--problem.test=~/b.csv", "--target", "~"]
    assert with_home_expanded(settings) == settings


@pytest.mark.parametrize("errors", ["strict", "surrogateescape"])
def test_a_character_that_the_encoding_lacks_is_replaced(errors, monkeypatch):
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, "ascii", errors))
    tolerate_any_output()
    print("1 ± 2 in caf\udce9", end="", flush=True)
    assert output.getvalue() == b"1 ? 2 in caf\xe9"


@pytest.mark.parametrize(
    "command",
    [
        "launch train.py",
        "compare AsyncSGD --workers 2 --script train.py --out script",
        "study hogwild --scale smoke --part memory",
    ],
)
def test_what_needs_linux_says_so_in_one_line(command, windows, capsys):
    assert main(command.split()) == 2
    assert re.fullmatch(r"offbeat: .* requires Linux.* WSL\n", capsys.readouterr().err)
    assert not list(Path().iterdir())
    assert main([command.split()[0], "--help"]) == 0


def test_a_study_skips_the_parts_that_need_linux(windows):
    study = with_fallback(load_study("hogwild", "quick", seeds=4))
    assert (list(study.parts), study.seeds) == (["collisions", "steps"], 4)
    assert re.match(r"Skipped memory, largest: .* requires Linux", study.changes[0])
    assert "memory" not in study.description
    assert with_fallback(study) is study


@pytest.mark.parametrize(
    "command",
    [
        SIMULATE,
        ["compare", "AsyncSGD", "--seeds", "0", *SMALL, "--tune", "none", "--jobs", "1"],
        ["study", "hogwild", "--scale", "smoke", "--part", "steps", "--jobs", "1"],
    ],
    ids=lambda command: command[0],
)
def test_a_folder_with_only_a_file_managers_files_is_empty(command):
    Path("out/.ipynb_checkpoints").mkdir(parents=True)
    Path("out/.DS_Store").touch()
    assert main([*command, "--out", "out"]) == 0
