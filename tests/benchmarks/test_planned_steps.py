"""The prediction benchmark predicts before it measures, and resumes."""

from pathlib import Path

import pytest

from benchmarks.accuracy import planned_steps
from tests.support.commands import Command
from tests.support.namespaces import skip_reason

pytestmark = pytest.mark.slow


def test_predictions_precede_measurements_and_only_missing_cells_resume(tmp_path, monkeypatch):
    if (reason := skip_reason()) is not None:
        pytest.skip(reason)
    options = ["--quick", "--models=cnn", "--mbit=1000", f"--out={tmp_path}"]
    code, output, errors = Command(*options, script=Path(planned_steps.__file__)).finish()
    assert code == 0, errors
    assert output.count("| cnn | 1000 |") == 5
    files = sorted(tmp_path.glob("*/*/*"), key=lambda path: path.stat().st_mtime_ns)
    assert [path.name for path in files[:2]] == ["cluster.yaml", "predicted.json"]

    files[-1].unlink()
    monkeypatch.setattr(planned_steps, "on_both_machines", lambda *args: args[-1].write_text("-1"))
    cells = planned_steps.check("cnn", 1000, tmp_path / "round-1", quick=True)
    assert [cell.measured == -1 for cell in cells] == [False] * 4 + [True]

    files[1].unlink()
    with pytest.raises(SystemExit, match="has measurements but no predictions"):
        planned_steps.check("cnn", 1000, tmp_path / "round-1", quick=True)


def test_report_gives_prediction_errors_and_how_often_the_faster_method_was_predicted():
    times = {"a": (1.3, 1.0), "b": (1.2, 1.2), "c": (1.9, 2.0)}
    cells = [planned_steps.Cell("cnn", 250, name, *pair) for name, pair in times.items()]
    disturbed = [cell._replace(measured=2 * cell.predicted) for cell in cells]
    assert planned_steps.report([disturbed, cells, cells]).splitlines()[-5:] == [
        "Single rounds: median error 30.0%, worst 50.0%",
        "Median error: 5.0% (target 10%)",
        "Worst error: 30.0% (target 25%)",
        "Right winner in 2 of 3 pairs over 10% apart",
        "Right winner in 2 of 2 pairs over 25% apart",
    ]
