"""The plan's link model agrees with the published measurements that determine it."""

import pytest

from benchmarks.accuracy import published_steps

pytestmark = pytest.mark.slow


def test_plan_predicts_published_communication_bound_step_times_within_15_percent():
    cells = [
        c for c in published_steps.CELLS if c.name in ("VGG-16", "1024 MiB") and c.machines == 4
    ]
    assert len(cells) == 6
    for cell in cells:
        row = published_steps.planned(cell)
        assert row.prediction.step_seconds == pytest.approx(cell.measured, rel=0.15), cell
        assert row.step_range[0] < cell.measured < row.step_range[1], cell
