"""`offbeat analyze` on saved runs."""

import csv
import dataclasses
import json
import math
import sys
from functools import partial

import pytest
import torch.nn.functional as F

import offbeat
from offbeat import Budget, simulate
from offbeat.analysis import hessian_eigenvalues
from offbeat.cli import main
from offbeat.cluster import Cluster
from offbeat.methods import SGD, AsyncSGD
from offbeat.problems import Digits

PROBLEM = Digits(hidden=4)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    train = partial(simulate, problem=PROBLEM, budget=Budget(samples=640))
    first, second = train(SGD(), cluster=Cluster(workers=1)), train(AsyncSGD())
    first.save(folder / "sgd")
    second.save(folder / "async")
    dataclasses.replace(second, vector=second.vector * math.nan).save(folder / "diverged")
    return folder, first


@pytest.fixture
def command(saved, tmp_path, monkeypatch):
    monkeypatch.chdir(saved[0])
    return lambda line: main(["analyze", *line.split(), "--out", str(tmp_path / "out")])


def test_printed_table_files_and_report_match_the_python_api(saved, command, tmp_path, capsys):
    assert command("sgd async --samples 5000 --p inf --radii [0.01] --directions 2") == 0
    model, train = PROBLEM.model(), PROBLEM.data().train
    model.load_state_dict(saved[1].state_dict)
    (top,) = hessian_eigenvalues(model, F.cross_entropy, train.batches(2000))
    rows = list(csv.DictReader((tmp_path / "out/analysis.csv").read_text().splitlines()))
    assert [row["run"] for row in rows] == ["SGD", "AsyncSGD"]
    assert float(rows[0]["top_eigenvalue"]) == pytest.approx(top, rel=1e-3)
    document = json.loads((tmp_path / "out/analysis.json").read_text(), parse_constant=pytest.fail)
    assert None not in document["runs"][0].values()
    assert document["paths"][0]["losses"][::20] == pytest.approx(
        [float(r["loss"]) for r in rows], rel=1e-5
    )
    page, cell = (tmp_path / "out/report.html").read_text(), f"{top:.3g}"
    assert f"<td>{cell}</td>" in page
    assert page.count("<figcaption>") == 12
    assert cell in capsys.readouterr().out


def test_runs_of_different_models_are_not_averaged_as_seeds(tmp_path):
    size = {"cluster": Cluster(workers=1), "budget": Budget(samples=16)}
    for number, (hidden, seed) in enumerate([(2, 0), (2, 1), (3, 0)]):
        simulate(SGD(), Digits(hidden=hidden), seed=seed, **size).save(tmp_path / f"in/{number}")
    results = offbeat.analyze(tmp_path / "in", measures=["slice"], samples=8)
    groups = [member.group for member in results.members.values()]
    assert groups == ["SGD, hidden 2", "SGD, hidden 2", "SGD, hidden 3"]


@pytest.mark.slow
def test_other_runs_are_analyzed_despite_a_diverged_run_and_missing_curvlinops(
    command, monkeypatch, capsys
):
    monkeypatch.delitem(sys.modules, "offbeat.analysis.operator", raising=False)
    monkeypatch.setitem(sys.modules, "curvlinops", None)
    assert command("diverged sgd --measures [eigenvalues,trace] --samples 32") == 1
    out, err = capsys.readouterr()
    assert "top Hessian eigenvalue" in out
    assert "cannot analyze diverged: the loss is nan" in err
    assert "Hessian trace" in out
    assert "skipped" not in err


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("", "specify at least one run directory"),
        ("missing", "directory not found: missing"),
        ("diverged", "a diverged model cannot be analyzed"),
        ("sgd --radii [0]", "radii must be positive"),
        ("sgd --samples 0", "samples is 0; it must be at least 2"),
        ("sgd --measures [flatness]", "flatness"),
        ("sgd --device abacus", "device 'abacus' is not available"),
    ],
)
def test_invalid_input_prints_a_single_error_and_writes_nothing(
    line, message, command, tmp_path, capsys
):
    assert command(line) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert message in error
    assert not (tmp_path / "out").exists()


def test_user_code_file_is_announced_before_it_is_imported(command, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys, "path", [*sys.path])
    source = tmp_path / "analyzed_problem.py"
    source.write_text(
        "import sys\nfrom offbeat.problems import Digits\n"
        "print('executed', file=sys.stderr)\nclass Mine(Digits): pass\n"
    )
    options = f"--problem {source}:Mine --method AsyncSGD --budget.samples 64 --out {tmp_path}/run"
    assert main(["simulate", *options.split()]) == 0
    del sys.modules[source.stem]
    capsys.readouterr()
    assert command(f"{tmp_path}/run --measures [slice] --samples 8") == 0
    del sys.modules[source.stem]
    err = capsys.readouterr().err
    assert err.index(source.name) < err.index("executed")
