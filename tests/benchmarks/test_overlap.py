"""The Transformer benchmark runs across network namespaces."""

from pathlib import Path

import pytest

from tests.support.commands import Command
from tests.support.namespaces import skip_reason

pytestmark = pytest.mark.slow


def test_overlap_benchmark_phase_times_add_up_to_the_step_time():
    if (reason := skip_reason()) is not None:
        pytest.skip(reason)
    script = Path(__file__).parents[2] / "benchmarks/speed/overlap.py"
    code, output, errors = Command("--quick", script=script).finish()
    assert code == 0, errors
    rows = [line.strip("| ").split(" | ") for line in output.splitlines() if "|" in line]
    assert len(rows) == 2 + 7
    for _, total, _, _, *phases in rows[2:]:
        assert sum(map(int, phases)) == pytest.approx(int(total.split()[0]), abs=3)
