"""Run the README's example, and check what it says about the source."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
import textwrap

import pytest

import offbeat
from offbeat.methods import METHODS, AsyncSGD
from tests.docs.pages import ROOT, python_blocks

README = (ROOT / "README.md").read_text(encoding="utf-8")


def test_the_method_count_matches_the_registry():
    assert f"[{len(METHODS)} methods]" in README


def test_citation_file_has_the_current_version():
    assert f"\nversion: {offbeat.__version__}\n" in (ROOT / "CITATION.cff").read_text()


def test_the_method_is_quoted_from_the_source():
    assert textwrap.dedent(inspect.getsource(AsyncSGD.serve)) in README


def results_in(table):
    """Return each method's learning rate, accuracy and its deviation, and seconds and theirs."""
    rows = re.findall(
        r"^(\S.*?)  +([\d.]+) +([\d.]+)% ± ([\d.]+) +([\d.]+) ± ([\d.]+)$", table, re.M
    )
    return {name: list(map(float, numbers)) for name, *numbers in rows}


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_example_gives_its_table_in_an_empty_folder(tmp_path):
    [example] = python_blocks(README)
    command = [sys.executable, "-X", "utf8", "-c", example]
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True).stdout.decode()
    shown, found = results_in(README), results_in(printed)
    head, *_, answer = printed.splitlines()
    assert head in README
    assert "AsyncSGD reaches 90% test accuracy in " in answer
    assert list(found) == list(shown) == ["AllReduceSGD", "AsyncSGD", "SGD (one machine)"]
    # Another processor rounds differently, which moves a result about as far as another seed does.
    for name, (rate, accuracy, _, seconds, deviation) in shown.items():
        assert found[name][0] == rate
        assert found[name][1] == pytest.approx(accuracy, abs=1.5)
        assert found[name][3] == pytest.approx(seconds, abs=2 * deviation)
