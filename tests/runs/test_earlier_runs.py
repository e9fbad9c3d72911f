"""A run destroys neither an earlier run in its directory nor a file of the user's."""

import shutil
from pathlib import Path

import pytest
import torch

import offbeat
from offbeat import Budget, Cluster, load_run
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import LeastSquares
from tests.support.open_files import OpenFiles

SMALL = {
    "problem": LeastSquares(dimension=2, batch_size=4),
    "cluster": Cluster(workers=1),
    "budget": Budget(samples=64),
    "evaluate_every": 16,
    "plain": True,
    "directory": "out",
}
RESUMABLE = {"checkpoint": 60, "resume": True}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def simulate(**changes):
    return offbeat.simulate(AllReduceSGD(), **SMALL | changes)


def interrupt(samples, error=KeyboardInterrupt, **changes):
    """Simulate until `samples`. Like a kill, SystemExit saves no run."""

    def progress(row):
        if row.samples == samples:
            raise error

    with pytest.raises(error):
        simulate(progress=progress, **changes)


def kept_seeds():
    return [load_run(folder).description.seed for folder in sorted(Path("out").glob("earlier/*"))]


def put(*names):
    for name in names:
        Path("out", name).parent.mkdir(parents=True, exist_ok=True)
        Path("out", name).write_bytes(b"mine")


def mine():
    files = (path for path in Path("out").rglob("*") if path.is_file())
    return {path.relative_to("out").as_posix() for path in files if path.read_bytes() == b"mine"}


def test_each_run_is_kept_once_and_readers_see_only_the_latest(capsys):
    runs = [simulate(seed=seed) for seed in (0, 0, 1, 0, 2)]
    assert kept_seeds() == [0, 1]
    moves = [line for line in capsys.readouterr().err.splitlines() if "moved" in line]
    assert [line.split()[-1] for line in moves] == [str(Path("out/earlier", n)) for n in "12"]
    assert torch.equal(load_run("out/earlier/2").vector, runs[2].vector)
    for folder, seeds in {"out": [2], "out/earlier/1": [0], "out/earlier": [0, 1]}.items():
        (entry,) = offbeat.compare_runs(folder).entries
        assert [run.description.seed for run in entry.runs] == seeds


def test_saving_again_keeps_the_run_that_came_between():
    first = simulate()
    first.save("out")
    simulate(seed=1)
    first.save("out")
    assert kept_seeds() == [0, 1]
    assert load_run("out").description.seed == 0


def test_a_run_whose_table_the_user_has_edited_is_kept():
    simulate()
    put("metrics.csv")
    simulate()
    assert mine() == {"earlier/1/metrics.csv"}


@pytest.mark.parametrize("how", ["directory", "save"])
def test_only_files_that_are_in_the_way_move(how):
    in_the_way = {"model.safetensors", "metrics.csv", "experiment.yaml"}
    others = {"notes.md", "journals/2026.md", "checkpoints/100/model.pt"}
    put(*in_the_way, *others)
    run = simulate(directory="out" if how == "directory" else None)
    run.save("out")
    assert mine() == others | {f"earlier/1/{name}" for name in in_the_way}
    assert torch.equal(load_run("out").vector, run.vector)


def test_a_file_that_appears_during_training_is_kept():
    simulate(progress=lambda row: put("model.safetensors"))
    assert mine() == {"earlier/1/model.safetensors"}


def test_checkpoints_share_their_folder_with_those_of_the_user():
    others = {f"checkpoints/{name}" for name in ("best.pt", "1/model.pt", "999/checkpoint.json")}
    put("checkpoints/history", *others)
    interrupt(32, **RESUMABLE)
    (latest,) = sorted(Path("out").glob("checkpoints/*/node-0.safetensors"))[-1:]
    notes = latest.with_name("notes.md").relative_to("out").as_posix()
    put(notes)
    assert torch.equal(simulate(**RESUMABLE).vector, simulate(directory=None).vector)
    assert mine() == others | {notes, "earlier/1/checkpoints/history"}
    assert not [*Path("out").glob("checkpoints/**/*.safetensors")]


def test_a_numbered_folder_of_the_user_makes_room_for_a_checkpoint():
    names = [f"checkpoints/{samples}/model.pt" for samples in range(0, 68, 4)]
    put(*names)
    simulate(**RESUMABLE)
    assert len(mine()) == len(names)
    assert mine() != {*names}


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit])
@pytest.mark.parametrize("earlier_seeds", [[], [1]])
def test_resuming_keeps_another_run_but_none_of_its_own_states(error, earlier_seeds):
    for seed in earlier_seeds:
        simulate(seed=seed)
    interrupt(16, error, checkpoint=60)
    interrupt(48, error, **RESUMABLE)
    assert simulate(**RESUMABLE).stop == "samples"
    assert kept_seeds() == earlier_seeds
    assert not Path("out/partial/earlier").exists()


def test_resuming_keeps_an_interrupted_run_of_other_settings():
    interrupt(16, seed=1)
    interrupt(32, SystemExit, checkpoint=60)
    simulate(**RESUMABLE)
    assert kept_seeds() == [1]


def test_an_open_file_loses_neither_run(monkeypatch):
    simulate()
    OpenFiles(monkeypatch).hold(Path("out/trace.npz"))
    with pytest.raises(PermissionError, match=r"trace\.npz is open.*kept in"):
        simulate(seed=1)
    assert load_run("out").description.seed == 0
    assert load_run("out/.unsaved/run-1").description.seed == 1
    assert not Path("out/earlier").exists()


def test_a_loaded_run_does_not_hold_its_files():
    """Windows cannot move a file that is open or mapped."""
    simulate()
    loaded = load_run("out")
    simulate(seed=1)
    shutil.rmtree("out/earlier")
    loaded.save("out")
    assert kept_seeds() == [1]


@pytest.mark.slow
def test_journals_move_with_their_run():
    put("journals/2026.md")
    first = offbeat.run(AllReduceSGD(), **SMALL)
    assert mine() == {"earlier/1/journals/2026.md"}
    put("journals/notes.md")
    offbeat.run(AllReduceSGD(), **SMALL).save("out")  # The same model is not kept again.
    assert mine() == {"earlier/1/journals/2026.md", "earlier/2/journals/notes.md"}
    assert not [*Path("out").glob("earlier/*/run.json")]
    second = offbeat.run(AsyncSGD(), **SMALL, seed=1)
    assert torch.equal(offbeat.replay("out").vector, second.vector)
    simulate()
    assert not Path("out/journals").exists()
    for number, run in {"3": first, "4": second}.items():
        assert torch.equal(offbeat.replay(Path("out/earlier", number)).vector, run.vector)
