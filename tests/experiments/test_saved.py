"""Loading a saved run imports none of the code that it refers to."""

import json
import pickle
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest

import offbeat
from offbeat.cli import main
from offbeat.compare import compare_runs
from offbeat.experiments.description import describe, describe_saved
from offbeat.experiments.saved import announce_imports
from offbeat.methods import METHODS, AsyncSGD, LocalSGD
from offbeat.migrations.runs import RUN, SavedRun
from offbeat.training.checkpoint import latest_checkpoint, save_checkpoint

SOURCE = """
import sys
from offbeat.methods import AsyncSGD
print("EXECUTED", file=sys.stderr)
class Theirs(AsyncSGD): ...
"""


def edit(folder, old, new):
    path, summary = Path(folder, "experiment.yaml"), Path(folder, "run.json")
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))
    stored = json.loads(summary.read_text())
    stored["bytes"][path.name] = path.stat().st_size
    summary.write_text(json.dumps(stored))


@pytest.fixture(params=["their_code.py:Theirs", "their_code.Theirs"])
def named(first_release, request, tmp_path, monkeypatch):
    """The reference to the method of the real run in `theirs`: a file or an importable module."""
    monkeypatch.chdir(tmp_path)
    Path("their_code.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    shutil.copytree(first_release / "real", "theirs")
    edit("theirs", "offbeat.methods.async_sgd.AsyncSGD", request.param)
    yield request.param
    sys.modules.pop("their_code", None)


def test_saved_results_are_usable_without_their_code_or_device(named, capsys):
    edit("theirs", "device: cpu", "device: cuda:7")
    edit("theirs", "offbeat.problems.digits.Digits", "/gone/net.py:make")
    for line in ("report", "export", "export --format csv", "compare --out compared"):
        assert main([*line.split(), "theirs"]) == 0
    run = pickle.loads(pickle.dumps(offbeat.load_run("theirs")))
    assert "Theirs on net.py" in repr(run)
    assert (len(run.busy), run.description.servers) == (2, 1)
    run.save(Path("copy"))
    assert offbeat.load_run("copy").description == run.description
    assert compare_runs("theirs").entries[0].family == "parameter server"
    assert "EXECUTED" not in capsys.readouterr().err


def test_experiment_code_is_announced_and_imported_on_first_access(named, capsys):
    comparison = compare_runs("theirs")
    run = comparison.entries[0].runs[0]
    shutil.rmtree("theirs")
    assert type(run.experiment.method).__name__ == "Theirs"
    assert comparison.experiment is run.experiment
    notice = f"offbeat: importing {named}, named by {Path('theirs/experiment.yaml')}"
    assert capsys.readouterr().err.splitlines() == [notice, "EXECUTED"]
    assert replace(run, experiment=replace(run.experiment, seed=9)).description.seed == 9


def test_replay_announces_user_code_before_importing_it(named, capsys):
    main(["replay", "theirs"])
    first, second = capsys.readouterr().err.splitlines()[:2]
    assert named in first
    assert second == "EXECUTED"


def test_resume_announces_user_code_before_importing_it(first_release, named, capsys):
    checkpoint, _ = latest_checkpoint(first_release / "checkpointed")
    experiment = {**checkpoint.experiment, "method": {"class_path": named}}
    nodes = {rank: checkpoint.node(rank) for rank in checkpoint.nodes}
    save_checkpoint(Path("theirs"), replace(checkpoint, experiment=experiment), nodes)
    assert main(["run", "--resume", "theirs", "--print_config"]) == 0
    first, second = capsys.readouterr().err.splitlines()
    assert named in first
    assert second == "EXECUTED"


def test_a_saved_experiment_cannot_set_command_options():
    with pytest.raises(ValueError, match="unknown setting rsh"):
        announce_imports(Path("experiment.yaml"), {"seed": 0, "rsh": "true"})


def test_descriptions_are_inferred_for_runs_saved_without_one(first_release):
    run = offbeat.load_run(first_release / "simulated")
    assert run.description == describe(run.experiment)
    custom = [AsyncSGD(servers=2, colocated=True), LocalSGD(local_steps=3)]
    base = replace(run.experiment, cluster=offbeat.Cluster(workers=16))
    for method in [*(made() for made in METHODS.values()), *custom]:
        expected = describe(replace(base, method=method))
        saved = SavedRun(first_release, {}, expected.config, [])
        RUN.upgrade(1, saved)
        assert describe_saved(saved.config, saved.record["description"]) == expected
