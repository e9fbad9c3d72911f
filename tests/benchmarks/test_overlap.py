"""The Transformer benchmark runs across network namespaces."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.namespaces import skip_reason


def test_quick_run_reports_phases_that_add_up():
    if (reason := skip_reason()) is not None:
        pytest.skip(reason)
    command = [sys.executable, Path(__file__).parents[2] / "benchmarks/overlap.py", "--quick"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert ended.returncode == 0, ended.stderr
    rows = [line.strip("| ").split(" | ") for line in ended.stdout.splitlines() if "|" in line]
    assert len(rows) == 2 + 6
    for _, total, _, _, *phases in rows[2:]:
        assert sum(map(int, phases)) == pytest.approx(int(total.split()[0]), abs=3)
