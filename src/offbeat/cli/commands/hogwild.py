"""`offbeat hogwild PROBLEM...`: compare ways for threads to update one sparse model.

It trains every combination of problem, update scheme, delay and number of workers. The workers are
real threads with `--threads`, and simulated ones with `--workers`.
"""

from __future__ import annotations

import itertools
import shlex
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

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
    save,
    simulate,
    train,
)
from ...hogwild.threads import require_threads
from ...hogwild.training import instance_for
from ...system.cores import available_cores
from ...util.call_syntax import did_you_mean
from ...util.labels import label
from ...util.notices import say
from ...util.progress import counting_progress
from ..directories import locked_output_directory
from ..errors import UsageError, one_line, usage_errors
from ..output import console
from ..parsers import add_names, command_parser, parse_command
from ..spec import build_from_spec

ALL_SCHEMES = "all"


@dataclass(frozen=True, kw_only=True)
class RequestedRun:
    """One run that the options request."""

    problem: SparseProblem
    settings: Settings
    simulated: bool


def hogwild(options: Sequence[str]) -> int:
    """Run `offbeat hogwild` and return its exit code."""
    parsed = _parse_options(options)
    if not parsed.problems:
        raise UsageError(
            f"no problem was given; specify one of {', '.join(PROBLEMS)} before options that take "
            "several values, such as --scheme"
        )
    problems = [_parse_problem(text) for text in parsed.problems]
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
        command = shlex.join(["offbeat", "hogwild", *options])
        written = write_pages(outcomes, directory, command)
    out = console()
    print_outcomes(outcomes, out)
    for failure in failures:
        say(failure)
    names = ", ".join(path.name for path in written)
    out.print(f"saved in {directory}: {names}", markup=False, highlight=False, soft_wrap=True)
    return 1 if failures else 0


def _parse_options(options: Sequence[str]) -> Any:
    scheme_help = "; ".join(f"{name}: {text}" for name, text in ABOUT.items())
    parser = command_parser("hogwild")
    add = parser.add_argument
    add_names(
        parser,
        "problems",
        f"Problems to train: {', '.join(PROBLEMS)} or my_file.py:MyProblem. Pass settings as "
        "in 'SparseSVM(skew=0.75)' or 'SparseSVM(train=\"my.svm\")'.",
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
        "then run only if --threads is also given.",
    )
    add(
        "--epochs",
        type=int,
        default=20,
        help="Number of passes over the edges (training examples).",
    )
    add(
        "--step",
        type=float | None,
        help="Initial learning rate (gamma). The default depends on the problem.",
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
    add("--seed", type=int, default=0, help="Random seed for the edge order.")
    add(
        "--watch",
        action="store_true",
        help="Record collisions between threads, which slows them down. Always on for simulated "
        "workers.",
    )
    parser.add_class_arguments(AccessTimes, "times")
    add("--out", type=str | None, help="Output directory. Defaults to runs/<time>-hogwild.")
    with usage_errors():
        return parser.instantiate(parse_command(parser, options))


def _parse_problem(text: str) -> SparseProblem:
    name = text.partition("(")[0]
    if "." not in name and name not in PROBLEMS:
        known = f"; choose from {', '.join(PROBLEMS)}"
        raise UsageError(f"unknown problem {name}{did_you_mean(name, PROBLEMS, known)}")
    return build_from_spec(text, SparseProblem)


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
