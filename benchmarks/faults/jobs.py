"""Running `offbeat run` as a subprocess, and checking its outcome."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

from offbeat.runs.run import load_run
from tests.support.leaks import Resources, folders_of

from .outcomes import WORKERS

LONG = 64_000
"""The budget, in samples, of a run that lasts several seconds."""
EVERY = ("--checkpoint", "0.1")


class Job:
    """A command in its own session, with its output saved in a directory."""

    def __init__(self, line: Sequence[str], folder: Path) -> None:
        folder.mkdir()
        self._said = (folder / "output", folder / "errors")
        self._began = time.monotonic()
        self._ended: float | None = None
        with self._said[0].open("w") as output, self._said[1].open("w") as errors:
            self.process = subprocess.Popen(
                line, stdout=output, stderr=errors, start_new_session=True
            )

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def code(self) -> int | None:
        return self.process.poll()

    @property
    def seconds(self) -> float:
        """The time from the start until now or the observed exit."""
        return (self._ended or time.monotonic()) - self._began

    def said(self) -> tuple[str, str]:
        """Return the standard output and standard error."""
        output, errors = self._said
        return output.read_text(), errors.read_text()

    def finish(self, codes: set[int], deadline: float) -> list[str]:
        """Wait for the exit, and report a timeout, an unexpected exit code or a traceback."""
        try:
            code = self.process.wait(timeout=deadline)
        except subprocess.TimeoutExpired:
            os.killpg(self.pid, signal.SIGKILL)
            self.process.wait()
            return [f"timed out after {deadline:g} s"]
        self._ended = time.monotonic()
        _, errors = self.said()
        wrong: list[str] = []
        if code not in codes:
            wrong.append(f"exit code {code}: {errors.strip()[-300:]}")
        if "Traceback" in errors:
            wrong.append(f"a traceback: {errors[errors.index('Traceback') :][:1500]}")
        return wrong

    def close(self) -> None:
        """Kill the command if it is still running."""
        if self.code is None:
            os.killpg(self.pid, signal.SIGKILL)
            self.process.wait()


class Workplace:
    """The working directory of some jobs, and their failed checks.

    Args:
        folder: a temporary directory.
        deadline: seconds after which a job counts as hung.
    """

    def __init__(self, folder: Path, deadline: float) -> None:
        self.folder = folder
        self.run = folder / "run"
        self.deadline = deadline
        self.wrong: list[str] = []
        self.jobs: list[Job] = []

    def start(self, line: Sequence[str]) -> Job:
        self.jobs.append(Job(line, self.folder / f"job-{len(self.jobs)}"))
        return self.jobs[-1]

    def finish(self, job: Job, *codes: int) -> None:
        self.wrong += job.finish(set(codes), self.deadline)

    def resume(self, directory: Path, last: int) -> None:
        """Resume from the checkpoint at `last` samples or a later one. 0 means no checkpoint.

        If the run had already finished when it was killed, its results must load.
        """
        job = self.start([sys.executable, "-m", "offbeat", "run", "--resume", str(directory)])
        if last == 0 and not checkpoints(directory):
            self.finish(job, 2)
            return
        self.finish(job, 0)
        output, errors = job.said()
        if f"the run in {directory} already ended" in errors:
            load_run(directory)
        elif not self.wrong:
            self.wrong += wrong_origin(output, last)

    def compare(self, name: str, workers: int) -> None:
        """Check that the model is bitwise identical to that of a fault-free run."""
        whole = self.folder / "whole"
        self.finish(self.start(command(name, whole, LONG, workers)), 0)
        models = [
            (folder / "model.safetensors").read_bytes()
            for folder in (self.run, whole)
            if not self.wrong
        ]
        if models and models[0] != models[1]:
            self.wrong.append("the model differs from that of the uninterrupted run")


@contextmanager
def workplace(deadline: float) -> Generator[Workplace]:
    """Yield a temporary workplace, then check that its jobs leaked nothing."""
    before = Resources.now()
    with tempfile.TemporaryDirectory(prefix="offbeat-chaos-", dir="/tmp") as folder:
        place = Workplace(Path(folder), deadline)
        try:
            yield place
        except Exception as error:
            place.wrong.append(f"{type(error).__name__}: {error}")
        finally:
            for job in place.jobs:
                job.close()
    # Allow time for processes to notice that their launcher was killed.
    place.wrong += before.leaks(timeout=5.0)
    for job in place.jobs:
        place.wrong += [f"folder {path}" for path in folders_of(job.pid)]


def command(name: str, directory: Path, samples: int, workers: int = WORKERS) -> list[str]:
    return [sys.executable, "-m", "offbeat", *options(name, directory, samples, workers)]


def options(name: str, directory: Path, samples: int, workers: int = WORKERS) -> list[str]:
    settings = ["--method", name, "--workers", str(workers), "--budget.samples", str(samples)]
    return ["run", *settings, "--out", str(directory)]


def checkpoints(directory: Path) -> list[int]:
    """Return the sample counts of the existing checkpoints, in order."""
    found = directory.glob("checkpoints/*")
    return sorted(int(path.name) for path in found if path.name.isdecimal())


def wait_for_checkpoint(job: Job, directory: Path, deadline: float) -> None:
    """Wait until the first checkpoint exists or the job exits."""
    while job.code is None and not checkpoints(directory) and job.seconds < deadline:
        time.sleep(0.02)


def wrong_origin(output: str, last: int) -> list[str]:
    """Check that a finished run reports resuming from at least `last` samples."""
    lines = [line for line in output.splitlines() if "resumed from" in line]
    if not lines:
        return ["the output does not report resuming"]
    origin = int(lines[-1].partition("/checkpoints/")[2].split()[0])
    return (
        [f"resumed from {origin} samples, but the last checkpoint had {last}"]
        if origin < last
        else []
    )
