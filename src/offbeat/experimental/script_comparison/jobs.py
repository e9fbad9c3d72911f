"""Run a script under `offbeat launch`, with a separate directory for each job.

A job is one run of the script for `offbeat compare --script`, with one method, learning rate and
seed. A file named `finished` marks its directory, so that a repeated command can reuse it.
"""

from __future__ import annotations

import json
import math
import os
import re
import shlex
import subprocess
import sys
import zlib
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from ...migrations.grids import SCRIPT_COMPARISON
from ...planning.results import BALANCED_SUFFIX
from ...runs.run import Metrics, Run, load_run
from ...util.credentials import hide_in_command
from ...util.earlier import keep_earlier
from ...util.files import write_text
from ...util.labels import file_name
from ...util.notices import WARNINGS_VARIABLE, NoteKind, of_kind
from ...util.user_code import IMPORTS_VARIABLE, source_checksum
from .workspace import absolute_parent_path, working_copy

MANIFEST = "script.json"
"""The file that records a comparison's settings, so that resuming with other ones is an error."""
_WARNINGS = "warnings.jsonl"
_IMPORTS = "imports.json"
"""The checksums of the user's files that a job imported, by their paths."""
_WARM_START = "it starts near another job's final loss; if it loads checkpoints, put them in {out}"


class ScriptFailed(ValueError):
    """The script ended with an error, or did not train from the start."""


def smooth_losses(rows: Sequence[Metrics]) -> list[Metrics]:
    """Replace each noisy loss with the mean over the last tenth of the steps up to its row.

    A window of fixed length would have the largest relative lag for the fastest method.
    """
    losses, weights = [row.loss for row in rows], np.diff([0, *(row.steps for row in rows)])
    windows = (slice(k - k // 10, k + 1) for k in range(len(rows)))
    means = (float(np.average(losses[window], weights=weights[window])) for window in windows)
    return [replace(row, loss=mean) for row, mean in zip(rows, means, strict=True)]


def final_value(run: Run, metric: str = "loss") -> float:
    """Return the last loss, or the last value that the script printed for a metric."""
    values = (row.get(metric) for row in reversed(run.metrics))
    return next((value for value in values if metric == "loss" or not math.isnan(value)), math.nan)


def _warnings(path: Path) -> dict[str, str]:
    """Return a job's warnings, keyed without their numbers to merge repetitions."""
    texts = map(json.loads, path.read_bytes().splitlines() if path.exists() else ())
    return {re.sub(r"[\d.,]+", "", text): text for text in texts}


def _save_imports(lines: Path, cwd: Path) -> None:
    """Replace the ranks' records with `_IMPORTS`, whose paths inside `cwd` are relative."""
    checksums: dict[str, int] = {}
    for line in lines.read_bytes().splitlines() if lines.exists() else ():
        for file, checksum in json.loads(line).items():
            path = Path(file).resolve()
            path = path.relative_to(cwd) if path.is_relative_to(cwd) else path
            if path.is_file():  # Otherwise the job has generated it.
                checksums.setdefault(path.as_posix(), checksum)
    write_text(lines.with_name(_IMPORTS), json.dumps(checksums, indent=2))
    lines.unlink(missing_ok=True)


def _first_loss(run: Run) -> float:
    return next((x for x in run.trace.gradients["loss"] if not math.isnan(x)), math.nan)


@dataclass(kw_only=True)
class Jobs:
    """The jobs of a comparison. Finished ones are kept in `directory/jobs` and not repeated.

    Args:
        command: The script and its arguments, which may contain {out}, {lr} and {seed}.
        metrics: The values of `--metric`.
        sharing: The methods that are launched with `--share-batches`.
    """

    command: str
    workers: int
    metrics: Sequence[str]
    directory: Path
    sharing: Sequence[str] = ()
    shown: str = field(init=False)
    """The command without its credentials."""
    finished: list[Run] = field(default_factory=list[Run])
    warnings: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """The warnings of each method's jobs, keyed by their text with the numbers removed."""

    def __post_init__(self) -> None:
        self.directory = self.directory.absolute()
        try:
            self._words = words = shlex.split(self.command)
        except ValueError as error:
            raise ValueError(f"--script cannot be split into words: {error}") from None
        hidden = hide_in_command(words)
        self.shown = self.command if hidden == words else shlex.join(hidden)
        if words and words[0].endswith(".py") and not os.path.isfile(words[0]):
            is_example = Path(words[0]).parent == Path("examples")
            hint = (
                "the examples are in offbeat's repository, not in the wheel"
                if is_example
                else "check its path"
            )
            raise ValueError(f"--script: file not found: {words[0]}; {hint}")
        if not words or not (words[0] == "-m" or os.path.isfile(words[0])):
            raise ValueError(
                f"--script {self.shown!r} must begin with a Python file that exists, or with "
                "-m; leave out python and torchrun"
            )
        code = b"" if words[0] == "-m" else Path(words[0]).read_bytes()
        settings = {"--script": self.shown, "--workers": self.workers}
        self._require_same_settings(
            settings | {"--metric": [*self.metrics], "the script's code": zlib.crc32(code)}
        )
        self._require_same_imports()

    def _require_same_settings(self, settings: dict[str, Any]) -> None:
        """Save the settings, or check that they match those of any jobs that have finished."""
        path = self.directory / MANIFEST
        if not any(self.directory.glob("jobs/*/finished")):
            write_text(path, json.dumps(SCRIPT_COMPARISON.entry() | settings, indent=2))
            return
        try:
            saved = json.loads(path.read_bytes())
            SCRIPT_COMPARISON.read(saved, path)
            changed = [name for name, value in settings.items() if saved[name] != value]
        except (OSError, TypeError, KeyError, json.JSONDecodeError) as error:
            raise ValueError(f"{path} cannot be read ({error}); choose another --out") from None
        if changed:
            raise ValueError(
                f"{changed[0]} differs from that of the jobs in {self.directory}; restore it to "
                "resume, or choose another --out"
            )

    def _require_same_imports(self) -> None:
        """Check that no file that a finished job imported has been edited."""
        for finished in self.directory.glob("jobs/*/finished"):
            path = finished.with_name(_IMPORTS)
            try:
                saved = json.loads(path.read_bytes()).items() if path.exists() else ()
            except (OSError, ValueError, AttributeError) as error:
                raise ValueError(f"{path} cannot be read ({error}); choose another --out") from None
            for file, checksum in saved:
                # A file outside the project may be in a cache, or on another machine.
                is_elsewhere = os.path.isabs(file) and not os.path.exists(file)
                if not is_elsewhere and source_checksum(file) != checksum:
                    raise ValueError(
                        f"{file} differs from the file that the jobs in {self.directory} "
                        "imported; restore it to resume, or choose another --out"
                    )

    def run(self, method: str, rate: float | None, seed: int) -> Run:
        """Run a job unless it has already finished, and return its `Run` with a smoothed loss.

        `method` is the value of `--method`, followed by `BALANCED_SUFFIX` to balance the batches.

        Raises:
            ScriptFailed: If the job has no usable result.
        """
        name = f"{file_name(method)}{f',lr={rate:g}' if rate else ''},seed={seed}"
        name += ",shared" if method in self.sharing else ""
        folder = self.directory / "jobs" / name
        if not (folder / "finished").exists():
            self._require_same_imports()
            # The script must not resume from what it wrote in an interrupted attempt.
            keep_earlier(self.directory, [folder])
            (folder / "out").mkdir(parents=True)
            self._launch(method, folder, {"{lr}": f"{rate or 0:g}", "{seed}": str(seed)}, seed)
        run = load_run(folder / "run") if (folder / "run" / "run.json").exists() else None
        if run is None or not run.metrics or of_kind(NoteKind.RESUMED, run.notes):
            raise ScriptFailed(
                f"under {method}, the script took no step or continued from a checkpoint; make it "
                "train from scratch, with checkpoints in {out}, such as --checkpoint {out}/model.pt"
            )
        (folder / "finished").touch()
        run.metrics = smooth_losses(run.metrics)
        self.warnings.setdefault(method, {}).update(_warnings(folder / _WARNINGS))
        if self._starts_warm(run):
            self.warnings[method][_WARM_START] = _WARM_START
        self.finished.append(run)
        return run

    def _starts_warm(self, run: Run) -> bool:
        """Return whether a run starts near another's final loss, as if it had loaded weights."""
        first = _first_loss(run)
        spans = ((_first_loss(other), final_value(other)) for other in self.finished)
        # "Near" means that the other run's loss fell by over 20%, and that this run starts at least
        # four fifths of the way down.
        return any(end < start / 1.25 and first < (start + 4 * end) / 5 for start, end in spans)

    def _launch(self, method: str, folder: Path, placeholders: dict[str, str], seed: int) -> None:
        """Run the script once, in a copy of the working directory unless it takes {out}."""
        words = self._words
        for placeholder, value in (placeholders | {"{out}": str(folder / "out")}).items():
            words = [word.replace(placeholder, value) for word in words]
        method_spec = method.removesuffix(BALANCED_SUFFIX)
        options = [f"--method={method_spec}", f"--seed={seed}", f"--out={folder / 'run'}"]
        options += [f"--metric={metric}" for metric in self.metrics]
        options += ["--balance-batches"] if method_spec != method else []
        options += ["--share-batches"] if method in self.sharing else []
        options += ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={self.workers}"]
        log = folder / "output.txt"
        imports = folder / "imports.jsonl"
        with ExitStack() as stack:
            cwd = None
            if "{out}" not in self.command:
                cwd = stack.enter_context(working_copy(folder / "out", skipped=MANIFEST))
                words = [absolute_parent_path(word) for word in words]
            command = [sys.executable, "-m", "offbeat", "launch", *options, *words]
            output = stack.enter_context(log.open("w"))
            env = os.environ | {WARNINGS_VARIABLE: str(folder / _WARNINGS)}
            env[IMPORTS_VARIABLE] = str(imports)
            process = subprocess.Popen(command, cwd=cwd, env=env, stdout=output, stderr=output)
            stack.enter_context(process)
            stack.callback(process.terminate)  # Unlike a kill, this also ends the ranks.
            process.wait()
        if process.returncode:
            lines = log.read_text(errors="replace").splitlines()
            errors = (line for line in lines if re.search(r"\w(Error|Diverged): |error: ", line))
            reason = next(errors, lines[-1] if lines else f"exit code {process.returncode}")
            if cwd is not None:  # The copy is gone, so name the user's own files.
                reason = reason.replace(f"{cwd}{os.sep}", "")
            reason = reason.strip().removeprefix("offbeat: error: ")
            raise ScriptFailed(f"under {method}, the script failed: {reason} (see {log})")
        _save_imports(imports, (cwd or Path.cwd()).resolve())
