"""`offbeat launch --method METHOD SCRIPT [ARGS]`: train an unchanged DDP script with a method.

This command only validates the options and exports them to the environment. It then runs the script
through `experimental.launch`, which reads them and hooks into DDP. With options of torchrun,
torchrun starts the ranks. Without any, the script replaces this process.
"""

from __future__ import annotations

import argparse
import dataclasses
import importlib.util
import logging
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn, get_args

from torch.distributed import run as torchrun
from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import RendezvousError

from ...cluster import AllReduce
from ...cluster.units import parse_seconds
from ...core.method import Method
from ...experimental import launch as ddp
from ...experimental.launch.environment import HAS_LAUNCHER, INTERRUPTED_MESSAGE, Settings
from ...experiments.parsing.argparse_private import options_of
from ...experiments.parsing.config_file import examples_hint
from ...loggers import require_installed
from ...methods import AllReduceSGD
from ...methods.capabilities import runs_in_script
from ...methods.elastic import min_workers_of
from ...real.loop.balancing.settings import LOSS_REDUCTIONS, Balance, require_balanceable
from ...real.loop.options import require_offloadable, require_patience
from ...real.loop.output import LOG_CHOICES, Output, parse_metrics
from ...real.loop.sharing.job import require_shareable
from ...real.rendezvous import local_launcher
from ...real.rendezvous.access import Access
from ...real.rendezvous.launchers import torchrun_variables
from ...runs.locks import require_unlocked
from ...runs.scripts import require_recordable
from ...system.platforms import require_linux
from ...util.call_syntax import did_you_mean
from ...util.errors import RunError
from ...util.notices import say
from ..errors import UsageError, one_line
from ..machines import credentials
from ..parsers import command_parser, parse_numbers
from ..spec import build_from_spec

_OPTIONS: dict[tuple[str, ...], dict[str, Any]] = {
    ("--method",): {"help": "Training method, such as 'DiLoCo(local_steps=100)'."},
    ("--save-consensus", "--save_consensus"): {
        "metavar": "FILE",
        "help": "Save the state dict of the final consensus model on rank 0.",
    },
    ("--out",): {
        "metavar": "DIR",
        "help": "Record each worker's loss and timing on rank 0, for `offbeat report`.",
    },
    ("--log",): {"choices": LOG_CHOICES, "help": "With --out, also log for TensorBoard or wandb."},
    ("--metric",): {
        "action": "append",
        "metavar": "NAME=REGEX",
        "help": "With --out, also record the number that the regular expression's group matches "
        "in rank 0's output. Repeatable.",
    },
    ("--balance-batches", "--balance_batches"): {
        "action": "store_true",
        "default": None,
        "help": "Divide each step's samples among the ranks in proportion to their speeds. "
        "--method then defaults to AllReduceSGD, which is DDP.",
    },
    ("--balance-speeds", "--balance_speeds"): {
        "metavar": "S,S,...",
        "help": "Use these relative speeds of the ranks instead of measuring them.",
    },
    ("--balance-max-batch-size", "--balance_max_batch_size"): {
        "type": int,
        "metavar": "N",
        "help": "The largest batch that balancing may give a rank.",
    },
    ("--balance-loss", "--balance_loss"): {
        "choices": LOSS_REDUCTIONS,
        "help": "Whether the script's loss is a mean or a sum over the batch. By default, that is "
        "read from the autograd graph.",
    },
    ("--share-batches", "--share_batches"): {
        "action": "store_true",
        "default": None,
        "help": "With an asynchronous method, let fast ranks take over the batches of slow ones.",
    },
    ("--ranks-per-worker", "--ranks_per_worker"): {
        "type": int,
        "metavar": "N",
        "help": "Keep DDP or FSDP2 within each N consecutive ranks, such as the GPUs of a "
        "machine, and run the method between these workers.",
    },
    ("--offload-outer", "--offload_outer"): {
        "action": "store_true",
        "default": None,
        "help": "Keep DiLoCo's outer parameters and momentum in host memory.",
    },
    ("--all-reduce", "--all_reduce"): {
        "choices": get_args(AllReduce),
        "help": "All-reduce algorithm or backend.",
    },
    ("--seed",): {"type": int, "help": "Seed for the method's random choices."},
    ("--timeout",): {"help": "Seconds to wait for other ranks. Default: 1800."},
    ("--patience",): {
        "help": "Seconds after which a fault-tolerant method continues without a silent rank on "
        "another machine. Default: the timeout."
    },
    **{(f"--{name}",): {"help": text} for name, text in credentials.OPTION_HELP.items()},
}


class _Parser(argparse.ArgumentParser):
    """A parser that raises UsageError, and whose help omits the options of torchrun."""

    def error(self, message: str) -> NoReturn:
        # Only older versions of Python list the script's arguments as required.
        message = message.replace(", training_script_args", "")
        raise UsageError(message.replace("required: training_script", "required: SCRIPT"))

    def print_help(self, file: Any = None) -> None:
        parser = _add_offbeat_options(command_parser("launch"))
        parser.description = (
            "Options of torchrun, such as --nproc-per-node and -m, may precede SCRIPT. Without "
            "them, the script runs in this process, as one rank of srun or mpirun or to spawn its "
            "own ranks."
        )
        parser.print_help(file)


def _add_offbeat_options(parser: Any) -> Any:
    for names, settings in _OPTIONS.items():
        parser.add_argument(*names, **settings)
    return parser


def launch(options: Sequence[str]) -> int:
    """Run `offbeat launch`. Without torchrun options, the script replaces this process."""
    parser = _Parser(parents=[torchrun.get_args_parser()], add_help=False, allow_abbrev=False)
    parsed, unknown = _add_offbeat_options(parser).parse_known_args(options)
    require_linux("offbeat launch", UsageError)
    if unknown:
        option = unknown[0].partition("=")[0]
        known = {name.replace("_", "-") for name in options_of(parser)}
        hint = did_you_mean(option, sorted(known), "; see `offbeat launch --help`")
        raise UsageError(f"unknown option {option}{hint}")
    script, arguments = parsed.training_script, parsed.training_script_args
    original_sys_path = set(sys.path)
    settings = _parse_settings(parsed)
    _require_python_script(parsed)
    credentials.export_to_environment(
        **{name: getattr(parsed, name) for name in credentials.OPTION_HELP}
    )
    settings = dataclasses.replace(settings, keeps_ddp=_keeps_ddp(settings))
    # Importing a method from the user's file extends `sys.path`, and the ranks need those paths.
    settings.export([path for path in sys.path if path not in original_sys_path])
    command = ["-m", script, *arguments] if parsed.module else [script, *arguments]
    words_before_script = options[: len(options) - len(arguments) - 1]
    if not _has_torchrun_options(words_before_script, script):
        os.environ.update(torchrun_variables())
        os.execv(sys.executable, [sys.executable, "-m", ddp.__name__, *command])
    return _start_ranks(parsed, command)


def _require_python_script(parsed: argparse.Namespace) -> None:
    script = parsed.training_script
    if parsed.no_python or parsed.run_path:
        raise UsageError("--no-python and --run-path are not supported; name a Python script")
    if parsed.module:
        package = script.partition(".")[0]
        if not (any(Path().glob(f"{package}*")) or importlib.util.find_spec(package)):
            raise UsageError(f"module {script} does not exist")
    elif not os.path.exists(script):
        raise UsageError(f"script {script} does not exist{examples_hint(Path(script))}")


def _has_torchrun_options(words: Sequence[str], script: str) -> bool:
    """Return whether `words` or the environment set an option of torchrun, other than `-m`."""
    offbeat_parser = _add_offbeat_options(_Parser(add_help=False, allow_abbrev=False))
    _, other_words = offbeat_parser.parse_known_args(words)
    # torchrun also reads options from PET_* variables. Ignore them in a rank, which inherits them.
    is_rank = "LOCAL_RANK" in os.environ
    has_variables = not is_rank and any(name.startswith("PET_") for name in os.environ)
    return bool(set(other_words) - {"-m", "--module", "--", script}) or has_variables


def _parse_settings(parsed: argparse.Namespace) -> Settings:
    """Validate offbeat's own options, and return the settings that the ranks inherit."""
    if parsed.method is None and not parsed.balance_batches:
        raise UsageError("--method is required before the script; see `offbeat methods`")
    method = build_from_spec(parsed.method or "AllReduceSGD", Method)
    if min_workers_of(method) is not None:
        raise UsageError(
            "min_workers is not supported, because an unchanged script cannot continue from a "
            "peer's step; call offbeat.distribute() in the script"
        )
    if not runs_in_script(method):
        option = " with stop_outdated" if method.restarts_gradients else ""
        raise UsageError(
            f"{type(method).__name__}{option} cannot run in a script; use `offbeat run`"
        )
    names = ("all_reduce", "seed", "timeout", "patience", "ranks_per_worker", "offload_outer")
    values = {name: getattr(parsed, name) for name in names}
    options = {name: value for name, value in values.items() if value is not None}
    try:
        if (ranks_per_worker := options.get("ranks_per_worker", 1)) < 1:
            raise ValueError(f"--ranks-per-worker is {ranks_per_worker}; it must be positive")
        if "offload_outer" in options:
            require_offloadable(method)
        balance = _parse_balance(parsed, method)
        if parsed.share_batches:
            require_shareable(method)
        if "timeout" in options:
            options["timeout"] = seconds = parse_seconds(options["timeout"], "--timeout")
            if seconds <= 0:
                raise ValueError(f"--timeout is {seconds:g}; it must be positive")
        if "patience" in options:
            options["patience"] = parse_seconds(options["patience"], "--patience")
            require_patience(method, options["patience"])
        output = _parse_output(parsed)
    except (ValueError, RunError) as error:
        raise UsageError(str(error)) from error
    path = None if parsed.save_consensus is None else _writable_path(parsed.save_consensus)
    return Settings(
        method=method,
        options=options,
        consensus_file=path,
        output=output,
        shares_batches=bool(parsed.share_batches),
        balance=balance,
    )


def _parse_balance(parsed: argparse.Namespace, method: Method) -> Balance | None:
    names = ("speeds", "max_batch_size", "loss")
    values = {name: getattr(parsed, f"balance_{name}") for name in names}
    given = {name: value for name, value in values.items() if value is not None}
    if not parsed.balance_batches:
        if given:
            raise UsageError(
                f"{Balance(is_launched=True).name(min(given))} needs --balance-batches"
            )
        return None
    if parsed.share_batches:
        raise UsageError("--balance-batches and --share-batches exclude each other; pass one")
    require_balanceable(method)
    if "speeds" in given:
        given["speeds"] = tuple(parse_numbers("--balance-speeds", given["speeds"], float))
    return Balance(**given, is_launched=True)


def _parse_output(parsed: argparse.Namespace) -> Output | None:
    if parsed.out is None:
        if parsed.log or parsed.metric:
            raise UsageError(f"--{'log' if parsed.log else 'metric'} needs a directory; add --out")
        return None
    folder = Path(parsed.out).expanduser().absolute()
    output = Output(folder=folder, log=parsed.log, metrics=parse_metrics(parsed.metric or []))
    # Only rank 0 writes there, so check early only if this is certain to be its machine.
    if str(parsed.nnodes) in ("1", "1:1"):
        require_recordable(folder)
        require_unlocked(folder)
        if parsed.log is not None:
            require_installed(parsed.log)
    return output


def _keeps_ddp(settings: Settings) -> bool:
    """Return whether plain DDP can train: the method is AllReduceSGD, and no option needs more.

    Call this after exporting the credentials, which it reads from the environment.
    """
    access = Access.of()
    has_options = settings.options.keys() & {"all_reduce", "ranks_per_worker"}
    needs_runtime = has_options or access.needs_transport or access.secret is not None
    return type(settings.method) is AllReduceSGD and not needs_runtime


def _writable_path(name: str) -> Path:
    path = Path(name).expanduser().absolute()
    if name.endswith("/") or (path.exists() and not path.is_file()):
        raise UsageError(
            f"--save-consensus {name!r} is not a regular file; name one, like model.pt"
        )
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=path.parent).close()
    except OSError as error:
        raise UsageError(f"cannot write --save-consensus {name}: {error.strerror}") from error
    return path


def _describe_failure(error: ChildFailedError) -> str:
    """Return a message about the rank that failed first."""
    # Timestamps are whole seconds. In a tie, prefer a killed rank, which made the others fail.
    failures = error.failures
    rank = min(
        failures, key=lambda k: (failures[k].timestamp, failures[k].exitcode != -signal.SIGKILL)
    )
    failure = failures[rank]
    if failure.exitcode >= 0:
        return f"rank {rank} failed with exit code {failure.exitcode}; see the first error above"
    hint = ", which often means that memory ran out" if failure.exitcode == -signal.SIGKILL else ""
    return f"rank {rank} was killed by {failure.signal_name()}{hint}"


def _is_not_about_signal(record: logging.LogRecord) -> bool:
    """Filter out the messages that torchrun logs while it forwards a signal to the ranks.

    Keep the warning that it is "Unable" to shut a rank down.
    """
    return not isinstance(sys.exception(), SignalException) or "Unable" in str(record.msg)


def _start_ranks(parsed: argparse.Namespace, command: list[str]) -> int:
    """Call torchrun in this process to run `command` on each rank, and return the exit code."""
    # Have torchrun start `python -m offbeat.experimental.launch COMMAND` instead of the script.
    parsed.module, parsed.training_script, parsed.training_script_args = True, ddp.__name__, command
    os.environ[HAS_LAUNCHER] = "1"
    is_elastic = len(set(str(parsed.nnodes).split(":"))) > 1  # As in `--nnodes 1:4`.
    if parsed.max_restarts or is_elastic:
        # Do not share torchrun's store, whose address only the first attempt's machines learn.
        os.environ.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    for name in ("agent.server.api", "multiprocessing.api"):
        logging.getLogger(f"torch.distributed.elastic.{name}").addFilter(_is_not_about_signal)
    try:
        local_launcher.run(parsed)
    except ChildFailedError as error:
        say(_describe_failure(error))
        return 1
    except SignalException, KeyboardInterrupt:
        say(INTERRUPTED_MESSAGE)
        return 128 + signal.SIGINT
    except (ValueError, AssertionError) as error:
        raise UsageError(f"torchrun rejected its options: {one_line(error)}") from error
    except (RendezvousError, RuntimeError, RunError) as error:
        say(f"torchrun could not start the job: {one_line(error)}")
        return 1
    return 0
