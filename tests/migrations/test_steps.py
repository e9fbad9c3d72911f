"""A step reaches every earlier file of its format, and no other."""

import copy
import re
from pathlib import Path

import offbeat
from offbeat.experiments.config import load_experiment
from offbeat.grid.key import Key, read_key
from offbeat.grid.manifest import read_document
from offbeat.methods import SGD
from offbeat.migrations.configs import CONFIG
from offbeat.migrations.format import Format
from offbeat.problems import LeastSquares
from offbeat.results.reading.sweep_files import load_sweep
from offbeat.training.checkpoint import latest_checkpoint
from tests.support.releases import unpack

SOURCE = Path(offbeat.__file__).parent
SMALL = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=64)}


def test_the_steps_after_a_version_are_applied_in_order():
    steps = {number: lambda saved, n=number: saved["steps"].append(n) for number in (4, 2, 5)}
    for stated, applied in [({}, [2, 4, 5]), ({"format": 2}, [4, 5]), ({"format": 5}, [])]:
        saved = {"steps": [], **stated}
        Format(version=5, steps=steps).read(saved, "it")
        assert saved == {"steps": applied}


def test_text_that_was_saved_for_a_switch_is_read_as_it_trained(tmp_path):
    path = unpack("0.19.0", tmp_path) / "paused-async"
    saved = latest_checkpoint(path, simulated=True)[0].experiment | {"full_batch": "False"}
    saved["optimizer"] = {"class_path": "torch.optim.Adam", "init_args": {"amsgrad": "no"}}
    own = {"class_path": "mine.Schedule", "init_args": {"mode": "no"}}
    saved["schedule"] = copy.deepcopy(own)
    CONFIG.upgrade(1, saved)
    assert saved["full_batch"] is saved["optimizer"]["init_args"]["amsgrad"] is True
    assert saved["schedule"] == own


def test_a_new_step_of_configs_reaches_every_saved_experiment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    offbeat.compare_methods(
        [SGD()], LeastSquares(), tune="none", directory="out", seeds=[0], **SMALL
    )
    key = read_key(Path("out/SGD"))
    assert Key("final", key["settings"], key["inputs"]).digest == key["digest"]
    Path("own.yaml").write_text("method: SGD")
    paused = unpack("0.19.0", tmp_path / "stored") / "paused-async"

    steps = {**CONFIG.steps, CONFIG.version + 1: lambda config: config.setdefault("delay", 3)}
    monkeypatch.setitem(vars(CONFIG), "steps", steps)
    monkeypatch.setitem(vars(CONFIG), "version", max(steps))

    manifest = read_document(Path("out/comparison.yaml"))
    assert manifest["experiment"]["delay"] == 3
    upgraded = Key("final", key["settings"] | {"delay": 3}, key["inputs"])
    assert read_key(Path("out/SGD"))["digest"] == upgraded.digest != key["digest"]
    assert offbeat.load_run("out/SGD").experiment.delay == 3
    assert latest_checkpoint(paused, simulated=True)[0].experiment["delay"] == 3
    assert load_experiment("own.yaml").delay == 0
    offbeat.simulate(SGD(), LeastSquares(), directory="new", **SMALL)
    assert load_experiment("new/experiment.yaml").delay == 0


def test_a_table_in_the_encoding_of_the_locale_opens(tmp_path):
    path = unpack("0.1.0", tmp_path) / "comparison" / "comparison.csv"
    header, *rows = path.read_bytes().splitlines()
    path.write_bytes(b"\n".join([header + b",note", *(row + b",caf\xe9" for row in rows)]))
    assert len(offbeat.compare_runs(path.parent).entries) == 2
    path = tmp_path / "sweep" / "sweep.csv"
    path.write_bytes(
        path.read_bytes().replace(b",error", b",d\xe9lai,error").replace(b",\r", b",,\r")
    )
    assert len(load_sweep(path.parent)) == 2


def test_only_migrations_and_the_checksums_name_a_release():
    release = re.compile(r"(releases?|offbeat|version)( up to)? 0\.\d|Up to 0\.\d+\.", re.I)
    naming = {
        path.parent.relative_to(SOURCE).as_posix()
        for path in SOURCE.rglob("*.py")
        if release.search(path.read_text(encoding="utf-8"))
    }
    assert naming - {"experiments/identity"} == {"migrations"}
