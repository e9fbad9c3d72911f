"""Multi-machine options of `offbeat run`, and the choice of launcher.

One process coordinates a run and saves it. On every other machine, an *agent* starts the workers
and servers that the coordinator assigns. `--nodes` starts the agents over SSH, with `--join` the
user starts them, and under torchrun each rank other than 0 is one.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace

from jsonargparse import ArgumentParser, Namespace

from ...experiments.experiment import Experiment
from ...experiments.parsing.command_options import Arguments
from ...real.rendezvous import torchrun
from ...util.errors import RunError
from ..errors import UsageError, usage_errors
from ..training import Execute
from .credentials import OPTION_HELP
from .joining import coordinate_or_join
from .nodes_file import remote_shells
from .ranks import launch_rank
from .resuming import CheckpointSettings


def add_options(parser: ArgumentParser) -> None:
    """Add the options for multi-machine runs."""
    group = parser.add_argument_group("Multiple machines")
    group.add_argument(
        "--join",
        type=str | None,
        help="Rendezvous address, as HOST:PORT. Run the same command on every machine; the one "
        "with this address becomes the coordinator.",
    )
    group.add_argument(
        "--take_part",
        action="store_true",
        help="Join without becoming the coordinator, even if the --join address is local.",
    )
    group.add_argument(
        "--slots",
        type=int | None,
        help="Number of processes to start on this machine. Defaults to 1.",
    )
    for name in ("secret", "tls"):
        group.add_argument(f"--{name}", type=str | None, help=OPTION_HELP[name])
    group.add_argument(
        "--patience",
        type=float,
        default=120.0,
        help="Seconds to wait for other machines at startup, or for workers while fewer than "
        "--method.min_workers are available.",
    )
    group.add_argument(
        "--nodes",
        type=str | None,
        help="Start the run on all machines in this host file, which has one `name` or `name "
        "slots=4` per line.",
    )
    group.add_argument("--rsh", type=str, default="ssh", help="Remote shell command for --nodes.")


def awaits_agents(parsed: Namespace) -> bool:
    """Return whether the run includes processes that this command does not start."""
    return parsed.nodes is None and (parsed.join is not None or torchrun.has_launcher())


@contextmanager
def open_executor(
    parsed: Namespace,
    experiment: Experiment,
    arguments: Arguments,
    checkpointing: CheckpointSettings,
) -> Generator[Execute]:
    """Yield the function that executes the run, on one machine or several.

    Raises:
        NotCoordinator: if another machine coordinated the run and this one has finished.
        UsageError: if the options are inconsistent.
    """
    _check_options(parsed)
    checkpointing = replace(checkpointing, timeout=parsed.patience)
    if parsed.tls is None and (folder := os.environ.get("OFFBEAT_TLS")):
        parsed.tls = folder
        # Make it an option, so that --nodes forwards it to the other machines.
        arguments = replace(arguments, options=[*arguments.options, ("tls", folder)])
    if parsed.nodes is not None:
        with remote_shells(parsed, experiment, arguments) as rendezvous:
            yield checkpointing.executor(rendezvous)
    elif parsed.join is not None:
        with coordinate_or_join(parsed, experiment, checkpointing) as execute:
            yield execute
    elif torchrun.has_launcher():
        yield launch_rank(parsed.patience, experiment, checkpointing)
    else:
        with usage_errors(RunError):
            torchrun.require_alone()  # Catch a launcher that set only some of its variables.
        yield checkpointing.executor(None)


def _check_options(parsed: Namespace) -> None:
    for name in ("slots", "secret", "tls"):
        if parsed[name] is not None and parsed.join is None and parsed.nodes is None:
            raise UsageError(
                f"--{name} requires --join HOST:PORT; omit it for a single-machine run"
            )
    for name in ("slots", "secret"):
        if parsed[name] is not None and parsed.nodes is not None:
            raise UsageError(
                f"--{name} cannot be combined with --nodes, which generates its own secret and "
                "reads `slots=` from the host file"
            )
    if not 0 < parsed.patience < float("inf"):
        raise UsageError(
            f"--patience is {parsed.patience:g}; it must be a positive number of seconds"
        )
    if parsed.take_part and parsed.join is None:
        raise UsageError("--take-part requires --join HOST:PORT, the coordinator's address")
