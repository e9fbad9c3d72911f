"""A result as `effect` reads it: as variants, which are sets of runs that differ only in seed."""

from __future__ import annotations

import bisect
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean

from ...experiments.metrics import GAP, Metrics
from ...experiments.saved import held_experiment
from ...experiments.work import Work, work_of
from ...runs.batch_losses import LOSS_METRICS, Start, start_of
from ...runs.curves import PERCENT_METRICS, caveats, is_percent, metric_label
from ...runs.naming import setting_label
from ...runs.outcome import BARELY_TRAINED, MISSED_TARGET, barely_trained, summarize_labels
from ...util.errors import Failure, failure_of
from ...util.long_lists import ShortLists
from ..rows.columns import inner_of_rows
from ..rows.entries import Entry, final_metrics, in_listed_order
from ..rows.frames import text_settings
from ..rows.inference import baseline_method, complete_records
from ..rows.provenance import Record, Values
from .criterion import listed
from .results import Comparison
from .tuning_error import have_own_rates

NONE_REMAINS = "every choice has a run that failed or missed its target"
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
        met_accuracy: whether it stopped at the accuracy of its budget.
        start: its initial loss, if that is known.
    """

    seed: object
    metrics: Mapping[str, float]
    error: str | None
    labels: Sequence[str]
    resolution: Mapping[str, float] = field(default_factory=dict[str, float])
    met_accuracy: bool = False
    start: Start | None = None

    def failure(self, metric: str) -> str:
        """Return why the run cannot be part of an estimate, or ""."""
        if self.error:
            kind = failure_of(self.error)
            return "failed" if kind in (Failure.EXCEPTION, Failure.OTHER) else kind.value
        has_value = math.isfinite(self.metrics.get(metric, math.nan))
        if MISSED_TARGET in self.labels or (metric in _TO_TARGET.values() and not has_value):
            return MISSED_TARGET
        if metric == GAP and not has_value and self.has_only_penalized_loss:
            return "with an unrecorded penalty"
        return "" if has_value else "without a value"

    @property
    def has_only_penalized_loss(self) -> bool:
        """Whether it has both losses but no gap, as its penalty was not recorded."""
        losses = (self.metrics.get(name, math.nan) for name in ("loss", "train_loss"))
        return all(map(math.isfinite, losses)) and math.isnan(self.metrics.get(GAP, math.nan))


@dataclass(frozen=True)
class Variant:
    """The runs of one combination of the varied settings.

    Args:
        work: what its gradients compute, if they were simulated.
        entry: the row of a comparison, whose trials show the error of its tuning.
        extra: the settings that are linked to the varied ones, or lie inside them.
    """

    record: Record
    outcomes: list[Outcome]
    work: Work | None = None
    entry: Entry | None = None
    extra: Values = field(default_factory=Values)

    def by_seed(self, metric: str) -> dict[object, float]:
        """Return a metric for each seed. Real runs may repeat a seed, and then are averaged."""
        values: dict[object, list[float]] = {}
        for each in self.outcomes:
            values.setdefault(each.seed, []).append(each.metrics[metric])
        return {seed: fmean(repeated) for seed, repeated in values.items()}

    def failure(self, metric: str) -> str:
        labels = sorted(each.failure(metric) for each in self.outcomes)
        return summarize_labels(labels) if labels else NONE_REMAINS

    @property
    def warnings(self) -> list[str]:
        labels = summarize_labels(sorted(" and ".join(each.labels) for each in self.outcomes))
        edges = (f"{setting_label(name)} at the edge of the grid" for name in self.record.edges)
        return [labels, *edges]


@dataclass(frozen=True, kw_only=True)
class Design:
    """The variants of a result, in the order in which the user listed them.

    Args:
        titles: each available metric in words.
        notes: the sentences that follow the `caption`.
        main: the default metric, if there is one.
        percent: the metrics that are fractions.
        baseline: the default reference among the methods.
        doubt: advice for an error, if tuned settings cannot be told from varied ones.
        time_notes: caveats that apply only to the metrics `*_to_target`.
        metric_notes: a caveat for each metric, which may be "".
        has_own_rates: whether a variant's learning rate was selected for it.
        of_loss: the metrics that depend on the scale of the loss.
        texts: the settings whose values are strings, if that is known.
        is_regrouped: whether the value of a varied setting has lost arguments to `Variant.extra`.
    """

    variants: list[Variant]
    titles: dict[str, str]
    caption: str
    notes: Sequence[str] = ()
    main: str | None = None
    percent: Collection[str] = PERCENT_METRICS
    baseline: str | None = None
    is_simulated: bool = True
    doubt: str = ""
    time_notes: Sequence[str] = ()
    metric_notes: Mapping[str, str] = field(default_factory=dict[str, str])
    has_own_rates: bool = False
    of_loss: Collection[str] = LOSS_METRICS
    texts: Collection[str] | None = None
    is_regrouped: bool = False


def evaluation_spacing(rows: Sequence[Metrics]) -> dict[str, float]:
    """Return the mean progress between two evaluations."""
    return {name: rows[-1].get(name) / (len(rows) - 1) for name in _TO_TARGET if rows[1:]}


def design_of_comparison(comparison: Comparison, of: str) -> Design:
    """Read a comparison, for the effect of the setting `of`."""
    entries = [
        replace(entry, runs=sorted(entry.runs, key=lambda run: run.description.seed))
        for entry in in_listed_order(comparison.entries)
    ]
    comparison = replace(comparison, entries=entries, experiment=held_experiment(comparison))
    table, records = comparison.ranked, complete_records(entries, of)
    extra = inner_of_rows(entries, [record.varied for record in records])
    variants = list(map(_variant, table.entries, records, extra))
    for record in comparison._without_runs:
        bisect.insort(
            variants, Variant(record, _failures(record.errors)), key=lambda v: v.record.position
        )
    titles = {
        name: metric_label(name, table.split)
        for variant in variants
        for outcome in variant.outcomes
        for name, value in outcome.metrics.items()
        if not math.isnan(value) and name not in _TO_TARGET.values()
    }
    notes = list(dict.fromkeys([*table.unfinished, *table.comparison_notes, *comparison.notes]))
    standings = comparison._standings()
    notes += standings._staleness_notes()
    named = zip(standings.table.entries, records, strict=True)
    if searched := [entry for entry, record in named if record.is_searched]:
        is_each = len(searched) == len(entries)
        notes.insert(0, "Each row is tuned separately" if is_each else f"Tuned: {listed(searched)}")
    if table.goal and table.has_target:
        goal = table.goal.describe(table.split)
        titles |= {name: metric_label(name).replace("target", goal) for name in _TO_TARGET.values()}
    methods = [record.varied["method"] for record in records]
    is_named = len(set(methods)) > 1 or table.methods_note
    method = "" if is_named else f"Method: {ShortLists()(methods[0])}"
    sentences = filter(None, [method, table.setup, table.training])
    main = table.measure
    if comparison.goal.is_default and all(record.is_swept for record in records):
        main = comparison.measure  # A sweep's main metric is the accuracy or the loss.
    # A row whose runs were only partly replaced appears twice, and so cannot be paired.
    has_split_row = len({entry._record.position for entry in entries}) < len(entries)
    return Design(
        variants=variants,
        titles=titles,
        caption=" ".join(f"{text.rstrip('.')}." for text in sentences),
        notes=notes,
        main=main,
        percent=[name for name in titles if is_percent(name, table.runs)],
        baseline=baseline_method(entries, records),
        is_simulated=any(run.mode == "simulated" for run in table.runs),
        doubt="".join(f". {note}" for note in table.unfinished if has_split_row),
        time_notes=standings._tuning_notes(),
        metric_notes={name: table.latest_note([name]) for name in titles},
        has_own_rates=have_own_rates(entries),
        texts=text_settings(run.description for run in table.runs),
        of_loss=[*LOSS_METRICS, *(_TO_TARGET.values() if table.measure in LOSS_METRICS else ())],
    )


def _variant(entry: Entry, record: Record, extra: Values) -> Variant:
    outcomes: list[Outcome] = []
    for run in entry.runs:
        spacing = evaluation_spacing(run.metrics)
        resolution = {_TO_TARGET[name]: gap for name, gap in spacing.items()}
        seed, met_accuracy = run.description.seed, run.stop == "accuracy"
        resolution |= spacing if met_accuracy else {}
        last = final_metrics(run)
        metrics = last.as_dict() | {GAP: last[GAP]} | entry.row(run)
        labels = [caveat.label for caveat in caveats(run)]
        if record.is_swept:  # A sweep keeps only the first.
            labels = labels[:1]
        if barely_trained(run):
            labels.append(BARELY_TRAINED)
        start = start_of(run.description, run.metrics, run.buffers)
        outcomes.append(Outcome(seed, metrics, run.error, labels, resolution, met_accuracy, start))
    outcomes += _failures(record.errors)
    if entry.error and not any(each.error for each in outcomes):  # The failure left no run.
        outcomes = _failures([entry.error])
    works = (work_of(run.description) for run in entry.runs if run.mode == "simulated")
    return Variant(record, outcomes, next(works, None), entry, extra)


def _failures(errors: Sequence[str]) -> list[Outcome]:
    return [Outcome(None, {}, error, []) for error in errors]
