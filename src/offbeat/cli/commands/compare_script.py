"""`offbeat compare METHOD... --script COMMAND`: compare methods on the user's DDP script.

The script really trains on this machine under each method, which gives the losses. If the options
describe a cluster, the measured times are replaced by predicted ones where a method allows that.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from jsonargparse import ArgumentParser, Namespace
from rich.markup import escape
from rich.table import Table

from ...charts.summary import Summary, format_alike
from ...cluster import Cluster
from ...compare.tuning.search import RateSearch, rate_search
from ...core.method import Method
from ...experimental.script_comparison import comparison
from ...experimental.script_comparison.comparison import Result
from ...experimental.script_comparison.jobs import MANIFEST, Jobs, final_value
from ...grid.cell_names import run_label
from ...results.ranking.table import FORMATS
from ...results.rows.target import Target
from ...runs.earlier_runs import is_kept, is_same_run, result_files
from ...runs.files import run_directories
from ...runs.run import Run
from ...system.shell import quote
from ...textio.csv_output import write_rows
from ...util.earlier import keep_earlier
from ...util.labels import file_name
from ...util.notices import NoteKind, of_kind, say
from ...util.progress import counting_progress
from ...util.replacing import draft_in
from ..directories import lock_directory
from ..errors import UsageError
from ..grid_options import grid_directory
from ..main import INTERRUPTED
from ..output import console
from ..parsers import parse_numbers

SCRIPT_OPTIONS = ("script", "step_seconds", "metric", "share_batches", "balance_batches")
"""The options of `offbeat compare` that apply only with `--script`."""
MEASURED_FOLDER = "this-machine"
"""The folder for a report of measured times, written if only some methods have predicted times."""
_REPORT_FILES = ("report.html", "summary.csv")
# The options that ask for predicted times, that need {lr} in the command, and that need {seed}.
_CLUSTER = ("cluster", "step_seconds")
_TUNING = ("rates", "tune", "trials", "extend")
_SEEDS = ("seeds", "num_seeds")
_ALLOWED = (*SCRIPT_OPTIONS, *_CLUSTER, *_TUNING, *_SEEDS, "workers", "target", "out")


def add_options(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--script",
        type=str | None,
        help="Compare on a DDP script instead of a problem, such as 'train.py --steps 400'. It "
        "runs on this machine under offbeat launch. {out} becomes a directory for each run, and "
        "{lr} and {seed} enable --rates and --seeds.",
    )
    parser.add_argument(
        "--step_seconds",
        type=str | None,
        help="With --script, the time of forward and backward on the cluster. Defaults to the "
        "cluster's compute times, or to those measured here.",
    )
    parser.add_argument(
        "--metric",
        type=str,
        action="append",
        default=[],
        help="With --script, NAME=REGEX also reads a value from the script's output. Repeatable.",
    )
    parser.add_argument(
        "--balance_batches",
        action="store_true",
        help="With --script, add a row with balanced batches for each method whose workers wait "
        "for each other.",
    )
    parser.add_argument(
        "--share_batches",
        action="store_true",
        help="With --script, let fast ranks take the batches of slow ones, under each method "
        "whose workers do not wait for each other.",
    )


def compare_script(
    methods: Mapping[str, Method], parsed: Namespace, given: set[str], cluster: Cluster
) -> int:
    """Run the comparison. `given` has the names of the options that the user set."""
    _check_options(methods, parsed, given)
    asynchronous = [label for label, method in methods.items() if method.can_share_batches]
    if parsed.share_batches and not asynchronous:
        raise UsageError("--share-batches needs an asynchronous method; add AsyncSGD or ADPSGD")
    if parsed.balance_batches:
        if len(asynchronous) == len(methods):
            raise UsageError("--balance-batches needs a synchronous method; add AllReduceSGD")
        methods = comparison.with_balanced_variants(methods)
    seeds = parse_numbers("--seeds", parsed.seeds, int)
    rates = () if parsed.rates is None else parse_numbers("--rates", parsed.rates, float)
    tune = (parsed.tune or "grid") if "{lr}" in parsed.script else "none"
    extend: Any = parsed.extend or 0
    settings = {"trials": parsed.trials, "extend": extend, "seed": seeds[0]}
    with (
        grid_directory(parsed.out, "compare", lambda out: (out / MANIFEST).exists()) as directory,
        lock_directory(directory),
    ):
        goal, metrics = _parse_target_and_metrics(parsed)
        searches = [rate_search(label, tune, sorted(set(rates)), **settings) for label in methods]
        jobs = Jobs(
            command=parsed.script,
            workers=cluster.workers,
            metrics=parsed.metric,
            directory=directory,
            sharing=asynchronous if parsed.share_batches else (),
        )
        try:
            measured = _train_all(jobs, methods, searches, seeds, goal)
        except KeyboardInterrupt:
            say(f"interrupted: rerun the command with --out {quote(directory)} to resume")
            return INTERRUPTED
        comparison.require_equal_steps(measured)
        comparison.add_loss_gaps(measured)
        results = measured
        if given.intersection(_CLUSTER):
            results = comparison.with_predicted_times(measured, cluster, parsed.step_seconds)
        goal = comparison.resolve_target(goal, results)
        rows = _rows(results, goal, metrics)
        _print(rows, _notes(results, parsed.script, goal))
        print(f"saved in {directory}")
        _write_reports(results, measured, seeds, goal, metrics, directory)
    return int(any(result.error for result in results))


def _parse_target_and_metrics(parsed: Namespace) -> tuple[Target, list[str]]:
    """Return `--target`, and the names of the values that `--metric` reads from the output."""
    goal = Target.parse("loss" if parsed.target is None else parsed.target)
    metrics = [name_and_regex.partition("=")[0] for name_and_regex in parsed.metric]
    if goal.metric not in ("loss", *metrics):
        raise UsageError(f"a script records no {goal.metric}; use loss, or add --metric")
    return goal, metrics


def _train_all(
    jobs: Jobs,
    methods: Mapping[str, Method],
    searches: Sequence[RateSearch],
    seeds: Sequence[int],
    goal: Target,
) -> list[Result]:
    """Tune and train the script under each method, with a progress bar."""
    trials = searches[0].size * len(comparison.trial_seeds(jobs, seeds))
    with counting_progress("compare", len(methods) * (trials + len(seeds)), log=True) as advance:
        return [
            comparison.train(jobs, methods[search.label], search, seeds, goal, advance)
            for search in searches
        ]


def _check_options(methods: Mapping[str, Method], parsed: Namespace, given: set[str]) -> None:
    """Reject options that do not fit `--script` or its `{lr}` and `{seed}` placeholders."""
    if not methods:
        raise UsageError("--script needs methods: offbeat compare AllReduceSGD DiLoCo --script ...")
    if others := sorted(given.difference(_ALLOWED)):
        raise UsageError(f"--{others[0]} does not apply to --script, which has its own settings")
    if parsed.tune in ("race", "walk"):
        raise UsageError(f"--tune {parsed.tune} does not apply to --script; use grid or optuna")
    for placeholder, options in (("{lr}", _TUNING), ("{seed}", _SEEDS)):
        if (unused := given.intersection(options)) and placeholder not in parsed.script:
            raise UsageError(f"--{min(unused)} has no effect; put {placeholder} into --script")
    if "{lr}" in parsed.script and (parsed.tune == "none" or parsed.rates is None):
        raise UsageError("{lr} needs learning rates to search; pass them, as in --rates 1e-3,3e-3")


def _rows(results: Sequence[Result], goal: Target, metrics: Sequence[str]) -> list[dict[str, Any]]:
    """Return a row of the summary table for each method, averaged over its seeds."""

    def seconds_to_target(run: Run) -> float:
        return math.nan if (row := goal.first(run)) is None else row.seconds

    def loss_is(runs: Sequence[Run]) -> str:
        if not runs:
            return "missing"
        is_estimated = any(of_kind(NoteKind.ESTIMATED_LOSS, run.notes) for run in runs)
        return "estimated" if is_estimated else "measured"

    def step_seconds(run: Run) -> float:
        return run.seconds / run.metrics[-1].steps * run.description.workers

    return [
        {
            "method": result.label,
            "learning_rate": result.mean(lambda run: run.description.learning_rate),
            "training_loss": result.mean(final_value),
            "loss_is": loss_is(result.runs),
            "loss_gap": result.mean(lambda run: run.metrics[-1].get("loss_gap")),
            **{name: result.mean(lambda r, name=name: final_value(r, name)) for name in metrics},
            "step_seconds": result.mean(step_seconds),
            "seconds_to_target": result.mean(seconds_to_target),
            "times": "predicted" if result.is_predicted else "this machine",
        }
        for result in results
    ]


def _write_summary(rows: Sequence[dict[str, Any]], goal: Target, directory: Path) -> None:
    """Write summary.csv, from which `report` and `export` read the target."""
    target = "" if math.isnan(goal.value) else str(goal)
    cells = ([*row.values(), target] for row in rows)
    write_rows(directory / "summary.csv", [*rows[0], "target"], cells)


def _notes(results: Sequence[Result], command: str, goal: Target) -> list[str]:
    notes = [
        f"The loss is the mean over the last tenth of the steps, and the gap is to "
        f"{results[0].label}. "
        + (
            "No run improved."
            if math.isnan(goal.value)
            else f"The target is {goal.metric} {goal.threshold}."
        )
    ]
    if "{lr}" not in command:
        notes.append("The learning rate is untuned; put {lr} into the command to tune it.")
    if "{seed}" not in command:
        notes.append("There is one seed; put {seed} into the command to use several.")
    for result in results:
        if result.at_edge:
            notes.append(f"{result.label}: the best learning rate is at the edge of the grid.")
        notes += [f"{result.label}: {text}." for text in result.warnings]
        notes += [result.error] if result.error else []
    return notes


def _print(rows: Sequence[Mapping[str, Any]], notes: Sequence[str]) -> None:
    table = Table(box=None)
    for name, value in rows[0].items():
        justify = "left" if isinstance(value, str) else "right"
        table.add_column(name.replace("_", " "), justify=justify, overflow="fold")
    for cells in zip(*(_cells(name, [row[name] for row in rows]) for name in rows[0]), strict=True):
        table.add_row(*map(escape, cells))
    console().print(table)
    print(*notes, sep="\n")


def _cells(name: str, values: Sequence[Any]) -> Sequence[str]:
    """Format one column of the summary table."""
    if isinstance(values[0], str):
        return values
    texts = format_alike([Summary([value]) for value in values], 3)
    if form := "g" if name == "learning_rate" else FORMATS.get(name):
        texts = [format(value, form) for value in values]
    return ["-" if math.isnan(value) else text for value, text in zip(values, texts, strict=True)]


def _write_reports(
    results: Sequence[Result],
    measured: Sequence[Result],
    seeds: Sequence[int],
    goal: Target,
    metrics: Sequence[str],
    directory: Path,
) -> None:
    """Report those `results` that have predicted times, or else the `measured` ones.

    A report ranks by time, so it must not mix the two. If only some methods have predicted times,
    a second report in a subfolder has the measured times of all.
    """
    predicted = [result for result in results if result.is_predicted]
    reports = {directory: _runs_by_label(predicted or measured, seeds)}
    methods_with_runs = sum(bool(result.runs) for result in results)
    if predicted and len(predicted) < methods_with_runs:
        reports[directory / MEASURED_FOLDER] = _runs_by_label(measured, seeds)
    _keep_earlier_reports(directory, reports)
    for folder, runs in reports.items():
        _write_report(runs, goal, folder)
        summarized = results if folder == directory else measured
        _write_summary(_rows(summarized, goal, metrics), goal, folder)


def _runs_by_label(results: Sequence[Result], seeds: Sequence[int]) -> dict[str, Run]:
    runs = (run for result in results for run in result.runs)
    return {run_label(run.description.label, run.description.seed, seeds): run for run in runs}


def _keep_earlier_reports(directory: Path, reports: Mapping[Path, Mapping[str, Run]]) -> None:
    """Move away the reported runs that the new `reports` lack, as those of another cluster."""
    measured = directory / MEASURED_FOLDER
    had_measured = bool(run_directories(measured))
    with draft_in(directory) as draft:
        for folder, runs in reports.items():
            for label, run in runs.items():
                run.save(draft / folder.relative_to(directory) / file_name(label))
        saved = [*run_directories(directory), *run_directories(measured)]
        stale = [run for run in saved if not is_same_run(run, draft / run.relative_to(directory))]
    folders = [directory, measured] if had_measured else [directory]
    summaries = [folder / name for folder in folders for name in _REPORT_FILES]
    files = [path for run in stale for path in result_files(run)]
    if not all(is_kept(run, directory) for run in stale):
        keep_earlier(directory, [*files, *summaries])
    for path in (*files, *summaries):
        path.unlink(missing_ok=True)
    for folder in (*stale, measured):
        with suppress(OSError):  # Removes the folder only if it is empty.
            folder.rmdir()


def _write_report(runs: Mapping[str, Run], goal: Target, directory: Path) -> None:
    from ...report.html import write_report

    saved = {label: directory / file_name(label) for label in runs}
    keep_earlier(directory, filter(Path.is_file, saved.values()))
    for label, run in runs.items():
        run.save(saved[label])
    if saved:
        write_report(saved, directory / "report.html", target=str(goal))
        print(f"report     {directory / 'report.html'}")
