"""A job that SLURM requeues runs the same command again, with a higher restart count."""

import signal
from pathlib import Path

import pytest
import torch

from offbeat import load_run
from offbeat.cli import main
from offbeat.cli.job_marker import job_marker
from offbeat.cli.machines.resuming import restart_directory
from offbeat.runs.files import MetricsFile
from tests.support.directories import contents

OPTIONS = "--method AsyncSGD --problem LeastSquares --workers 2 --optimizer Adam(lr=0.01)"
SIMULATE = f"simulate {OPTIONS} --budget.samples 3200".split()
MARKER = Path("out/torchrun-job")


@pytest.fixture
def attempt(tmp_path, monkeypatch):
    """Run a command as one attempt of a job. It is interrupted at the evaluation `until`."""
    monkeypatch.chdir(tmp_path)
    update = MetricsFile.update

    def run(*options, job=7, restarts=0, until=None):
        def update_and_interrupt(self, rows):
            update(self, rows)
            if len(rows) == until:
                signal.raise_signal(signal.SIGINT)

        monkeypatch.setattr(MetricsFile, "update", update_and_interrupt)
        monkeypatch.setenv("SLURM_JOB_ID", str(job))
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(restarts))
        return main(options)

    return run


@pytest.mark.parametrize(
    ("checkpoint", "told"), [(["--checkpoint", "60"], "resumes from"), ([], "starts over")]
)
def test_a_requeued_simulation_ends_like_an_uninterrupted_one(checkpoint, told, attempt, capsys):
    command = [*SIMULATE, *checkpoint, "--out", "out"]
    assert attempt(*SIMULATE, "--out", "whole") == 0
    assert attempt(*command, until=5) == 130
    assert attempt(*command, restarts=1, until=10) == 130
    assert (load_run("out").stop, MARKER.exists()) == ("interrupted", True)
    assert attempt(*command, restarts=3) == 0
    assert capsys.readouterr().err.count(f"this job was requeued, and {told}") == 2
    assert torch.equal(load_run("out").vector, load_run("whole").vector)
    assert not MARKER.exists()
    assert attempt(*command, restarts=4) == 2, "a finished run is not replaced"


def test_only_a_later_attempt_of_the_same_job_continues_without_resume(attempt, capsys):
    command = [*SIMULATE, "--checkpoint", "60", "--out", "out"]
    assert attempt(*command, restarts=1, until=5) == 130
    before = contents(Path("out"))
    for job, restarts in [(7, 1), (8, 2), ("", 2)]:
        assert attempt(*command, job=job, restarts=restarts) == 2
        assert "--out out is not empty" in capsys.readouterr().err
    assert contents(Path("out")) == before
    assert attempt("simulate", "--resume", "out", job="") == 0
    assert not MARKER.exists()


def test_a_requeued_simulation_that_had_diverged_reports_that(attempt, capsys):
    command = [*SIMULATE, "--optimizer", "SGD(lr=1e9)", "--out", "out"]
    assert [attempt(*command, restarts=count) for count in (0, 1)] == [1, 1]
    assert "already ended with an error: diverged" in capsys.readouterr().err


@pytest.mark.parametrize("rank", [None, 0, 1])
def test_the_coordinator_of_a_requeued_real_run_reuses_its_directory(rank, tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    if rank is not None:
        ranks = {"SLURM_PROCID": rank, "SLURM_STEP_NUM_TASKS": 2}
        for name, value in (ranks | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 1}).items():
            monkeypatch.setenv(name, str(value))
    with job_marker(tmp_path, "none 1-1"):
        (tmp_path / "metrics.csv").touch()
    assert restart_directory(str(tmp_path)) is None
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert restart_directory(str(tmp_path)) == (None if rank else str(tmp_path))
