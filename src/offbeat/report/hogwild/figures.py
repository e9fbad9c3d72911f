"""The charts of `offbeat hogwild`: training progress, speedups and collision rates.

A `Row` is one run. Its *scheme* is how workers update the shared parameters, such as "hogwild"
(without locks). A write collides if another worker wrote the same parameter after it was read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import numpy as np

from ...charts.model import Chart, Exhibits, Mark, Panel, Series, Table
from ...hogwild import Outcome
from .table import Row, by_problem, columns, definitions, describe_problem, rows

PERCENTILES = (1, 2, 5, 10, 20, 50, 100)
"""The shares of the most often written parameters for which collisions are plotted."""
WRITES_AXIS, GRADIENTS_AXIS = "collided writes (%)", "collided gradients (%)"


def hogwild_exhibits(outcomes: Sequence[Outcome]) -> Exhibits:
    """Return the charts, and a table for each problem."""
    tables: dict[str, Table] = {}
    for k, (problem, group) in enumerate(by_problem(outcomes).items(), 1):
        titles, cells = columns(group)
        caption = " ".join([f"{describe_problem(group[0].outcome)}.", *definitions(group)])
        tables[f"results-{k}"] = Table(
            problem, titles, cells, caption, stub=2
        )  # Two label columns.
    return Exhibits(charts(rows(outcomes)), tables, "Hogwild!")


def charts(rows: Sequence[Row]) -> dict[str, Chart]:
    """Return the charts that have data, by the stems of their file names."""
    problems = dict.fromkeys(row.outcome.problem for row in rows)
    by_stem = {
        (f"objective-{k}" if len(problems) > 1 else "objective"): _progress(
            [row for row in rows if row.outcome.problem == problem]
        )
        for k, problem in enumerate(problems, 1)
    }
    by_stem |= {"delay": _speedup_by_delay(rows), "speed-up": _speedup_by_workers(rows)}
    by_stem["collisions"] = _collisions_by_parameter(rows)
    by_stem["collisions-by-workers"] = _collisions_by_workers(rows)
    by_stem["collisions-by-sparsity"] = _collisions_by_sparsity(rows)
    return {name: chart for name, chart in by_stem.items() if chart.names}


def _collisions_by_parameter(rows: Sequence[Row]) -> Chart:
    """Return a panel for each problem, with a line for each of its lock-free runs."""
    lines: dict[str, list[Series]] = {}
    for row in _with_collisions(rows):
        if row.outcome.settings.scheme == "hogwild":
            name = row.outcome.label.removeprefix("hogwild, ")
            lines.setdefault(row.outcome.problem, []).append(_line(name, _by_percentile(row)))
    log = _spans_decade([m.mean for each in lines.values() for line in each for m in line.marks])
    return Chart(
        title="Collisions by parameter",
        caption="Each point shows how often writes to that share of the most often written "
        "parameters collide. Parameters that were never written are left out.",
        x="most written parameters (%)",
        panels=[
            Panel(title=name, y=WRITES_AXIS, series=each, log=log) for name, each in lines.items()
        ],
        log=True,
        discrete=True,
    )


def _progress(rows: Sequence[Row]) -> Chart:
    lines = [
        _line(row.outcome.label, ((e.seconds, e.objective) for e in row.outcome.epochs[1:]))
        for row in rows
    ]
    title = f"Objective after each epoch: {rows[0].outcome.problem}"
    clocks = {"simulated" if row.outcome.simulated else "wall-clock" for row in rows}
    return _chart(title, f"{' or '.join(sorted(clocks))} time (s)", "objective", lines, log=False)


def _speedup_by_delay(rows: Sequence[Row]) -> Chart:
    """Plot the speedup against the delay per gradient, as in figure 5 of the Hogwild! paper."""
    lines = _group_into_lines(
        [row for row in rows if not math.isnan(row.speed_up) and _workers_of(row) > 1],
        lambda row: (
            row.outcome.problem,
            row.outcome.settings.scheme,
            _workers_of(row),
            row.outcome.simulated,
        ),
        lambda row: row.outcome.settings.delay * 1e6,
        lambda row: row.speed_up,
    )
    return _chart("Speedup vs. delay per gradient", "delay (us)", "speed-up", lines, log=False)


def _speedup_by_workers(rows: Sequence[Row]) -> Chart:
    lines = _group_into_lines(
        [row for row in rows if not math.isnan(row.speed_up)],
        _series_key,
        _workers_of,
        lambda row: row.speed_up,
    )
    return replace(_chart("Speedup vs. workers", "workers", "speed-up", lines), discrete=True)


def _collisions_by_workers(rows: Sequence[Row]) -> Chart:
    """Return a panel for writes, after one for gradients if their collisions were counted."""
    title, counted = "Collision rate vs. workers", _with_collisions(rows)
    write_lines = _group_into_lines(counted, _series_key, _workers_of, _write_percent)
    writes = _chart(title, "workers", WRITES_AXIS, write_lines)
    known = [row for row in counted if not math.isnan(_gradient_percent(row))]
    lines = _group_into_lines(known, _series_key, _workers_of, _gradient_percent)
    gradients = _chart(title, "workers", GRADIENTS_AXIS, lines).panels if lines else []
    return replace(writes, panels=[*gradients, *writes.panels], discrete=True)


def _collisions_by_sparsity(rows: Sequence[Row]) -> Chart:
    lines = _group_into_lines(
        _with_collisions(rows),
        lambda row: (
            row.outcome.settings.scheme,
            _workers_of(row),
            row.outcome.simulated,
            _delay_label(row),
        ),
        lambda row: row.outcome.sparsity.rho,
        _write_percent,
    )
    axis = "rho: largest share of samples that overlap one sample"
    title = "Collision rate vs. rho"
    return _chart(title, axis, WRITES_AXIS, lines)


def _chart(title: str, x: str, y: str, lines: list[Series], *, log: bool = True) -> Chart:
    """Return a line chart. An axis that spans a decade is logarithmic; y also requires `log`."""
    marks = [mark for line in lines for mark in line.marks]
    panel = Panel(y=y, series=lines, log=log and _spans_decade([mark.mean for mark in marks]))
    return Chart(title=title, x=x, panels=[panel], log=_spans_decade([float(m.x) for m in marks]))


def _spans_decade(values: Sequence[float]) -> bool:
    return bool(values) and max(values) >= 10 * min(values) > 0


def _line(name: str, points: Iterable[tuple[float, float]]) -> Series:
    return Series(name, [Mark(x, [y]) for x, y in points])


def _with_collisions(rows: Sequence[Row]) -> list[Row]:
    """Return the runs that have several workers and recorded collisions."""
    return [row for row in rows if row.outcome.collisions is not None and _workers_of(row) > 1]


def _series_key(row: Row) -> tuple[object, ...]:
    outcome = row.outcome
    return outcome.problem, outcome.settings.scheme, outcome.simulated, _delay_label(row)


def _delay_label(row: Row) -> str:
    delay = row.outcome.settings.delay
    return f"{delay * 1e6:g} us" if delay else ""


def _write_percent(row: Row) -> float:
    collisions = row.outcome.collisions
    return 0.0 if collisions is None else 100 * collisions.collision_rate


def _gradient_percent(row: Row) -> float:
    collisions = row.outcome.collisions
    rate = None if collisions is None else collisions.gradient_collision_rate
    return math.nan if rate is None else 100 * rate


def _group_into_lines(
    rows: Sequence[Row],
    line_of: Callable[[Row], tuple[object, ...]],
    x: Callable[[Row], float],
    y: Callable[[Row], float],
) -> list[Series]:
    """Return a line through the rows that have the same key, `line_of(row)`, sorted by x.

    The key's items form the line's name (see `_key_text`). Lines with a single x are dropped.
    """
    groups: dict[tuple[object, ...], list[Row]] = {}
    for row in rows:
        groups.setdefault(line_of(row), []).append(row)
    lines = list[Series]()
    for parts, group in groups.items():
        points = sorted((x(row), y(row)) for row in group)
        if len({point[0] for point in points}) > 1:
            name = ", ".join(filter(None, map(_key_text, parts)))
            lines.append(_line(name, points))
    return lines


def _key_text(part: object) -> str:
    """Format one item of a series key: a bool is `simulated`, and an int the number of workers."""
    if isinstance(part, bool):
        return "simulated" if part else "threads"
    return f"{part} workers" if isinstance(part, int) else str(part)


def _by_percentile(row: Row) -> Iterable[tuple[float, float]]:
    """Yield each percentile, and the percentage of the writes to its parameters that collided."""
    counts = row.outcome.collisions
    assert counts is not None
    # The parameters that were written, from the most to the least often.
    order = np.argsort(-counts.updates, kind="stable")[: np.count_nonzero(counts.updates)]
    for percentile in PERCENTILES:
        if len(group := order[: len(order) * percentile // 100]):
            percent = 100 * counts.collided[group].sum() / counts.updates[group].sum()
            yield percentile, float(percent)


def _workers_of(row: Row) -> int:
    return row.outcome.settings.workers
