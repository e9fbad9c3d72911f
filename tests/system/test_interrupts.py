"""On SIGTERM, with which a cluster preempts a job, a command ends as it does after Ctrl-C."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from offbeat.runs.run import load_run
from offbeat.system import interrupts
from offbeat.system.interrupts import (
    deferred_signals,
    interrupted_by_sigterm,
    set_sigterm_callback,
    signal_handler,
)
from offbeat.training.checkpoint import latest_checkpoint
from tests.support.commands import Command
from tests.support.hosts import wait_until


def to_it_alone(job: Command) -> None:
    os.kill(job.pid, signal.SIGTERM)


def to_all_of_them_twice(job: Command) -> None:
    job.send(signal.SIGTERM)
    time.sleep(0.02)
    job.send(signal.SIGTERM)


def as_by_a_closed_terminal(job: Command) -> None:
    job.send(signal.SIGHUP)


@pytest.mark.linux
@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "terminate"),
    [
        ("AllReduceSGD", to_it_alone),
        ("AsyncSGD", to_all_of_them_twice),
        ("SGD", as_by_a_closed_terminal),
    ],
)
def test_terminated_run_saves_its_results_and_checkpoint(
    method: str, terminate: Callable[[Command], None], tmp_path: Path
):
    options = ["--method", method, "--budget.seconds", "60", "--checkpoint", "0.2"]
    job = Command("run", *options, "--out", "run", cwd=tmp_path)
    job.come_to("run/checkpoints/[0-9]*")
    terminate(job)
    code, output, errors = job.finish()
    assert code == 130, errors
    assert "interrupted" in output
    run = load_run(tmp_path / "run")
    assert (run.stop, run.error) == ("interrupted", None)
    last, _ = latest_checkpoint(tmp_path / "run")
    assert 0 < last.samples <= run.metrics[-1].samples


@pytest.mark.linux
@pytest.mark.slow
def test_run_that_ignores_sighup_completes_after_its_terminal_closes(tmp_path: Path):
    import termios

    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (24, 80))  # Without a size, tqdm draws no bar.
    options = "--method SGD --budget.samples 96000 --out run"
    command = f"trap '' HUP; exec {sys.executable} -m offbeat simulate {options}"
    environment = os.environ | {"TERM": "xterm"}
    with subprocess.Popen(
        ["sh", "-c", command], cwd=tmp_path, env=environment, stdout=theirs, stderr=theirs
    ) as job:
        os.close(theirs)
        shown = b""
        while b"elapsed" not in shown:  # The progress bar, not the summary at the end.
            shown += os.read(ours, 1000)
        os.close(ours)
        assert job.wait(240) == 1, "its last lines could not be written"
    assert load_run(tmp_path / "run").stop == "samples"


@pytest.mark.linux
def test_run_terminated_before_it_starts_leaves_no_files(port: int, tmp_path: Path):
    # The run waits for another machine to join.
    options = ["--method", "AllReduceSGD", "--join", f"127.0.0.1:{port}", "--out", "run"]
    secret = os.environ | {"OFFBEAT_SECRET": "a secret that nobody else has"}
    job = Command("run", *options, cwd=tmp_path, env=secret)
    job.come_to("run")
    job.send(signal.SIGTERM)
    assert job.finish() == (130, "", "offbeat: interrupted\n")
    assert not list(tmp_path.iterdir())


PROBLEM = """
import os, pathlib, torch
from offbeat.problems import LeastSquares

class Marking(LeastSquares):
    def loss(self, outputs, targets):
        if torch.is_grad_enabled():
            pathlib.Path(__file__).with_name(f"training-{os.getpid()}").touch()
        return super().loss(outputs, targets)
"""


def training(folder: Path, processes: int, *arguments: str) -> Command:
    """Start a long command in `folder / "work"`, and wait until that many processes train."""
    (folder / "marking.py").write_text(PROBLEM)
    (folder / "work").mkdir()
    options = ["--problem", f"{folder}/marking.py:Marking", "--budget.samples", "1000000"]
    job = Command(*arguments, *options, "--out", "out", cwd=folder / "work")
    wait_until(lambda: len(list(folder.glob("training-*"))) >= processes or job.code is not None)
    assert job.code is None, job.finish()
    return job


@pytest.mark.linux
def test_terminated_sweep_reports_how_many_cells_are_done(tmp_path: Path):
    job = training(tmp_path, 2, "sweep", "--method", "SGD", "--over", "seed=0,1,2", "--jobs", "2")
    job.send(signal.SIGTERM)
    code, _, errors = job.finish()
    assert code == 130
    _cost, message = errors.splitlines()
    assert message.startswith("offbeat: interrupted: 0 of 3 cells are done")


@pytest.mark.linux
def test_comparison_interrupted_before_any_result_leaves_no_files(tmp_path: Path):
    job = training(tmp_path, 1, "compare", "SGD")
    job.send(signal.SIGINT)
    assert job.finish() == (130, "", "offbeat: interrupted\n")
    assert not list((tmp_path / "work").iterdir())


def test_first_sigterm_raises_or_runs_the_callback_and_later_ones_are_ignored():
    before = signal.getsignal(signal.SIGTERM)
    heard: list[str] = []
    with pytest.raises(KeyboardInterrupt), interrupted_by_sigterm():
        signal.raise_signal(signal.SIGTERM)
    with interrupted_by_sigterm():
        set_sigterm_callback(lambda: heard.append("heeded"))
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
    assert heard == ["heeded"]
    assert signal.getsignal(signal.SIGTERM) == before


def test_ctrl_c_at_any_line_of_a_deferring_block_raises_and_leaves_no_handler():
    def press_at(position):
        """Run an empty block, and press Ctrl-C at one of its lines. Return whether it has it."""
        lines = itertools.count()

        def trace(frame, event, _):
            if event == "line" and next(lines) == position:
                signal.raise_signal(signal.SIGINT)
            return trace if frame.f_code.co_filename == interrupts.__file__ else None

        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            with deferred_signals():
                pass
        except KeyboardInterrupt:
            return True
        finally:
            sys.settrace(previous)
        assert next(lines) <= position, "the press was lost"
        return False

    before = signal.getsignal(signal.SIGTERM)
    with signal_handler(signal.SIGINT, signal.default_int_handler):
        for position in itertools.takewhile(press_at, itertools.count()):
            assert signal.getsignal(signal.SIGINT) is signal.default_int_handler, position
            assert signal.getsignal(signal.SIGTERM) == before, position
            assert not interrupts._deferrals, position
    assert position > 20
