"""`offbeat run --resume` with damaged or unwritable directories, and conflicting settings."""

from __future__ import annotations

import errno
import json
import os
import re
import shutil
from pathlib import Path

import pytest

from offbeat.cli import main
from offbeat.cli.machines import resuming
from offbeat.engine.recording.journal import Journals
from offbeat.methods import SyncSGD
from offbeat.runs.run import load_run
from offbeat.testing import small_experiment
from offbeat.training.checkpoint import Checkpoint, latest_checkpoint
from offbeat.util.errors import RunError
from tests.support.directories import contents
from tests.support.node_states import Held
from tests.support.runtime import VARIABLES, coordinator

SMALL = ("--method", "AsyncSGD", "--problem", "LeastSquares", "--workers", "2")


@pytest.fixture(scope="module")
def kept(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run directory with checkpoints."""
    directory = tmp_path_factory.mktemp("runs") / "kept"
    options = ["--budget.seconds", "1", "--checkpoint", "0.3", "--out", str(directory)]
    with pytest.MonkeyPatch.context() as patch:
        for name in VARIABLES:
            patch.delenv(name, raising=False)
        assert main(["run", *SMALL, *options]) == 0
    return directory


@pytest.fixture
def copied(kept: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of that run directory, named `kept`, in the working directory."""
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    return Path(shutil.copytree(kept, "kept"))


def longer(seconds: float = 0.3) -> list[str]:
    """Return options that resume the run in `kept` for `seconds` beyond its last checkpoint."""
    files = Path("kept").glob("checkpoints/*/checkpoint.json")
    reached = max(json.loads(file.read_text())["seconds"] for file in files)
    return ["--resume", "kept", "--budget.seconds", str(reached + seconds)]


def told(capsys: pytest.CaptureFixture[str], *options: str, code: int = 2) -> str:
    """Resume the run, and return its only error message."""
    assert main(["run", *longer(), *options]) == code
    (line,) = capsys.readouterr().err.splitlines()
    return line


@pytest.mark.slow
@pytest.mark.parametrize("budget", ["1", "0.3"])
def test_resuming_a_finished_run_changes_nothing(budget: str, copied: Path, capsys):
    before = contents(copied)
    assert main(["run", "--resume", "kept", "--budget.seconds", budget]) == 0
    assert re.fullmatch(
        r"offbeat: the run in kept already ended after \S+ seconds; increase --budget.samples, "
        r"--budget.epochs or --budget.seconds to continue\n",
        capsys.readouterr().err,
    )
    assert contents(copied) == before


def test_resuming_a_diverged_run_exits_with_its_error(tmp_path: Path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    options = ["--method", "LocalSGD", "--workers", "2", "--budget.samples", "1600"]
    options += ["--optimizer.lr", "1e6", "--checkpoint", "9"]
    assert main(["run", *options, "--out", "kept"]) == 1
    before = contents(Path("kept"))
    capsys.readouterr()
    assert main(["run", "--resume", "kept"]) == 1
    assert "already ended after 1,600 samples with an error: diverged" in capsys.readouterr().err
    assert contents(Path("kept")) == before


@pytest.mark.slow
def test_resuming_fails_if_the_checkpoints_change_during_startup(copied: Path, capsys, monkeypatch):
    def check(experiment) -> None:
        newest = max(copied.glob("checkpoints/*"), key=lambda path: int(path.name))
        shutil.copytree(newest, newest.with_name(str(int(newest.name) + 1)))

    monkeypatch.setattr("offbeat.cli.commands.run.build_and_check_setup", check)
    assert (
        told(capsys) == "offbeat: the checkpoints in kept changed during startup; resume it again"
    )


def test_only_rank_0_of_a_restarted_job_resumes_from_the_output_directory(
    copied: Path, monkeypatch, capsys
):
    for name in VARIABLES:
        monkeypatch.setenv(name, "1")
    assert resuming.restart_directory("kept") is None
    monkeypatch.setenv("RANK", "0")
    assert resuming.restart_directory("kept") == "kept"
    for summary in copied.glob("checkpoints/*/checkpoint.json"):
        summary.write_text(json.dumps(json.loads(summary.read_text()) | {"format": 99}))
    assert main(["run", *SMALL, "--out", "kept"]) == 2
    assert "has format version 99, but offbeat" in capsys.readouterr().err


def test_a_checkpoint_with_too_deeply_nested_json_is_skipped(copied: Path):
    newest = max(copied.glob("checkpoints/*"), key=lambda path: int(path.name))
    (newest / "checkpoint.json").write_text("[" * 200_000)
    found, (note,) = latest_checkpoint(copied)
    assert found.samples < int(newest.name)
    assert "checkpoint.json is corrupt: " in note
    assert "while decoding a JSON array" in note


def test_resuming_writes_the_missing_results_of_a_finished_run(copied: Path, capsys):
    results = load_run(copied)
    for name in ("run.json", "model.safetensors"):
        (copied / name).unlink()
    assert main(["run", "--resume", "kept"]) == 0, capsys.readouterr().err
    assert load_run(copied).metrics[-1].samples >= results.metrics[-1].samples
    assert "--config kept/experiment.yaml" in capsys.readouterr().out


def test_resuming_with_less_than_a_batch_of_budget_left_changes_nothing(copied: Path, capsys):
    done = latest_checkpoint(copied)[0].samples
    before = contents(copied)
    budget = ["--budget.seconds", "100", "--budget.samples", str(done + 1)]
    assert main(["run", "--resume", "kept", *budget]) == 0
    assert f"the run in kept already ended after {done:,} samples;" in capsys.readouterr().err
    assert contents(copied) == before


@pytest.mark.parametrize(("rounds", "words"), [(9, None), (10, "110 samples")])
def test_a_synchronous_run_is_finished_when_surviving_workers_reach_their_quotas(
    rounds: int, words: str | None
):
    planned = small_experiment(SyncSGD(), workers=3, steps=10)
    states = Held(planned, rounds).carry()
    del states[1]  # This worker was killed, and its quota stays unused.
    checkpoint = Checkpoint(
        experiment={},
        samples=110,
        seconds=1.0,
        tickets=0,
        steps=0,
        bytes=0,
        metrics=(),
        nodes=tuple(states),
        states=states,
    )
    assert resuming.reached_limit(checkpoint, planned) == words


@pytest.mark.parametrize(
    ("option", "value", "line"),
    [
        ("--method", "LocalSGD", "method is AsyncSGD in the checkpoint and LocalSGD in this run"),
        ("--cluster.workers", "3", "cluster.workers is 2 in the checkpoint and 3 in this run"),
        ("--seed", "9", "seed is 0 in the checkpoint and 9 in this run"),
    ],
)
def test_resuming_with_different_settings_is_rejected(option, value, line, copied: Path, capsys):
    before = contents(copied)
    assert line in told(capsys, option, value)
    # A finished run is rejected too, because its results are for other settings.
    assert main(["run", "--resume", "kept", option, value]) == 2
    assert line in capsys.readouterr().err
    assert contents(copied) == before


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("seconds", float("nan")),
        ("samples", 10),
        ("nodes", [0, 2]),
        ("metrics", []),
        ("crc32", None),
    ],
)
def test_edited_checkpoint_metadata_fails_the_checksum(name, value, copied: Path, capsys):
    before = contents(copied)
    for file in copied.glob("checkpoints/*/checkpoint.json"):
        file.write_text(json.dumps(json.loads(file.read_text()) | {name: value}))
    assert "checkpoint.json is corrupt: checksum mismatch" in told(capsys)
    assert contents(copied).keys() == before.keys()


def test_an_unwritable_journal_directory_is_reported(copied: Path, capsys, monkeypatch):
    before = contents(copied)
    mkdir = Path.mkdir

    def refuse(path: Path, *arguments, **named) -> None:
        if path.name == "journals":
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        mkdir(path, *arguments, **named)

    monkeypatch.setattr(Path, "mkdir", refuse)
    assert (
        told(capsys) == f"offbeat: cannot write to {Path('kept/journals')}: Read-only file system"
    )
    assert contents(copied) == before


def test_an_unwritable_run_directory_is_reported_before_training(copied: Path, capsys, monkeypatch):
    def refuse(directory: Path) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr("offbeat.cli.directories.check_writable", refuse)
    before = contents(copied)
    assert told(capsys) == "offbeat: cannot write to kept: Read-only file system"
    assert contents(copied) == before


def test_earlier_journals_are_kept_if_they_cannot_be_renamed(tmp_path: Path, monkeypatch):
    """This happens if the run directory belongs to another user."""
    (tmp_path / "journals").mkdir()
    (tmp_path / "journals" / "node-0.journal").write_bytes(b"earlier")

    def refuse(path: Path, to: Path) -> None:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    monkeypatch.setattr(os, "replace", refuse)
    journals = Journals(tmp_path / "journals")
    with pytest.raises(ValueError, match=r"cannot write to .*journals: Permission denied"):
        journals.make()
    journals.restore_previous()
    assert (tmp_path / "journals" / "node-0.journal").read_bytes() == b"earlier"


def test_a_users_folder_named_journals_is_kept(tmp_path: Path):
    (tmp_path / "journals" / "papers").mkdir(parents=True)
    journals = Journals(tmp_path / "journals")
    journals.make()
    journals.delete_backup()
    assert (tmp_path / "earlier" / "1" / "journals" / "papers").is_dir()


def test_a_full_disk_leaves_no_partial_set_of_survivor_markers(tmp_path: Path, monkeypatch):
    """The run still succeeds. With only some markers, a replay would omit the other survivors."""
    journals = Journals(tmp_path / "journals")
    journals.make()
    journals.mark_survivors([0, 1])
    assert len(list(journals.folder.iterdir())) == 2
    touch = Path.touch

    def refuse_the_last(path: Path) -> None:
        if path.name.startswith("node-2."):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        touch(path)

    monkeypatch.setattr(Path, "touch", refuse_the_last)
    journals.mark_survivors([0, 1, 2])
    assert list(journals.folder.iterdir()) == []


@pytest.mark.slow
def test_a_resumed_run_keeps_writing_checkpoints(copied: Path):
    options = longer(0.8)
    assert main(["run", *options]) == 0
    last, _ = latest_checkpoint(copied)
    assert last.every == 0.3
    assert last.seconds >= float(options[-1])
    # The next resume must see the extended budget, not the original one.
    assert main(["run", "--resume", "kept"]) == 0
    again = load_run(copied)
    assert again.experiment.budget.seconds == float(options[-1])
    assert again.metrics[-1].samples >= last.samples


@pytest.mark.slow
@pytest.mark.parametrize(
    "stopped", [RunError("node 0 did not start: no room"), KeyboardInterrupt()]
)
def test_a_resume_that_fails_to_start_leaves_the_directory_unchanged(
    stopped, copied: Path, capsys, monkeypatch
):
    before = contents(copied)

    def fail(*arguments: object) -> None:
        assert not any((copied / "journals").iterdir())
        raise stopped

    with monkeypatch.context() as patch:
        patch.setattr(coordinator.lifecycle, "start_processes", fail)
        line = told(capsys, code=1 if isinstance(stopped, RunError) else 130)
    if isinstance(stopped, RunError):
        assert line == f"offbeat: {stopped}; kept is unchanged"
    assert contents(copied) == before
    # A run that was killed after moving its journals aside can also be resumed.
    (copied / "journals").rename(copied / "journals.earlier")
    (copied / "journals").mkdir()
    assert main(["run", *longer()]) == 0
    assert main(["replay", "kept"]) == 0
    assert not (copied / "journals.earlier").exists()
