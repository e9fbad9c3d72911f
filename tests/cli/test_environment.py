"""Commands with damaged directories, incomplete environment variables and unwritable output."""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import offbeat.api
from offbeat.cli import main
from offbeat.cli.directories import lock_directory, output_directory
from offbeat.cli.errors import UsageError
from offbeat.runs import locks
from tests.support.runtime import VARIABLES, torchrun

SMALL = ("--method", "SGD", "--problem", "LeastSquares", "--workers", "2", "--budget.samples", "80")


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)


def told(capsys: pytest.CaptureFixture[str], *argv: str, code: int = 2) -> str:
    """Return a command's error message, and check that it printed nothing else."""
    assert main(argv) == code
    said = capsys.readouterr()
    assert said.out == ""
    (line,) = said.err.splitlines()
    return line


# A run directory that was damaged


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("real") / "run"
    assert main(["run", *SMALL, "--checkpoint", "0.05", "--out", str(folder)]) == 0
    return folder


@pytest.mark.parametrize(
    ("name", "content", "line"),
    [
        ("model.safetensors", None, "model.safetensors is missing"),
        ("model.safetensors", b"", "model.safetensors cannot be read"),
        ("experiment.yaml", b"", "is not a valid experiment: no method was given"),
        ("experiment.yaml", b"method: SGD\nxyz: 1\n", "is not a valid experiment: "),
        ("experiment.yaml", b"cluster: {co9lectives: ring}", "is not a valid experiment: "),
        ("run.json", b"[]", "run.json is corrupt: the run mode is missing"),
        ("run.json", b"null", "run.json is corrupt: the run mode is missing"),
        ("journals/node-0.journal", None, "node-0.journal"),
        ("journals/node-0.journal", b"", "node-0.journal is not a journal file"),
        ("journals/node-0.journal", ..., "node-0.journal cannot be read: "),
    ],
)
def test_replay_names_the_damaged_file(name, content, line, real: Path, capsys):
    capsys.readouterr()
    shutil.copytree(real, "damaged")
    path = Path("damaged") / name
    path.unlink()
    if content is ...:
        path.mkdir()
    elif content is not None:
        path.write_bytes(content)
    said = told(capsys, "replay", "damaged")
    assert line in said
    assert "damaged" in said


# A run directory that another run uses


def test_a_run_in_progress_cannot_be_resumed(real: Path, capsys):
    capsys.readouterr()
    journals = {path: path.read_bytes() for path in (real / "journals").iterdir()}
    assert journals
    with lock_directory(real):
        said = told(capsys, "run", "--resume", str(real), "--budget.samples", "160")
    assert f"the run in {real} is still in progress; stop it first" in said
    assert {path: path.read_bytes() for path in (real / "journals").iterdir()} == journals


def test_a_run_locks_its_directory_until_it_ends(monkeypatch):
    simulate, tried = offbeat.api.simulate_in, []

    def meanwhile(*arguments, **keywords):
        with (
            pytest.raises(UsageError, match="the run in out is still in progress"),
            lock_directory(Path("out")),
        ):
            pass
        tried.append("out")
        return simulate(*arguments, **keywords)

    monkeypatch.setattr(offbeat.api, "simulate_in", meanwhile)
    assert main(["simulate", *SMALL, "--out", "out"]) == 0
    assert tried == ["out"]
    with lock_directory(Path("out")):
        pass


@pytest.mark.linux
def test_directory_lock_uses_a_private_writable_file_as_nfs_requires(monkeypatch):
    import fcntl

    flock = fcntl.flock

    def over_nfs(file: int, operation: int) -> None:
        if not stat.S_ISDIR(os.fstat(file).st_mode):
            assert fcntl.fcntl(file, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR
            flock(file, operation)

    monkeypatch.setattr(fcntl, "flock", over_nfs)
    Path("run").mkdir()
    with lock_directory(Path("run")):
        (lock,) = Path("run").iterdir()
        assert stat.S_IMODE(lock.stat().st_mode) == 0o600, "others cannot hold it"
        with (
            pytest.raises(UsageError, match="the run in run is still in progress"),
            lock_directory(Path("run")),
        ):
            pass
    assert not list(Path("run").iterdir())


@pytest.mark.linux
def test_directory_lock_fails_if_its_file_was_removed_after_opening(monkeypatch):
    def removed_meanwhile(file: int) -> bool:
        Path("run/.lock").unlink()
        return True

    Path("run").mkdir()
    monkeypatch.setattr(locks, "hold", removed_meanwhile)
    with pytest.raises(UsageError, match="is still in progress"), lock_directory(Path("run")):
        pass


def test_a_stale_lock_file_is_ignored_unless_it_cannot_be_opened():
    Path("out").mkdir()
    Path("out/.lock").touch()
    assert main(["simulate", *SMALL, "--out", "out"]) == 0
    assert not Path("out/.lock").exists()
    Path("out/.lock").mkdir()
    told = r"cannot open out.\.lock: [\w ]+; delete it if no run is using the directory"
    with pytest.raises(UsageError, match=told), lock_directory(Path("out")):
        pass


def test_runs_started_in_the_same_second_get_separate_directories():
    together = threading.Barrier(8)

    def begun(_: int) -> Path:
        together.wait(60)
        with output_directory(None, "SGD") as directory:
            together.wait(60)
            return directory

    with ThreadPoolExecutor(8) as pool:
        for _ in range(20):
            directories = list(pool.map(begun, range(8)))
            assert len(set(directories)) == 8
            assert all(directory.parent == Path("runs") for directory in directories)


# Paths and devices


def test_overlong_paths_and_the_meta_device_are_rejected(capsys):
    name = 300 * "x"
    assert "cannot write to --out xxx" in told(capsys, "run", *SMALL, "--out", name)
    assert "no such directory" in told(capsys, "run", "--resume", name)
    assert "device 'meta' cannot be used" in told(capsys, "run", *SMALL, "--device", "meta")


def test_an_unwritable_default_output_directory_is_reported(capsys, tmp_path: Path):
    (tmp_path / "runs").write_text("no folder\n")
    runs = re.escape(str(tmp_path / "runs"))
    line = rf"offbeat: cannot write to {runs}: [\w ]+; choose another directory with --out"
    for command in ("run", "simulate"):
        assert re.fullmatch(line, told(capsys, command, *SMALL))


# Environment variables of torchrun


RANKED = {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29400"}


@pytest.mark.linux
@pytest.mark.parametrize(
    ("variables", "line", "code"),
    [
        ({"WORLD_SIZE": "2"}, "the environment has WORLD_SIZE=2, but RANK, MASTER_ADDR", 2),
        ({"RANK": "1", "WORLD_SIZE": "2", "MASTER_PORT": "1"}, "but MASTER_ADDR is not set", 2),
        ({"RANK": "3"}, "the environment has RANK=3, but WORLD_SIZE", 2),
        (RANKED | {"RANK": "2"}, "RANK is '2'; it must be an integer >= 0", 1),
        (RANKED | {"RANK": "-1"}, "RANK is '-1'; it must be an integer >= 0", 1),
        (RANKED | {"WORLD_SIZE": "two"}, "WORLD_SIZE is 'two'; it must be an integer", 1),
        (RANKED | {"MASTER_PORT": "70000"}, "MASTER_PORT is '70000'; it must be an integer", 1),
        (RANKED | {"MASTER_ADDR": "no.invalid"}, "'no.invalid' cannot be resolved", 1),
    ],
)
def test_invalid_torchrun_variables_are_named_in_the_error(
    variables, line, code, monkeypatch, capsys
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert line in told(capsys, "run", *SMALL, "--patience", "0.2", code=code)
    assert not Path("runs").exists()


def test_partial_torchrun_variables_are_accepted_for_a_single_rank(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "1")
    monkeypatch.setenv("MASTER_PORT", "29400")
    torchrun.require_alone()
    monkeypatch.setenv("RANK", "0")
    torchrun.require_alone()


# Standard output


def shell(line: str) -> subprocess.CompletedProcess[str]:
    command = f"{sys.executable} -m offbeat {line}"
    return subprocess.run(
        ["bash", "-c", f"set -o pipefail; {command}"], capture_output=True, text=True, timeout=120
    )


@pytest.mark.slow
def test_commands_handle_closed_full_or_unread_stdout():
    closed = shell(f"run {' '.join(SMALL)} --out closed >&-")
    assert (closed.returncode, closed.stderr) == (0, "")
    assert Path("closed/run.json").exists()
    full = shell(f"simulate {' '.join(SMALL)} --out full > /dev/full")
    assert (full.returncode, full.stderr) == (1, "offbeat: [Errno 28] No space left on device\n")
    assert Path("full/run.json").exists(), "what was computed is kept"
    version = shell("--version > /dev/full")
    assert (version.returncode, version.stderr) == (full.returncode, full.stderr)
    unread = shell("--help | true")
    assert unread.stderr == ""
