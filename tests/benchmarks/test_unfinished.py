"""A study resumes from a table of its finished runs."""

import importlib
import json
from pathlib import Path

from offbeat.studies import run_study
from offbeat.textio.csv_output import read_rows

STUDY = """
question: Q
seeds: 1
settings: {method: SGD, workers: 1, budget.samples: 64, evaluate_every: 64, problem.hidden: 2}
parts:
  plain: {}
  probed:
    tune: {over: {optimizer.lr: [0.2, 0.3]}, extend: 0}
    over: {problem.batch_size: [8, 16]}
    measures: {eigenvalue: curvature(8).top_eigenvalue}
"""


def test_only_a_run_whose_model_is_still_needed_is_repeated(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    unfinished = importlib.import_module("unfinished")
    (path := tmp_path / "mine.yaml").write_text(STUDY)
    first, table = run_study(path, tmp_path / "first"), tmp_path / "runs.jsonl"
    (cell,) = first.directory.glob("cells/probed,*=8,seed=0-*/cell.json")
    cell.write_text(json.dumps(json.loads(cell.read_text()) | {"probes": {}}))

    assert unfinished.save(first.study, first.directory, table) == first.computed - 1
    assert unfinished.restore(table, tmp_path / "second") == first.computed - 1
    assert unfinished.restore(table, tmp_path / "second") == 0
    second = run_study(path, tmp_path / "second")
    assert second.computed == 1
    for name in ("results.csv", "tuning.csv"):
        tables = [
            [row | {"cpu_seconds": None} for row in read_rows(result.directory / name)]
            for result in (first, second)
        ]
        assert tables[0] == tables[1]
