"""The commands that make one run: simulate, run, replay."""

from __future__ import annotations

import functools
import itertools
import json
import shlex
import tempfile
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Any, Literal

import torch
from jsonargparse import ArgumentError, ArgumentParser, Namespace

from ...api import replay as replay_run
from ...api import simulate_experiment
from ...experiments.config import DEFAULTS, build, experiment_parser, parse
from ...experiments.experiment import Experiment
from ...experiments.runs import Metrics, Run, load_parameters, require_finished
from ...runtime.training.world import Progress, World
from ...system.forks import fork_server_of_forks
from ...system.interrupts import heed_sigterm, uninterrupted
from ...system.parallel import SIMULATING
from ...tensors.flat_optimizer import ParameterOptimizer
from ...util.errors import NotResumed, place_of
from ...util.notices import say
from ..errors import UsageError, explain, one_line
from ..launch import machines, resuming
from ..launch.coordinating import Execute, Keeping
from ..launch.directory_lock import claimed, is_empty, require_unclaimed
from ..launch.joining import Elsewhere
from ..main import INTERRUPTED, is_alone
from ..output import print_summary, run_progress
from ..parsers import HelpFormatter, command_parser


def simulate(options: Sequence[str]) -> int:
    """Simulate an experiment under virtual time."""
    parser = experiment_parser("offbeat simulate", str(simulate.__doc__), HelpFormatter)
    parsed = _parsed(parser, options, DEFAULTS)
    experiment: Experiment = parsed_options(parser, functools.partial(build, parser), parsed)

    def execute(experiment: Experiment, progress: Progress | None, directory: Path | None) -> Run:
        return simulate_experiment(experiment, progress)

    return _carry_out("simulate", parsed, experiment, execute, resuming.Resumption())


def run(options: Sequence[str]) -> int:
    """Run an experiment as processes, on this machine or several."""
    parser = experiment_parser("offbeat run", str(run.__doc__), HelpFormatter)
    machines.add_options(parser)
    resuming.add_options(parser)
    resumed, options = resuming.resumption(options)
    parsed = _parsed(parser, options, DEFAULTS | {"cluster": {"workers": 2}})
    experiment: Experiment = parsed_options(parser, functools.partial(build, parser), parsed)
    over = resumed.over(parsed.resume or parsed.out, experiment)
    if over is not None and not machines.are_to_come(parsed):
        say(over.line)
        return over.code
    keeping = Keeping(
        every=resumed.interval(parsed.checkpoint), resume=resumed.checkpoint, over=over
    )
    if is_alone() and parsed.nodes is None:
        fork_server_of_forks(experiment.device, experiment.problem.imports)
    try:
        with machines.machines(parsed, experiment, options, keeping) as execute:
            return _carry_out("run", parsed, experiment, execute, resumed)
    except Elsewhere as done:
        return done.code


def replay(options: Sequence[str]) -> int:
    """Replay a real run in the simulator, and compare the parameters."""
    parser = command_parser("replay", replay.__doc__)
    parser.add_argument("directory", type=str, help="Directory written by `offbeat run`.")
    directory = Path(parsed_options(parser, parser.parse_args, options).directory)
    require_unclaimed(directory)  # A run that is still going on has no journals to the end.
    try:
        require_finished(directory)
    except ValueError as error:
        raise UsageError(one_line(error)) from None
    try:
        mode = json.loads((directory / "run.json").read_text())["mode"]
    except (OSError, ValueError, KeyError, TypeError):
        raise UsageError(f"{directory / 'run.json'} is corrupt: the run mode is missing") from None
    if mode != "processes":
        raise UsageError(
            f"{directory} contains a {mode} run; only real runs can be replayed. Repeat it with "
            f"`offbeat simulate --config {directory}/experiment.yaml`"
        )
    try:
        replayed = replay_run(directory)
        stored = load_parameters(directory, replayed.layout)
    except ValueError as error:
        raise UsageError(f"cannot replay {directory}: {one_line(error)}") from error
    print_summary(replayed, None, None)
    if replayed.error is not None:
        print(f"the replay reproduced the run's error: {one_line(replayed.error)}")
    if torch.equal(stored, replayed.vector):
        print(f"replayed {directory}: all {stored.numel():,} parameters are bitwise identical")
        return 0
    apart = (stored - replayed.vector).abs()
    say(
        f"replayed {directory}: {int((apart != 0).sum()):,} of {stored.numel():,} parameters "
        f"differ, by up to {apart.max().item():.3g}"
    )
    return 1


def prepare_jobs(jobs: int, experiment: Experiment) -> None:
    """Have processes that will share simulations forked from this one, before it does anything."""
    if is_alone() and jobs > 1:
        fork_server_of_forks(experiment.device, (*SIMULATING, *experiment.problem.imports))


def parsed_options(parser: ArgumentParser, parse_them: Callable[[Any], Any], given: Any) -> Any:
    """Parse or build; whatever is wrong, in the user's own code too, becomes one line."""
    try:
        return parse_them(given)
    except Exception as error:
        raise _refusal(error, functools.partial(explain, parser=parser)) from error


def checked(experiment: Experiment) -> World:
    """Build model, data and optimizer once, so that nothing is begun that cannot work."""
    try:
        world = World(experiment)
        ParameterOptimizer(
            world.initial.clone(), world.layout, lambda named: world.make_optimizer(list(named))
        )
    except Exception as error:
        raise _refusal(error, str) from error
    return world


def _refusal(error: Exception, describe: Callable[[Exception], str]) -> UsageError:
    """One line of what was wrong with the input, or where the user's own code raised what.

    Raises:
        Exception: the error itself, if it is neither.
    """
    if where := place_of(error):
        return UsageError(one_line(f"{type(error).__name__}: {error}{where}"))
    if isinstance(error, (ArgumentError, ValueError, TypeError)):
        return UsageError(one_line(describe(error)))
    raise error


@contextmanager
def output_directory(out: str | None, name: str) -> Generator[Path]:
    """Make the directory that results go to; nothing of it stays if nothing comes to be in it."""
    wanted = Path("runs") if out is None else Path(out)
    made: list[Path] = []
    try:  # From here on, for an interrupt may come as soon as there is a directory.
        try:
            if out is not None and wanted.is_dir() and not is_empty(wanted):
                raise UsageError(f"--out {wanted} is not empty; choose another directory")
            made += [folder for folder in (wanted, *wanted.parents) if not folder.exists()]
            wanted.mkdir(parents=True, exist_ok=True)
            directory = wanted
            if out is None:
                directory = _directory_of_its_own(wanted, name)
                made.insert(0, directory)
            with tempfile.TemporaryFile(dir=directory):
                pass
        except OSError as error:
            reason = error.strerror or error
            if out is None:
                where = f"{wanted.absolute()}: {reason}; choose another directory with --out"
            else:
                where = f"--out {wanted}: {reason}"
            raise UsageError(f"cannot write to {where}") from error
        yield directory
    except ValueError as error:
        raise UsageError(one_line(error)) from error
    finally:
        for folder in made:
            with suppress(OSError):  # It holds something, or another run has removed it already.
                folder.rmdir()


@contextmanager
def _going_on(directory: Path) -> Generator[Path]:
    """A run directory that there is; bad input found later leaves it as it is."""
    try:
        # Not every method keeps journals, which would be the first to be written.
        with tempfile.TemporaryFile(dir=directory):
            pass
    except OSError as error:
        raise UsageError(f"cannot write to {directory}: {error.strerror or error}") from error
    try:
        yield directory
    except ValueError as error:
        raise UsageError(one_line(error)) from error


def _directory_of_its_own(where: Path, name: str) -> Path:
    """Made now, for others may begin in the same second."""
    for k in itertools.count(1):
        counted = f"-{k}" if k > 1 else ""
        directory = where / f"{datetime.now():%Y%m%d-%H%M%S}-{name}{counted}"
        with suppress(FileExistsError):
            directory.mkdir(parents=True)  # `where` may have been removed by a run that ended.
            return directory
    raise AssertionError("there is always another number")


@contextmanager
def logged(
    log: str | None, experiment: Experiment, directory: Path, report: Progress | None
) -> Generator[Progress | None]:
    """What a run calls at each evaluation: the progress bar, and the logger asked for."""
    if log is None:
        yield report
        return
    # Imported here: most runs are not logged.
    from ...loggers import TensorBoard, WeightsAndBiases

    if log == "tensorboard":
        logger = TensorBoard(directory / "tensorboard", experiment)
    else:
        logger = WeightsAndBiases(directory=directory, experiment=experiment)

    def both(row: Metrics) -> None:
        logger(row)
        if report is not None:
            report(row)

    with logger:
        yield both


def _parsed(parser: ArgumentParser, options: Sequence[str], defaults: dict[str, Any]) -> Namespace:
    parser.add_argument(
        "--out", type=str | None, help="Output directory. Defaults to runs/<time>-<method>."
    )
    parser.add_argument("--plots", action="store_true", help="Also save plots of the run.")
    parser.add_argument(
        "--log",
        type=Literal["tensorboard", "wandb"] | None,
        help="Also log metrics to the output directory, for TensorBoard or wandb (offline).",
    )
    return parsed_options(parser, functools.partial(parse, parser, defaults=defaults), options)


def _directory(parsed: Namespace, name: str) -> AbstractContextManager[Path]:
    """Where results go: to a new directory, or the one of the run that goes on."""
    # A start that had not begun has removed what it had made.
    going_on = parsed.get("resume") or resuming.begun_in(parsed.out)
    if going_on is not None:
        return _going_on(Path(going_on))
    return output_directory(parsed.out, name)


def _carry_out(
    command: str,
    parsed: Namespace,
    experiment: Experiment,
    execute: Execute,
    resumed: resuming.Resumption,
) -> int:
    checked(experiment)
    name = type(experiment.method).__name__
    with (
        _directory(parsed, name) as directory,
        claimed(directory),
        resuming.marked(directory) as is_finished,
    ):
        resumed.require_newest(directory)
        if parsed.out is None and parsed.get("checkpoint") and not parsed.get("resume"):
            say(f"if this run is killed, resume it with `offbeat run --resume {directory}`")
        try:
            with (
                run_progress(experiment) as report,
                logged(parsed.log, experiment, directory, report) as progress,
            ):
                result = execute(experiment, progress, directory)
        except NotResumed as error:
            say(f"{one_line(error)}; {directory} is unchanged")
            return 1
        if not result.metrics:
            # It has not begun, and there is nothing to save.
            if result.error is None:
                raise KeyboardInterrupt
            say(one_line(result.error))
            return 1
        heed_sigterm(lambda: None)
        result.notes += resumed.notes
        with uninterrupted():  # What is there is saved.
            result.save(directory)
            if result.error is None:
                is_finished()
    if parsed.plots:
        from ...report.plots import plot_run

        plot_run(result, directory)
    again = shlex.join(["offbeat", command, "--config", str(directory / "experiment.yaml")])
    with uninterrupted():  # It says where that is.
        print_summary(result, directory, again)
    if result.error is not None:
        say(f"{one_line(result.error)}; partial results are in {directory}")
        return 1
    return INTERRUPTED if result.stop == "interrupted" else 0
