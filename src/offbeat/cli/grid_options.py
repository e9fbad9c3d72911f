"""The execution options and output directory that `compare`, `sweep` and `study` share.

Each of these runs a grid of simulations, called cells, in local processes or on a Ray cluster.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ..experiments.experiment import Experiment
from ..experiments.parsing.command_options import Arguments
from ..grid import BackendError, Ray
from ..problems.tasks.common import note
from ..system.parallel import WorkerKilled
from ..textio import yaml12
from ..util.files import is_read_only
from .directories import existing_directory, output_directory
from .errors import UsageError, usage_errors
from .training import build_and_check_setup

BACKEND_ERRORS = (BackendError, WorkerKilled)

_RAY_OPTIONS: dict[str, tuple[str, type, str]] = {
    "address": (
        "ray_address",
        str,
        "The Ray head node as HOST:PORT, or auto. Defaults to RAY_ADDRESS, or else starts a "
        "local instance.",
    ),
    "cpus": ("cpus_per_cell", float, "CPUs that Ray reserves per simulation. Default: --threads."),
    "gpus": (
        "gpus_per_cell",
        float,
        "GPUs that Ray reserves per simulation; may be a fraction. Default: 1 with --device cuda.",
    ),
    "working_dir": (
        "ray_working_dir",
        str,
        "A directory to upload to the Ray nodes, in which they resolve relative data paths.",
    ),
}
"""Maps each argument of `Ray` to its command-line option's name, type and help."""


def add_execution_options(parser: Any) -> None:
    """Add the options that `execution_arguments` reads."""
    add = parser.add_argument
    add(
        "--jobs",
        type=int,
        help="Number of parallel processes. The default, -1, uses every core if memory allows.",
    )
    add(
        "--early_stopping",
        action="store_true",
        help="Skip optimizer settings that are far behind the best after a quarter of the budget.",
    )
    add(
        "--no_replicas",
        action="store_true",
        help="Simulate every cell separately: slower, but bitwise identical to `offbeat simulate`.",
    )
    add("--backend", choices=("local", "ray"), default="local", help="Where to run the cells.")
    for name, kind, text in _RAY_OPTIONS.values():
        add(f"--{name}", type=kind, help=text)


def execution_arguments(parsed: Any) -> dict[str, Any]:
    """Return the keyword arguments for `compare`, `run_cells` or `run_study`."""
    if parsed.jobs is not None and parsed.jobs < 1 and parsed.jobs != -1:
        raise UsageError(f"--jobs is {parsed.jobs}; it must be at least 1, or -1 for all cores")
    settings: dict[str, Any] = {}
    for key, (name, _, _) in _RAY_OPTIONS.items():
        settings[key] = getattr(parsed, name)
        if settings[key] is not None and parsed.backend != "ray":
            raise UsageError(f"--{name} requires --backend ray")
    with usage_errors():
        backend = Ray(**settings) if parsed.backend == "ray" else "local"
    return {
        "jobs": parsed.jobs or -1,
        "backend": backend,
        "replicas": not parsed.no_replicas,
        "early_stopping": parsed.early_stopping,
    }


def given_data_version(arguments: Arguments) -> Any:
    """Return the value of `--data_version`, which the parser has already checked, or None."""
    return yaml12.load(str(arguments.value("data_version") or "null"))


def check_experiment(experiment: Experiment, backend: str) -> list[str]:
    """Print and return the notes about an experiment's setup, or raise UsageError if it fails."""
    # With Ray, this machine need not have the experiment's device, so check it on the CPU.
    local = experiment if backend == "local" else dataclasses.replace(experiment, device="cpu")
    notes = build_and_check_setup(local).notes
    for text in notes:
        note(text, once=True)
    return notes


@contextmanager
def grid_directory(
    out: str | None, name: str, can_resume: Callable[[Path], bool], *, may_only_read: bool = False
) -> Generator[Path]:
    """Open `out` if it exists and `can_resume` accepts it, or else a new output directory.

    With `may_only_read`, a directory that can be resumed need not be writable.
    """
    if out is None or not os.path.isdir(out) or not can_resume(Path(out)):
        with output_directory(out, name) as directory:
            yield directory
    else:
        is_only_read = may_only_read and is_read_only(Path(out))
        with usage_errors() if is_only_read else existing_directory(Path(out)):
            yield Path(out)
