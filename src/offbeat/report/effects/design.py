"""Read a sweep, a comparison or an analysis as variants: sets of runs that differ only in seed."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

from ...compare import Comparison, Entry, compare_runs
from ...compare.baselines import choose_baseline
from ...compare.entries import final_metrics
from ...compare.kept import listed_order
from ...experiments.curves import PERCENT_METRICS, caveats, is_percent, metric_label
from ...experiments.metrics import Metrics
from ...experiments.naming import LR_SETTING, setting_label
from ...experiments.outcome import MISSED_TARGET, barely_trained, summarize_labels
from ...experiments.runs import read_metrics
from ...grid.storage import CELLS_FOLDER
from ...methods.capabilities import UNSEEN_DELAY
from ...sweep import Rows
from ...sweep.results import SEED
from ...sweep.runs import SweepRuns
from ...sweep.selection import NONE_REMAINS
from ...util.errors import failure_of
from ..runs.sources import find_runs
from ..runs.unfinished import unfinished_notes
from ..runs.varied import Values, settings_of_entries
from ..sweep import is_sweep, load_sweep

if TYPE_CHECKING:
    from ..analysis import Results

_TO_TARGET = {
    "seconds": "seconds_to_target",
    "samples": "samples_to_target",
    "epoch": "epochs_to_target",
}


@dataclass(frozen=True)
class Outcome:
    """The result of one run.

    Args:
        labels: its warnings, such as "ended off the target".
        resolution: for the metrics that end at an evaluation, the gap between two evaluations.
    """

    seed: object
    metrics: Mapping[str, float]
    error: str | None
    labels: Sequence[str]
    resolution: Mapping[str, float] = field(default_factory=dict[str, float])

    def failure(self, metric: str) -> str:
        """Return why the run cannot be part of an estimate, or ""."""
        if self.error:
            kind = failure_of(self.error)
            return kind.value if self.error.startswith(kind) else "failed"
        has_value = math.isfinite(self.metrics.get(metric, math.nan))
        if MISSED_TARGET in self.labels or (metric in _TO_TARGET.values() and not has_value):
            return MISSED_TARGET
        return "" if has_value else "without a value"


@dataclass(frozen=True)
class Variant:
    """The runs of one combination of the varied settings.

    Args:
        edges: the tuned settings whose values are at the edge of their grids.
    """

    values: Values
    tuned: Values
    outcomes: list[Outcome]
    edges: Sequence[str] = ()

    def by_seed(self, metric: str) -> dict[object, float]:
        """Return a metric for each seed. Real runs may repeat a seed, and then are averaged."""
        return {
            seed: fmean(each.metrics[metric] for each in self.outcomes if each.seed == seed)
            for seed in (each.seed for each in self.outcomes)
        }

    def failure(self, metric: str) -> str:
        labels = [each.failure(metric) for each in self.outcomes]
        return summarize_labels(labels) if labels else NONE_REMAINS

    @property
    def warnings(self) -> list[str]:
        labels = summarize_labels([" and ".join(each.labels) for each in self.outcomes])
        return [labels, *(f"{setting_label(name)} at the edge of the grid" for name in self.edges)]


@dataclass(frozen=True, kw_only=True)
class Design:
    """The variants of a result, in the order in which the user listed them.

    Args:
        titles: each available metric in words.
        main: the default metric, if there is one.
        percent: the metrics that are fractions.
        baseline: the default reference among the methods.
        doubt: advice for an error, if tuned settings cannot be told from varied ones.
        time_notes: caveats that apply only to the metrics `*_to_target`.
    """

    variants: list[Variant]
    titles: dict[str, str]
    caption: str
    main: str | None = None
    percent: Collection[str] = PERCENT_METRICS
    baseline: str | None = None
    is_simulated: bool = True
    doubt: str = ""
    time_notes: Sequence[str] = ()


def design_of(results: Any) -> Design:
    """Read a result or its directory. Raises ValueError if it is of another kind."""
    if is_sweep(results):
        return _of_sweep(load_sweep(results))
    if isinstance(results, Comparison):
        return _of_comparison(results)
    is_path = isinstance(results, Path | str)
    if is_path and Path(results, "comparison.csv").is_file():
        return _of_saved_comparison(Path(results))
    from ..analysis import Results  # Imported here, because that is slow.

    if is_path and Path(results, "analysis.json").is_file():
        return _of_analysis(Results.load(Path(results)))
    if isinstance(results, Results):
        return _of_analysis(results)
    what = results if is_path else f"an object of type {type(results).__name__}"
    raise ValueError(
        f"effect: {what} is no finished sweep, comparison or analysis; pass one of these or its "
        "directory, or compare_runs(runs, varying=[...]) for other runs"
    )


def _spacing(rows: Sequence[Metrics]) -> dict[str, float]:
    """Return the mean progress between two evaluations."""
    return {name: rows[-1].get(name) / (len(rows) - 1) for name in _TO_TARGET if rows[1:]}


def _of_sweep(sweep: Rows) -> Design:
    if not sweep._is_one_sweep:
        raise ValueError("effect: these rows are not from one sweep; pass each sweep separately")
    names, selection, variants = sweep._metrics, sweep._selection, list[Variant]()
    for key, group in sweep._groups.items():
        outcomes = [
            Outcome(
                row.values.get(SEED),
                {name: row.get(name) for name in names},
                row.error,
                [row.shortfall],
                _cell_spacing(sweep, row.cell) if row.stop == "target accuracy reached" else {},
            )
            for row in group.rows
        ]
        tuned = selection.values_of(group.rows[0]) if outcomes else {}
        edges = selection.edges_of(group.rows[0]) if outcomes else []
        variants.append(Variant(dict(zip(sweep._varied, key, strict=True)), tuned, outcomes, edges))
    titles = {name: metric_label(name, sweep.split) for name in names}
    caption = f"{sweep.setup} {selection.note}".strip()
    if any(UNSEEN_DELAY in note for row in sweep for note in row.notes):
        caption += f" A method {UNSEEN_DELAY}."
    return Design(variants=variants, titles=titles, caption=caption, main=names[0])


def _cell_spacing(sweep: Rows, cell: str) -> dict[str, float]:
    """Like `_spacing`, if the cell was saved."""
    if not isinstance(sweep.runs, SweepRuns):
        return {}
    path = sweep.runs.directory / CELLS_FOLDER / cell / "metrics.csv"
    return _spacing(read_metrics(path)) if path.is_file() else {}


def _of_saved_comparison(directory: Path) -> Design:
    folders = find_runs([directory])
    comparison = compare_runs(folders, varying=[SEED])
    order = {name: k for k, name in enumerate(listed_order(directory))}
    comparison.entries.sort(key=lambda entry: order.get(entry.key or entry.label, len(order)))
    return _of_comparison(comparison, unfinished_notes(folders))


def _of_comparison(comparison: Comparison, unfinished: Sequence[str] = ()) -> Design:
    table, entries = comparison.ranked, comparison.entries
    variants = [
        Variant(varied, tuned, _outcomes(entry), [LR_SETTING] if entry.at_edge else [])
        for entry, (varied, tuned) in zip(table.entries, settings_of_entries(entries), strict=True)
    ]
    titles = {
        name: metric_label(name, table.split)
        for variant in variants
        for outcome in variant.outcomes
        for name, value in outcome.metrics.items()
        if not math.isnan(value) and name not in _TO_TARGET.values()
    }
    notes = [*unfinished, *table.unfinished, *table.comparison_notes, *comparison.notes]
    standings = comparison._standings()
    notes += standings._staleness_notes()
    if any(entry.trials for entry in entries):
        notes.insert(0, "Each line is tuned separately")
    if table.goal and table.has_target:
        goal = table.goal.describe(table.split)
        titles |= {name: metric_label(name).replace("target", goal) for name in _TO_TARGET.values()}
    methods = [variant.values["method"] for variant in variants]
    is_named = len(set(methods)) > 1 or table.setup.startswith("Method")
    method = "" if is_named else f"Method: {methods[0]}"
    sentences = filter(None, [method, table.setup, table.training, *notes])
    return Design(
        variants=variants,
        titles=titles,
        caption=" ".join(f"{text.rstrip('.')}." for text in sentences),
        main=table.measure,
        percent=[name for name in titles if is_percent(name, table.runs)],
        baseline=methods[entries.index(choose_baseline(entries, None))],
        is_simulated=any(run.mode == "simulated" for run in table.runs),
        time_notes=standings._tuning_notes(),
    )


def _outcomes(entry: Entry) -> list[Outcome]:
    outcomes: list[Outcome] = []
    for run in entry.runs:
        spacing = _spacing(run.metrics)
        resolution = {_TO_TARGET[name]: gap for name, gap in spacing.items()}
        resolution |= spacing if run.stop == "accuracy" else {}
        metrics = final_metrics(run).as_dict() | entry.row(run)
        labels = [caveat.label for caveat in caveats(run)]
        if entry.trials and (untrained := barely_trained(run)):
            labels.append(untrained.label)
        outcomes.append(Outcome(run.description.seed, metrics, run.error, labels, resolution))
    if entry.error and not any(each.error for each in outcomes):  # The failure left no run.
        return [Outcome(None, {}, entry.error, [])]
    return outcomes


def _of_analysis(results: Results) -> Design:
    from ...analysis.runs import TITLES

    again = "run analyze again, on one sweep or comparison"
    if any(results.member(name).seed is None for name in results.analyses):
        raise ValueError(f"effect: this analysis does not record the seeds of its runs; {again}")
    variants, titles = dict[str, Variant](), dict[str, str]()
    for name, member in results.members.items():
        summary = results.analyses[name].summary() if name in results.analyses else {}
        titles |= {key: TITLES[key] for key, v in summary.items() if not isinstance(v, str)}
        empty = Variant(member.varied or member.values, member.tuned or {}, [], member.edges or ())
        outcome = Outcome(member.seed, summary, member.error, [member.shortfall])
        variants.setdefault(member.group, empty).outcomes.append(outcome)
    is_named = all(member.varied for member in results.members.values())
    return Design(
        variants=list(variants.values()),
        titles=titles,
        caption=f"{results.setup} Measured on a sample of the {results.settings.split} split.",
        baseline=results._baseline,
        doubt="" if is_named else f"; this analysis does not record what was tuned, so {again}",
    )
