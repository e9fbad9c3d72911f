"""Methods, messages, states, problems and models defined in a notebook work in child processes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


def test_notebook_definitions_work_in_child_processes(tmp_path):
    code = Path(__file__).with_name("notebook_session.py").read_text()
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=180
    )
    notice = "offbeat: importing __main__.Swap, __main__.Regression, named by run/experiment.yaml\n"
    timing, *others = (line for line in done.stderr.splitlines(True) if "to train" not in line)
    assert (done.returncode, others) == (0, [notice]), done.stderr
    assert "10 ms per gradient" in timing
    found = json.loads(done.stdout)

    for mode in ("run", "replayed", "resumed", "compared"):
        assert found[mode] == found["simulated"], mode
    serial, parallel = found["swept"]
    assert serial == parallel
    assert len(set(serial)) == 2

    # Receiving results leaves the notebook's classes bound to its global variables.
    assert found["same class"]
    assert found["scale"] == 0.5

    assert "cannot be sent to worker processes (cannot pickle '_thread.lock'" in found["error"]
