"""Run the README's examples, and check what it says about the source."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

import offbeat
from offbeat.methods import METHODS
from tests.docs.pages import ROOT, python_blocks

README = (ROOT / "README.md").read_text(encoding="utf-8")


def test_the_method_count_matches_the_registry():
    assert f"[All {len(METHODS)} methods]" in README


def test_citation_file_has_the_current_version():
    assert f"\nversion: {offbeat.__version__}\n" in (ROOT / "CITATION.cff").read_text()


def results_in(table):
    """Return each method's learning rate, accuracy and its deviation, and seconds and theirs."""
    rows = re.findall(
        r"^(\S.*?)  +([\d.]+) +([\d.]+)% ± ([\d.]+) +([\d.]+) ± ([\d.]+)$", table, re.M
    )
    return {name: list(map(float, numbers)) for name, *numbers in rows}


def run_in(text):
    """Return a printed run up to its loss, and then its loss and accuracy."""
    [(start, *metrics)] = re.findall(r"^(Run\(.*), loss=(.*), accuracy=(.*)\)$", text, re.M)
    return start, list(map(float, metrics))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_examples_give_their_output_in_an_empty_folder(tmp_path):
    (tmp_path / "example.py").write_text("\n".join(python_blocks(README)), encoding="utf-8")
    command = [sys.executable, "-X", "utf8", "example.py"]
    printed = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True).stdout.decode()
    output = "".join(re.findall(r"```text\n(.*?)```", README, re.S))

    # Another processor rounds differently, which moves a result about as far as another seed does.
    start, metrics = run_in(output)
    assert run_in(printed) == (start, pytest.approx(metrics, abs=0.015))
    shown, found = results_in(output), results_in(printed)
    assert list(found) == list(shown) == ["AllReduceSGD", "AsyncSGD"]
    for name, (rate, accuracy, spread, seconds, deviation) in shown.items():
        assert found[name][0] == rate
        assert found[name][1] == pytest.approx(accuracy, abs=max(1.5, spread))
        assert found[name][3] == pytest.approx(seconds, abs=2 * deviation, rel=0.2)

    _, head, _, _, *caption, answer = printed.splitlines()
    assert head in output
    assert "\n".join(caption) in output
    assert re.match(r"AsyncSGD reaches 90% .* times as fast as AllReduceSGD", answer)
    if found == shown:
        assert answer == output.splitlines()[-1]
