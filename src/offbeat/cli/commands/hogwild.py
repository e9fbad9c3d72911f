"""`offbeat hogwild PROBLEM...`: compare ways for threads to update one model.

For sparse problems, it trains every combination of problem, update scheme, delay and number of
workers. The workers are real threads with `--threads`, and simulated ones with `--workers`. A
PyTorch problem is only simulated, to count its collisions.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jsonargparse import ArgumentParser

from ...experiments.experiment import Budget
from ...experiments.parsing.classes import SettingError, find_class
from ...experiments.parsing.options import read_options
from ...hogwild import (
    ABOUT,
    PROBLEMS,
    SCHEMES,
    UNWATCHED,
    AccessTimes,
    Diverged,
    Outcome,
    Settings,
    SparseProblem,
    count_collisions,
    save,
    simulate,
    train,
)
from ...hogwild.models import DEFAULT_LR, DEFAULT_WORKERS
from ...hogwild.threads import require_threads
from ...hogwild.training import instance_for
from ...problems import PROBLEMS as MODEL_PROBLEMS
from ...problems import Problem
from ...system.cores import available_cores
from ...system.shell import command_line, path_literal, quote
from ...util.call_syntax import call_to_config, did_you_mean
from ...util.labels import label
from ...util.notices import say
from ...util.progress import counting_progress
from ..directories import locked_output_directory
from ..errors import UsageError, one_line, usage_errors
from ..output import console
from ..parsers import add_names, command_parser, parse_command
from ..spec import build_from_spec

ALL_SCHEMES = "all"
MODEL_OPTIONS = ("workers", "epochs", "step", "seed", "out")
"""The options that also apply to a PyTorch problem."""


@dataclass(frozen=True, kw_only=True)
class RequestedRun:
    """One run that the options request."""

    problem: SparseProblem
    settings: Settings
    simulated: bool


def hogwild(options: Sequence[str]) -> int:
    """Run `offbeat hogwild` and return its exit code."""
    parser = _parser()
    with usage_errors():
        parsed = parser.instantiate(parse_command(parser, options))
    if not parsed.problems:
        raise UsageError(
            f"no problem was given; specify one of {', '.join(PROBLEMS)} before options that take "
            "several values, such as --scheme"
        )
    built = [_parse_problem(text) for text in parsed.problems]
    problems = [problem for problem in built if isinstance(problem, SparseProblem)]
    for text, problem in zip(parsed.problems, built, strict=True):
        if isinstance(problem, Problem):
            given = [name for name, _ in read_options(parser, options) if name != "problems"]
            return _count_model_collisions(text, problem, parsed, given)
    runs = list(_requested_runs(problems, parsed))
    if not runs:  # `--watch` has excluded every scheme.
        raise UsageError(
            f"{' and '.join(UNWATCHED)} do not share one vector among all threads, so there are "
            "no collisions to watch; simulate hogwild++ with --workers to see collisions within "
            "its clusters"
        )
    # Imported here: `--help` does not need Matplotlib.
    from ...report.hogwild import print_outcomes, write_pages

    with locked_output_directory(parsed.out, "hogwild") as directory:
        outcomes, failures = _train_all(runs, parsed)
        if not outcomes:
            raise UsageError(failures[0])
        save(outcomes, directory)
        command = command_line("offbeat", "hogwild", *options)
        written = write_pages(outcomes, directory, command)
    print_outcomes(outcomes, console())
    for failure in failures:
        say(failure)
    _print_saved(directory, written)
    return 1 if failures else 0


def _count_model_collisions(name: str, problem: Problem, parsed: Any, given: Sequence[str]) -> int:
    """Run the command for a PyTorch problem. `given` has the names of the user's options."""
    if len(parsed.problems) > 1:
        raise UsageError(f"{name} is a PyTorch problem; give it alone, without other problems")
    for option in given:
        if option not in MODEL_OPTIONS:
            raise UsageError(
                f"--{option} applies only to sparse problems; {name} is simulated by the Hogwild "
                f"method with plain SGD, and takes --{', --'.join(MODEL_OPTIONS)}"
            )
    # Imported here: `--help` does not need Matplotlib.
    from ...report.hogwild.models import print_collisions, write_collisions

    with locked_output_directory(parsed.out, "hogwild") as directory, usage_errors():
        result = count_collisions(
            problem,
            parsed.workers or DEFAULT_WORKERS,
            lr=DEFAULT_LR if parsed.step is None else parsed.step,
            budget=Budget(epochs=parsed.epochs) if "epochs" in given else None,
            seed=parsed.seed,
            progress=True,
        )
        written = write_collisions(result, directory)
    print_collisions(result, console())
    _print_saved(directory, written)
    return 1 if result.errors else 0


def _print_saved(directory: Path, written: Sequence[Path]) -> None:
    text = f"saved in {directory}: {', '.join(path.name for path in written)}"
    console().print(text, markup=False, highlight=False, soft_wrap=True)


def _parser() -> ArgumentParser:
    scheme_help = "; ".join(f"{name}: {text}" for name, text in ABOUT.items())
    parser = command_parser("hogwild")
    add = parser.add_argument
    add_names(
        parser,
        "problems",
        f"Sparse problems to train: {', '.join(PROBLEMS)} or my_file.py:MyProblem. Pass settings "
        'as in "SparseSVM(skew=0.75)" or "SparseSVM(train=my.svm)". Or one problem of '
        "`offbeat simulate`, such as my_file.py:make, to count the collisions in each of its "
        f"tensors; it takes only --{', --'.join(MODEL_OPTIONS)}.",
    )
    add(
        "--scheme",
        type=str,
        nargs="+",
        default=["serial", "hogwild"],
        help=f"One or more update schemes, or {ALL_SCHEMES}. {scheme_help}",
    )
    add(
        "--threads",
        type=int,
        nargs="+",
        default=[],
        help="Thread counts to compare. Defaults to 2.",
    )
    add(
        "--workers",
        type=int,
        nargs="+",
        default=[],
        help="Simulated worker counts to compare, with one virtual core per worker. Real threads "
        "then run only if --threads is also given. Defaults to 1, 4 and 16 for a PyTorch problem.",
    )
    add(
        "--epochs",
        type=int,
        default=20,
        help="Number of passes over the edges (training examples). A PyTorch problem trains on "
        "30,000 samples unless this is given.",
    )
    add(
        "--step",
        type=float | None,
        help="Initial learning rate (gamma). The default depends on the problem. A PyTorch problem "
        f"has a constant rate, by default {DEFAULT_LR}.",
    )
    add("--decay", type=float, default=0.9, help="Learning rate decay factor per epoch.")
    add(
        "--adds",
        type=str,
        default="plain",
        help="How a coordinate is updated: plain (read, add, write) or atomic.",
    )
    add(
        "--delay",
        type=float,
        nargs="+",
        default=[0.0],
        help="Delay after each gradient, in seconds. Several values are compared.",
    )
    add(
        "--block",
        type=int,
        default=8,
        help="Shuffle edges in contiguous blocks of this size; 1 is a full shuffle.",
    )
    add(
        "--clusters",
        type=int | None,
        help="Number of model replicas in hogwild++, each shared by a cluster of workers. "
        "Defaults to min(workers, 4).",
    )
    add(
        "--hold",
        type=int | None,
        help="Edges a hogwild++ cluster processes after synchronizing before it passes the token "
        "on. The default keeps synchronization overhead low.",
    )
    add("--seed", type=int, default=0, help="Random seed for the edge order, or for a PyTorch run.")
    add(
        "--watch",
        action="store_true",
        help="Record collisions between threads, which slows them down. Always on for simulated "
        "workers.",
    )
    parser.add_class_arguments(AccessTimes, "times")
    add("--out", type=str | None, help="Output directory. Defaults to runs/<time>-hogwild.")
    return parser


def _parse_problem(text: str) -> SparseProblem | Problem:
    name, names = text.partition("(")[0], [*PROBLEMS, *MODEL_PROBLEMS]
    if name.lower().endswith((".csv", ".tsv")):
        problem = quote(f"CSV(path={path_literal(name)})")
        raise UsageError(f"to train on the table {name}, give the problem {problem}")
    if "." not in name and name not in names:
        known = f"; choose from {', '.join(names)}"
        raise UsageError(f"unknown problem {name}{did_you_mean(name, names, known)}")
    with usage_errors():
        path = call_to_config(text)["class_path"]
    base: type = SparseProblem
    try:
        find_class(path, base, "problem")
    except SettingError:
        base = Problem
    problem = build_from_spec(text, base)
    if not isinstance(problem, SparseProblem | Problem):
        raise UsageError(f"{text} returned {type(problem).__name__}; it must return a Problem")
    return problem


def _requested_runs(problems: Sequence[SparseProblem], parsed: Any) -> Iterator[RequestedRun]:
    """Yield a run for each combination of the options, skipping equivalent ones."""
    schemes = list(dict.fromkeys(parsed.scheme))
    if ALL_SCHEMES in schemes:
        schemes = list(SCHEMES)
    for scheme in schemes:
        if scheme not in SCHEMES:
            choices = f"; choose from {', '.join((*SCHEMES, ALL_SCHEMES))}"
            raise UsageError(f"unknown scheme {scheme}{did_you_mean(scheme, SCHEMES, choices)}")
    threads = parsed.threads or ([] if parsed.workers else [min(2, available_cores())])
    # Pair each number of workers with whether they are simulated.
    counts = [(count, False) for count in dict.fromkeys(threads)]
    counts += [(count, True) for count in dict.fromkeys(parsed.workers)]
    seen = set[tuple[int, Any, bool]]()
    grid = itertools.product(enumerate(problems), dict.fromkeys(parsed.delay), counts, schemes)
    for (problem_index, problem), delay, (count, simulated), scheme in grid:
        if parsed.watch and scheme in UNWATCHED and not simulated:
            continue
        with usage_errors():
            if not simulated:
                require_threads(count)
            settings = Settings(
                scheme=scheme,
                # The serial scheme has one worker. Keep an invalid count, for `Settings` to reject.
                workers=1 if scheme == "serial" and count > 0 else count,
                epochs=parsed.epochs,
                step=parsed.step,
                decay=parsed.decay,
                # The serial baseline cannot lose updates, so it uses the faster plain adds.
                adds="plain" if scheme == "serial" else parsed.adds,
                delay=delay,
                block=parsed.block,
                clusters=parsed.clusters if scheme == "hogwild++" else None,
                hold=parsed.hold if scheme == "hogwild++" else None,
                seed=parsed.seed,
                watch=parsed.watch and not simulated,
            )
        if (problem_index, settings, simulated) not in seen:
            seen.add((problem_index, settings, simulated))
            yield RequestedRun(problem=problem, settings=settings, simulated=simulated)


def _train_all(runs: Sequence[RequestedRun], parsed: Any) -> tuple[list[Outcome], list[str]]:
    """Train each run. Return the outcomes, and an error message for each run that diverged."""
    outcomes, failures = list[Outcome](), list[str]()
    for run in runs:
        # Build every problem first, so that invalid settings are reported before training.
        with _translate_memory_errors(run.problem):
            instance_for(run.problem, run.settings)
    total = sum(run.settings.epochs for run in runs)
    with counting_progress("hogwild", total, "epoch") as advance:
        for run in runs:

            def report(epoch: int, state: Any, settings: Settings = run.settings) -> None:
                advance(f"{settings.scheme}, objective {state.objective:.4g}")

            try:
                with _translate_memory_errors(run.problem):
                    if run.simulated:
                        outcomes.append(simulate(run.problem, run.settings, parsed.times, report))
                    else:
                        outcomes.append(train(run.problem, run.settings, report))
            except Diverged as error:
                failures.append(f"{label(run.problem)}: {one_line(error)}")
    return outcomes, failures


@contextmanager
def _translate_memory_errors(problem: SparseProblem) -> Generator[None]:
    """Turn a MemoryError into a UsageError that names the problem."""
    try:
        yield
    except MemoryError as error:
        raise UsageError(f"{label(problem)} does not fit in memory: {one_line(error)}") from error
