"""The table of Hogwild! results and its footnotes, for the terminal, the report and export.

An `Outcome` is one run of `offbeat hogwild`, on real threads or simulated workers. Its *scheme* is
how the workers update the shared parameters. A `group` is the rows of one problem.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.markup import escape

from ...charts.numbers import percentage, with_one_precision
from ...hogwild import Outcome
from ..columns import Column, fit_tables


@dataclass(frozen=True, kw_only=True)
class Row:
    """One run's outcome and speedup, as the table and the charts show them."""

    outcome: Outcome
    speed_up: float
    """The time of the matching serial run divided by this run's, or NaN if there is none."""

    def cells(self) -> dict[str, str | float]:
        """Return the value of each column, with "" for a missing one. `columns` formats floats."""
        outcome, settings = self.outcome, self.outcome.settings
        threads = "thread" if settings.workers == 1 else "threads"
        kind = "simulated" if outcome.simulated else threads
        cells: dict[str, str | float] = {
            "scheme": settings.scheme,
            "workers": f"{settings.workers} {kind}",
            "delay": f"{settings.delay * 1e6:g} us" if settings.delay else "",
            "seconds": outcome.seconds,
            "speed-up": "" if math.isnan(self.speed_up) else f"{self.speed_up:.2f}",
            "objective": outcome.objective,
        }
        cells |= outcome.errors
        collisions = outcome.collisions
        if collisions is not None:
            gradients = collisions.gradient_collision_rate
            cells["gradients collided"] = "" if gradients is None else percentage(gradients)
            cells["writes collided"] = percentage(collisions.collision_rate)
            cells["writes lost"] = percentage(collisions.loss_rate)
            cells["staleness"] = f"{collisions.mean_lag:.2f}"
        return cells


def rows(outcomes: Sequence[Outcome]) -> list[Row]:
    """Return a row per outcome. Speedups refer to a serial run of equal problem, mode and delay."""
    serial = {
        _baseline_key(outcome): outcome
        for outcome in outcomes
        if outcome.settings.scheme == "serial"
    }
    result = list[Row]()
    for outcome in outcomes:
        serial_run = serial.get(_baseline_key(outcome))
        # Averaging gets no speedup value, because each of its workers makes a full pass.
        has_speedup = outcome.settings.scheme != "averaging" and outcome.seconds > 0
        ratio = serial_run.seconds / outcome.seconds if serial_run and has_speedup else math.nan
        result.append(Row(outcome=outcome, speed_up=ratio))
    return result


def _baseline_key(outcome: Outcome) -> tuple[str, bool, float]:
    return outcome.problem, outcome.simulated, outcome.settings.delay


def by_problem(outcomes: Sequence[Outcome]) -> dict[str, list[Row]]:
    """Return the rows of each problem, in the order in which they were run."""
    groups: dict[str, list[Row]] = {}
    for row in rows(outcomes):
        groups.setdefault(row.outcome.problem, []).append(row)
    return groups


def columns(group: Sequence[Row]) -> tuple[list[str], list[list[str]]]:
    """Return the column titles and the cells of each row, omitting empty columns."""
    cells = [row.cells() for row in group]
    titles = [
        title
        for title in dict.fromkeys(title for row in cells for title in row)
        if any(row.get(title, "") != "" for row in cells)
    ]
    texts = [with_one_precision([row.get(title, "") for row in cells]) for title in titles]
    return titles, [list(line) for line in zip(*texts, strict=True)]


def describe_problem(outcome: Outcome) -> str:
    """Describe the problem's size and sparsity, and its optimum if known."""
    optimum = "" if outcome.optimum is None else f", optimal objective {outcome.optimum:.4g}"
    return f"{outcome.edges:,} samples, {outcome.sparsity}{optimum}"


def definitions(group: Sequence[Row]) -> list[str]:
    """Return the definitions of a table's symbols and columns."""
    symbols = (
        "Omega is the largest number of parameters that one sample touches. Delta is the largest "
        "share of samples that touch one parameter, and rho the largest that overlap one sample."
    )
    if any(row.outcome.width > 1 for row in group):
        symbols += " A block of parameters that is always updated together counts as one."
    collisions = (
        "A write to one parameter collides if another worker wrote it after it was read, and is "
        "lost if it is overwritten. A gradient collides if any of its writes does. Staleness is "
        "the mean number of updates that other workers finish during one update."
    )
    return [symbols, collisions] if any(row.outcome.collisions for row in group) else [symbols]


def notes(group: Sequence[Row]) -> list[str]:
    """Return notes on how the numbers were measured."""
    machines = [row.outcome.machine for row in group if not row.outcome.simulated]
    texts = [f"threads on {machine}" for machine in dict.fromkeys(machines)]
    if any(row.outcome.simulated for row in group):
        texts.append(
            "simulated workers report virtual seconds, based on the access times in --times"
        )
    if any(row.outcome.settings.adds == "plain" and _has_thread_collisions(row) for row in group):
        texts.append("lost writes of threads are estimated from counters incremented alongside x")
    texts += [note for row in group for note in row.outcome.notes]
    return list(dict.fromkeys(texts))


def _has_thread_collisions(row: Row) -> bool:
    return row.outcome.collisions is not None and not row.outcome.simulated


def print_outcomes(outcomes: Sequence[Outcome], out: Console) -> None:
    """Print one table per problem."""
    for problem, group in by_problem(outcomes).items():
        # Settings may contain brackets, which Rich would read as markup.
        out.print(
            f"[bold]{escape(problem)}[/bold]: {describe_problem(group[0].outcome)}", highlight=False
        )
        titles, lines = columns(group)
        scheme, workers, *rest = (
            Column(title=title, cells=cells, justify="left" if title == "scheme" else "right")
            for title, cells in zip(titles, zip(*lines, strict=True), strict=True)
        )
        for table in fit_tables([scheme, workers], rest, out.width):
            out.print(table)
        for note in notes(group):
            out.print(f"({note})", markup=False, highlight=False, soft_wrap=True)
        out.print()
    for text in definitions(rows(outcomes)):
        out.print(text, markup=False, highlight=False)
