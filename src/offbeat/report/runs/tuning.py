"""The tuning figure: the score that selected each row's settings, against the learning rate.

A *point* is a list of trials that differ only in their seed.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import starmap
from typing import NamedTuple

import numpy as np

from ...charts.model import Chart, Gap, Mark, Panel, Series
from ...results.ranking.tuning_error import TIME, tuned_for
from ...results.reading.rankings import Ranking
from ...results.rows.entries import Entry, Trial, trials_by_point
from ...results.rows.settings import settings_as_text
from ...runs.curves import PERCENT_METRICS, metric_label
from ...runs.naming import LR_SETTING, value_label, without_replaced
from ...util.errors import Failure, failure_of
from ...util.labels import label
from .curves import mark_unfinished

_HEADROOM = 10
"""A mean is off the scale at this many times the scores of the lowest and the selected rates."""
_ROW_RATIO = 1000
"""A row whose scores are this many times another's does not widen the scale."""
_LOG_RATIO = 10
"""The vertical axis is logarithmic if the means span this factor."""
_MAX_LINES = 8
"""If Optuna sampled more combinations of the other settings, a row's trials are one series."""
_FAILURES = {
    Failure.DIVERGED: ("a seed diverged", "x"),
    Failure.NONE: ("a seed diverged", "x"),  # It ended with a loss or metric that overflowed.
    Failure.STOPPED: ("stopped early", "|"),
}


class _Score(NamedTuple):
    """The field of `Trial` that selected, with the label of its axis."""

    field: str
    title: str
    is_percent: bool = False


def has_trials(ranking: Ranking) -> bool:
    return any(entry.trials for entry in ranking.table.entries)


def tuning_chart(ranking: Ranking, overlay: bool = False) -> Chart:
    """Return a line for each row, or if other settings were tuned too, a panel for each row.

    Unless `overlay`, each optimizer has its own panel, since their learning rates differ in scale.

    Raises:
        ValueError: if no row has trials.
    """
    if not has_trials(ranking):
        raise ValueError(
            "kind is 'tuning', but these results have no tuning trials; pass a comparison or its "
            "directory, with tune set to grid, race, walk or optuna"
        )
    table = ranking.table
    rows = [entry for entry in table.entries if entry.trials]
    has_settings = any(row.trials[0].settings for row in rows)
    by_optimizer = not (has_settings or overlay) and len(set(map(_optimizer_of, rows))) > 1
    lines: dict[_Score, dict[str, list[Series]]] = {}  # By score, then by the panel's title.
    for row in rows:
        # A row whose trials all failed has no score, and joins the first row.
        score = _score_of(rows[0] if all(map(_has_failed, row.trials)) else row)
        title, name = (row.label, "learning rate only") if has_settings else ("", row.label)
        if by_optimizer:  # Without the optimizer in its name, a method has one style in all panels.
            title = _optimizer_of(row)
            name = re.sub(rf", {re.escape(title)}(?=, |$)", "", name)
        lines.setdefault(score, {}).setdefault(title, []).extend(_lines(row, score, name))
    counts = [len(point) for row in rows for point in trials_by_point(row.trials)]
    seeds = " to ".join(map(str, sorted({min(counts), max(counts)})))
    spread = f"Mean ± standard deviation over {seeds} tuning seeds."
    sentences = [table.setup, "One tuning seed." if seeds == "1" else spread]
    sentences += [f"{note}." for note in table.unfinished]
    chart = Chart(
        kind="scatter" if any(map(_is_scattered, rows)) else "line",
        x="learning rate",
        log=True,
        panels=[panel for score in lines for panel in _panels(score, lines[score])],
        title="Tuning of the learning rate",
        caption=" ".join(sentences),
    )
    return mark_unfinished(chart, ranking)


def _optimizer_of(row: Entry) -> str:
    """Return a row's optimizer without its learning rate, or "" if that was not varied."""
    varied = row._record.varied
    return without_replaced("optimizer", varied.get("optimizer", ""), [LR_SETTING, *varied])


def _score_of(row: Entry) -> _Score:
    metric, field = tuned_for(row)
    if metric == TIME:
        return _Score(field, f"seconds to {row._record.request.timed_for or 'the target'}")
    return _Score(field, metric_label(metric, "validation"), metric in PERCENT_METRICS)


def _has_failed(trial: Trial) -> bool:
    return not math.isfinite(trial.score[0])


def _is_undefined(trial: Trial) -> bool:
    """Return whether a trial trained normally, but its metric is NaN."""
    return trial.error is None and math.isfinite(trial.loss) and math.isnan(trial.value or 0)


def _is_scattered(row: Entry) -> bool:
    combinations = {label(trial.settings) for trial in row.trials}
    return row._record.request.tune == "optuna" and len(combinations) > _MAX_LINES


def _lines(row: Entry, score: _Score, default_name: str) -> list[Series]:
    """Return a series for each combination of the settings that were tuned with the rate."""
    lines: dict[str, Series] = {}
    for point in trials_by_point(row.trials):
        values, mark = settings_as_text(point[0].settings), _mark(point, score)
        name = ", ".join(starmap(value_label, sorted(values.items()))) or default_name
        if _is_scattered(row):
            name = "trials with any values of the other settings"
        line = lines.setdefault(name, Series(name, []))
        line.marks.append(mark)
        is_selected_rate = row.rate is not None and label(float(row.rate)) == label(mark.x)
        if is_selected_rate and values.items() <= row.varying.items():
            line.events.append(Mark(mark.x, mark.values, "selected"))
    if row.rate is not None and row.rate != row._tried_rate:
        (line,) = lines.values()
        line.events.append(_between(line.marks, row.rate))
    return list(lines.values())


def _between(marks: Sequence[Mark], rate: float) -> Mark:
    """Return the place on a line of a rate that a walk selected between two trials."""
    rates, means = zip(*sorted((float(mark.x), mark.mean) for mark in marks), strict=True)
    height = np.interp(math.log(rate), np.log(rates), means)
    return Mark(rate, [float(height)], "selected, without a trial")


def _mark(point: Sequence[Trial], score: _Score) -> Mark:
    """Return a point's scores. It has none if a seed failed, since tuning then excludes it."""
    rate = float(point[0].rate)
    if failures := [failure_of(t.error) for t in point if _has_failed(t) and not _is_undefined(t)]:
        failure = max(failures, key=lambda kind: kind.is_exception)
        note, symbol = _FAILURES.get(failure, ("a seed failed", "*"))
        return Gap(rate, [math.nan], note, symbol=symbol)
    if any(map(_is_undefined, point)):
        return Gap(rate, [math.nan], "a seed's metric is undefined", symbol="d")
    values = [getattr(trial, score.field) for trial in point]
    if None in values:
        times = [math.nan if value is None else value for value in values]
        return Gap(rate, times, "a seed missed the target", symbol="+")
    return Mark(rate, values)


def _panels(score: _Score, lines: dict[str, list[Series]]) -> list[Panel]:
    """Return the panels of one score, which share their scale."""
    if not (score.is_percent or score.field == "seconds_to_target"):
        limit = _largest_shown([line for panel in lines.values() for line in panel])
        lines = {title: [_within(limit, line) for line in lines[title]] for title in lines}
    marks = (mark for panel in lines.values() for line in panel for mark in line.marks)
    means = [mark.mean for mark in marks if math.isfinite(mark.mean)]
    log = not score.is_percent and 0 < _LOG_RATIO * min(means, default=0) < max(means)
    return [
        Panel(title=title, y=score.title, series=series, log=log, percent=score.is_percent)
        for title, series in lines.items()
    ]


def _largest_shown(lines: Sequence[Series]) -> float:
    """Return the magnitude above which a mean would flatten the others.

    Too low a learning rate leaves the loss near its start, whereas too high a one has no bound.
    """
    sizes: list[float] = []
    for line in lines:
        for selected in line.events:
            lowest = min(line.marks, key=lambda mark: (math.isnan(mark.mean), float(mark.x)))
            sizes.append(max(abs(lowest.mean), abs(selected.mean)))
    usual = (size for size in sizes if 0 < size <= _ROW_RATIO * min(sizes))
    return _HEADROOM * max(usual, default=math.inf)


def _within(limit: float, line: Series) -> Series:
    """Replace the marks beyond `limit` with symbols."""

    def shown(mark: Mark) -> Mark:
        if math.isnan(mark.mean) or abs(mark.mean) <= limit:
            return mark
        if any(event.x == mark.x for event in line.events):
            return Gap(mark.x, [math.nan], "selected, but off the scale", symbol="o")
        return Gap(mark.x, [math.nan], "off the scale", symbol="2")

    events = [event for event in line.events if abs(event.mean) <= limit]
    return replace(line, marks=list(map(shown, line.marks)), events=events)
