"""Log metrics to TensorBoard or Weights & Biases during a run.

Pass a logger as `progress=`, and use it as a context manager to close it afterwards:

    with offbeat.loggers.TensorBoard("logs") as progress:
        offbeat.simulate(ADPSGD(), progress=progress)
"""

from __future__ import annotations

import importlib
import json
import math
import os
import socket
import subprocess
import sys
import tempfile
from abc import ABC, abstractmethod
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, Self

from .experiments.config_diff import flatten
from .experiments.experiment import Experiment
from .experiments.metrics import COLUMNS, Metrics
from .experiments.serialization import to_config
from .system.shell import install_command
from .util.credentials import hide_in_command
from .util.errors import is_failure

LOGGED_METRICS = tuple(name for name in COLUMNS if name not in ("seconds", "samples", "steps"))
"""The metrics that are logged against samples and seconds, along with the problem's own."""
_SCRIPT_VARIABLES = (
    *("WANDB_RUN_ID", "WANDB_NAME", "WANDB_RESUME", "WANDB_FORK", "WANDB_SWEEP", "WANDB_LAUNCH"),
    *("WANDB_CONFIG_PATHS", "WANDB_SERVICE", "OFFBEAT_LAUNCH"),
)
"""Prefixes of environment variables about the script's own run, which `SubprocessLogger` hides."""
_CHILD_TIMEOUT_SECONDS = 60.0
_FAILURE_LINE = "failed\n"
"""What `SubprocessLogger` sends after the last row of a run that failed."""


class Logger(ABC):
    """Base class for loggers, which are called at each evaluation and closed after the run."""

    _has_run_failed: bool = False
    """Whether the run ended with an error, which `close` records."""

    @abstractmethod
    def __call__(self, row: Metrics) -> None:
        """Log one evaluation, skipping values that are not finite."""

    @abstractmethod
    def close(self) -> None:
        """Flush pending data and stop background work."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object = None, error: BaseException | None = None, *_: object) -> None:
        if is_failure(error):
            object.__setattr__(self, "_has_run_failed", True)  # A subclass may be frozen.
        self.close()


class TensorBoard(Logger):
    """Write TensorBoard event files, to view with `tensorboard --logdir DIR`.

    The step is the number of samples. The wall time is the run's own clock, so TensorBoard's
    RELATIVE axis shows virtual seconds for a simulation.

    Args:
        directory: Directory for the event files.
        experiment: If given, its settings are logged as hyperparameters and as a text table.

    Raises:
        ValueError: If TensorBoard is not installed.
    """

    def __init__(self, directory: Path | str, experiment: Experiment | None = None) -> None:
        _import_extra("tensorboard", "tensorboard")
        self._directory, self._experiment = directory, experiment
        self._success_summary: Any = None

    @cached_property
    def _writer(self) -> Any:
        """The `SummaryWriter`, created lazily so that a run that never starts leaves no files."""
        from torch.utils.tensorboard import SummaryWriter

        writer: Any = SummaryWriter(str(self._directory))
        if self._experiment is not None:
            lines = [f"| {key} | {value} |" for key, value in settings(self._experiment).items()]
            table = "\n".join(["| setting | value |", "|---|---|", *lines])
            writer.add_text("settings", table, 0, walltime=0)
        return writer

    def __call__(self, row: Metrics) -> None:
        is_first_row = "_writer" not in self.__dict__  # `cached_property` stores it there.
        if self._experiment is not None and is_first_row:
            self._log_hyperparameters(self._experiment)
        for name, value in _finite_metrics(row).items():
            self._writer.add_scalar(name, value, row.samples, walltime=row.seconds)

    def _log_hyperparameters(self, experiment: Experiment) -> None:
        """Log the settings in this run. `SummaryWriter.add_hparams` would create a second run."""
        from torch.utils.tensorboard.summary import hparams

        values = {
            name: value if isinstance(value, int | float | str) else str(value)
            for name, value in settings(experiment).items()
        }
        # Omit the experiment summary. TensorBoard takes its columns from just one run that has it,
        # and otherwise from all runs.
        _, start, self._success_summary = hparams(values, {})
        self._writer.file_writer.add_summary(start, walltime=0)

    def close(self) -> None:
        if self._success_summary is not None and not self._has_run_failed:
            self._writer.file_writer.add_summary(self._success_summary, walltime=0)
            self._success_summary = None
        if "_writer" in self.__dict__:
            self._writer.close()


class WeightsAndBiases(Logger):
    """Log to a Weights & Biases run, with samples or seconds as the x-axis.

    The logger creates its own run. A run that is already active is left untouched. If the
    `with` block raises, the run is marked as failed.

    Args:
        project: The project name. Default: `WANDB_PROJECT` if it is set, and otherwise "offbeat".
        mode: "offline" saves under `directory` for a later `wandb sync`; "online" uploads.
        directory: Directory for wandb's files. Default: the working directory.
        experiment: If given, its settings become the run's config. They are nested, as in
            `config["optimizer"]["lr"]`, and `class_path` names the class of each group.

    Raises:
        ValueError: If wandb is not installed.
    """

    def __init__(
        self,
        project: str | None = None,
        *,
        mode: Literal["offline", "online"] = "offline",
        directory: Path | str | None = None,
        experiment: Experiment | None = None,
    ) -> None:
        wandb: Any = _import_extra("wandb", "wandb")
        self._run = wandb.init(
            project=project or os.environ.get("WANDB_PROJECT") or "offbeat",
            mode=mode,
            reinit="create_new",
            dir=None if directory is None else str(directory),
            config={} if experiment is None else _nest(to_config(experiment)),
            # System metrics are unrelated to virtual time, and the console belongs to the user.
            settings=wandb.Settings(
                silent=True,
                console="off",
                x_disable_stats=True,
                x_disable_meta=hide_in_command(sys.argv) != sys.argv,  # It has the command line.
            ),
        )
        self._run.define_metric("samples")
        self._run.define_metric("seconds")
        self._run.define_metric("*", step_metric="samples")

    def __call__(self, row: Metrics) -> None:
        self._run.log({"samples": row.samples, "seconds": row.seconds, **_finite_metrics(row)})

    def close(self) -> None:
        self._run.finish(exit_code=int(self._has_run_failed))


class SubprocessLogger(Logger):
    """Runs `open_logger` in a child process, which receives each row as a line of JSON.

    `distribute` uses this so that its log stays apart from the script's own use of wandb, which
    shares state within a process. The child runs the `__main__` block of this module.

    Raises:
        OSError: From any method, if that process has failed or does not respond.
    """

    def __init__(self, log: str, directory: Path) -> None:
        self._child_stderr = tempfile.TemporaryFile("w+")  # noqa: SIM115
        self._socket, child_end = socket.socketpair()
        self._socket.settimeout(_CHILD_TIMEOUT_SECONDS)
        child_end.setblocking(True)  # `socket.setdefaulttimeout` makes new sockets non-blocking.
        with child_end:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, log, str(directory)],
                stdin=child_end.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=self._child_stderr,
                env={k: v for k, v in os.environ.items() if not k.startswith(_SCRIPT_VARIABLES)},
                start_new_session=True,  # After Ctrl-C, it still writes the last rows.
            )

    def __call__(self, row: Metrics) -> None:
        try:
            self._socket.sendall(f"{json.dumps(row.as_dict())}\n".encode())
        except ConnectionError:
            self.close()  # Raises the child's own error, if it failed.
            raise

    def close(self) -> None:
        if self._child_stderr.closed:
            return
        with self._socket, self._child_stderr, self._process:
            with suppress(OSError, subprocess.TimeoutExpired):
                if self._has_run_failed:
                    self._socket.sendall(_FAILURE_LINE.encode())
                # Signal the end with `shutdown`, because forked processes may hold the socket too.
                self._socket.shutdown(socket.SHUT_WR)
                self._process.wait(_CHILD_TIMEOUT_SECONDS)
            self._process.kill()
            if self._process.wait():
                self._child_stderr.seek(0)
                error_lines = self._child_stderr.read().splitlines()
                raise OSError(error_lines[-1] if error_lines else "it did not finish")


def require_installed(log: str) -> None:
    """Raise ValueError if the package for a value of `--log` is missing."""
    package = log.removesuffix("-online")
    _import_extra(package, package)


def open_logger(log: str, directory: Path, experiment: Experiment | None = None) -> Logger:
    """Return a run directory's logger for `--log`: "tensorboard", "wandb" or "wandb-online"."""
    if log == "tensorboard":
        return TensorBoard(directory / "tensorboard", experiment)
    mode = "online" if log == "wandb-online" else "offline"
    return WeightsAndBiases(mode=mode, directory=directory, experiment=experiment)


def settings(experiment: Experiment) -> dict[str, Any]:
    """Return an experiment's settings, keyed by their dotted command-line names."""
    return flatten(to_config(experiment))


def _nest(config: Any) -> Any:
    """Return a config without its "init_args" levels, and without periods, which W&B forbids."""
    if not isinstance(config, dict):
        return config
    items = (config | config.get("init_args", {})).items()
    return {str(key).replace(".", "_"): _nest(value) for key, value in items if key != "init_args"}


def _finite_metrics(row: Metrics) -> dict[str, float]:
    values = {name: row[name] for name in (*LOGGED_METRICS, *row.extra)}
    return {name: value for name, value in values.items() if math.isfinite(value)}


def _import_extra(package: str, extra: str) -> Any:
    try:
        return importlib.import_module(package)
    except ImportError:
        raise ValueError(f"{package} is not installed: {install_command(extra)}") from None


if __name__ == "__main__":
    with open_logger(sys.argv[1], Path(sys.argv[2])) as logger:
        for line in sys.stdin:
            if line == _FAILURE_LINE:
                logger._has_run_failed = True
            else:
                logger(Metrics.from_dict(json.loads(line)))
