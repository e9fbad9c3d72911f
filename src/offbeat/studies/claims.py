"""Decide whether a study's runs support its claims, and explain each verdict in words.

A claim compares a measure at two grid points, with a constant, or along a trend. Each comparison
gives one difference per seed, from which `effects.estimate` computes a confidence interval. The
verdict depends on whether that interval lies inside or outside the range that the claim allows.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

import numpy as np
from scipy import stats

from ..results.ranking.effects import MIN_SEEDS, Effect, Values, estimate
from ..runs.curves import OFF_TARGET, UNUSED_WORK
from ..runs.outcome import MISSED_TARGET
from .formatting import finite_mean, format_difference, number, summarize
from .grid import axis_of, describe_point, select, short_name, varying
from .grid_error import AT_THESE_RATES, GridError, grid_error
from .measures import Measurements, Observation
from .schema import MAX_SEEDS, Claim, Point, Study, StudyError
from .tuning import Search

Group = list[tuple[str, Point]]
"""The (part, point) pairs of one comparison: a single point, two points, or a trend."""


class Verdict(StrEnum):
    """The outcome of a claim, from worst to best."""

    DID_NOT_HOLD = "did not hold"
    INCONCLUSIVE = "inconclusive"
    NO_EFFECT = "no effect"
    HELD = "held"


@dataclass(frozen=True)
class Check:
    """One comparison of a claim.

    Args:
        evidence: the values that were compared.
        interval: the effect with its confidence interval, or why there is none.
        slack: how far the estimate lies inside the claim's range; negative if it is outside.
        seeds_needed: if inconclusive, about how many seeds would decide; may be infinite.
        advice: what to change if it is inconclusive because runs have no value.
        grid: what the tuning adds to the uncertainty. `interval` does not include it.
        widened: the verdict with `grid`, if that changes it.
    """

    verdict: Verdict
    evidence: str
    interval: str
    slack: float
    seeds_needed: float | None = None
    advice: str = ""
    grid: GridError = field(default_factory=GridError)
    widened: Verdict | None = None


@dataclass(frozen=True)
class Finding:
    """A claim with its comparisons. It holds only if all of them do.

    Args:
        caveats: the reasons to trust the verdict less, such as tuning at the edge of a grid.
        negligible: the formatted size below which an effect counts as none.
    """

    claim: str
    criterion: str
    checks: list[Check]
    caveats: tuple[str, ...] = ()
    negligible: str = ""

    @property
    def weakest(self) -> Check:
        """The comparison that is least favorable to the claim."""
        return min(self.checks, key=_favorability)

    @property
    def verdict(self) -> Verdict:
        return self.weakest.verdict

    @property
    def label(self) -> str:
        """The verdict in words, marked as provisional if there are caveats."""
        size = f" larger than {self.negligible}" if self.verdict is Verdict.NO_EFFECT else ""
        text = self.verdict + size
        return f"{text} (provisional)" if self.caveats else text

    @property
    def effect(self) -> str:
        """The interval of the weakest comparison, and whether it may depend on the grid."""
        lacks_step = any(check.grid.lacks_step for check in self.checks)
        return self.weakest.interval + (f", {AT_THESE_RATES}" if lacks_step else "")

    @property
    def details(self) -> str:
        """The numbers that decided the verdict, the seeds it still needs, and its caveats."""
        text = self.weakest.evidence
        if (count := len(self.checks)) > 1:
            held = sum(check.verdict is Verdict.HELD for check in self.checks)
            text = f"{held} of {count} comparisons held. In the least favorable one, {text}"
        text += f"; {self.effect}."
        needed = [check.seeds_needed for check in self.checks if check.seeds_needed]
        if self.weakest.advice:
            text += f" {self.weakest.advice}"
        if self.verdict is Verdict.INCONCLUSIVE and needed:
            if max(needed) <= MAX_SEEDS:
                rounded = float(f"{max(needed):.2g}")
                text += f" If the estimate is right, about {rounded:g} seeds would decide."
            elif not self.weakest.advice:
                text += f" If the estimate is right, even {MAX_SEEDS:,} seeds would not decide."
        more = f"; and {len(self.caveats) - 3} more" if len(self.caveats) > 3 else ""
        return f"{text} Caveats: {'; '.join(self.caveats[:3])}{more}." if self.caveats else text

    @property
    def sentence(self) -> str:
        """The verdict, the claim and the details."""
        label = self.label[0].upper() + self.label[1:]
        return f"{label}: “{self.claim.rstrip('.')}”; {self.details}"


def comparisons(study: Study, claim: Claim) -> list[Group]:
    """Return the groups of points that a claim compares, one for each comparison."""
    part, selected = study.part_of(claim.of), select(study, claim.of)
    if isinstance(claim.than, dict):
        than = {"part": part} | claim.than
        pairs = [[(part, p), (than["part"], q)] for p in selected for q in select(study, than, p)]
        if pairs := [pair for pair in pairs if pair[0] != pair[1]]:
            return pairs
        raise StudyError("`of` and `than` select the same runs")
    if claim.along is None:
        return [[(part, point)] for point in selected]
    # A trend groups the points that differ only in one axis. A measure as `along` orders the arms.
    axis = axis_of(study.parts[part], claim.along) or "arm"
    groups: dict[str, Group] = {}
    for point in selected:
        groups.setdefault(repr(point | {axis: None}), []).append((part, point))
    if any(len(group) < 2 for group in groups.values()):
        raise StudyError(f"a trend along {claim.along} needs two or more values of {axis}")
    return list(groups.values())


def decide(data: Measurements, claim: Claim, searches: Sequence[Search] = ()) -> Finding:
    """Apply a claim's criterion to the data, whose points were tuned by `searches`."""
    differences_of = _paired_differences if claim.along is None else _trend_changes
    measure = data.study.measure(data.study.part_of(claim.of), claim.measure)
    factors = (1, claim.factor) if claim.along is None else ()
    checks: list[Check] = []
    caveats: list[str] = []
    for group in comparisons(data.study, claim):
        seeds = min(len(data.runs(*point)) for point in group)
        with np.errstate(invalid="ignore"):
            differences, evidence = differences_of(data, claim, group)
            evidence = f"{measure.label} {evidence}"
            effect = estimate(differences)
            check = _check_effect(claim, effect, seeds, evidence, measure.unit)
            grid = grid_error(data.study, searches, group, claim.measure, factors)
            widened = judge(claim, estimate(differences, grid.size))
        check = replace(check, grid=grid, widened=None if widened is check.verdict else widened)
        if check.verdict is Verdict.INCONCLUSIVE and not math.isfinite(effect.upper - effect.lower):
            check = replace(check, advice=_advice(data, group, claim.measure))
        checks.append(check)
        caveats += [text for point in group for text in data.caveats(*point, claim.measure)]
        shortfalls = {run.record.shortfall for point in group for run in data.runs(*point)}
        shortfalls -= {MISSED_TARGET, OFF_TARGET, UNUSED_WORK}
        caveats += [f"some runs {text}" for text in sorted(shortfalls, key=str) if text]
    caveats += _grid_caveats(checks)
    criterion = _describe_criterion(claim, measure.unit)
    negligible = format_difference(claim.negligible, measure.unit) if claim.negligible else ""
    return Finding(claim.claim, criterion, checks, tuple(dict.fromkeys(caveats)), negligible)


def _favorability(check: Check) -> tuple[int, float]:
    return list(Verdict).index(check.verdict), check.slack


def _grid_caveats(checks: list[Check]) -> list[str]:
    """Return a caveat if the steps of the grids could undo the verdict on the whole claim."""
    checks = sorted(checks, key=_favorability)
    widened = min((check.widened or check.verdict for check in checks), key=list(Verdict).index)
    if checks[0].verdict in (widened, Verdict.INCONCLUSIVE):
        return []
    return [next(check.grid.caveat for check in checks if check.widened)]


def _describe_criterion(claim: Claim, unit: str) -> str:
    limits = [
        f"{side} {number(limit, unit)}"
        for side, limit in zip(("above", "below"), _allowed_range(claim), strict=True)
        if math.isfinite(limit)
    ]
    if claim.along is None:
        times = "" if claim.factor == 1 else f"{claim.factor:g} times "
        quantity = f"The first value minus {times}the second"
    else:
        quantity = "The fitted change from the first value to the last"
    return f"{quantity} is {' and '.join(limits)}."


def _advice(data: Measurements, group: Group, measure: str) -> str:
    """Return advice on how to get the values that a comparison lacks."""
    runs = [run for part_point in group for run in data.runs(*part_point)]
    lacking = [run for run in runs if not math.isfinite(data.value(run, measure))]
    if not lacking or any(run.record.status == "failed" for run in lacking):
        return ""
    if any(run.record.status == "diverged" for run in lacking):
        return "Runs diverged: lower the learning rates."
    if math.isnan(data.value(lacking[0], measure)) and not data.shortfall(lacking[0]):
        return ""
    return f"Runs missed the target: {missed_target_advice(data.study, lacking[0], measure)}."


def missed_target_advice(study: Study, run: Observation, measure: str = "") -> str:
    """Return advice on how a run could reach its target, naming the variables to change."""
    cell = run.cell
    settings = study.settings | study.parts[cell.part].settings
    settable = cell.variables.keys() - {"seed", *map(short_name, cell.point)}

    def variables_in(*texts: object) -> list[str]:
        return [word for word in re.findall(r"\w+", str(texts)) if word in settable]

    # Suggest a variable that the budget uses, and a variable with "target" in its name.
    budget = variables_in(*(value for key, value in settings.items() if key.startswith("budget.")))
    target = variables_in(study.measure(cell.part, measure).value)
    target = [name for name in (*target, *sorted(settable)) if "target" in name]
    longer, easier = (f" (--set {names[0]}=...)" if names else "" for names in (budget, target))
    return f"train longer{longer} or choose an easier target{easier}"


def judge(claim: Claim, effect: Effect) -> Verdict:
    """Return the verdict that an effect's interval supports."""
    low, high = _allowed_range(claim)
    above_low = effect.lower > low or low == -math.inf
    below_high = effect.upper < high or high == math.inf
    if above_low and below_high:
        return Verdict.HELD
    if claim.negligible and -claim.negligible < effect.lower and effect.upper < claim.negligible:
        return Verdict.NO_EFFECT
    if (effect.upper <= low and low != -math.inf) or (effect.lower >= high and high != math.inf):
        return Verdict.DID_NOT_HOLD
    return Verdict.INCONCLUSIVE


def _allowed_range(claim: Claim) -> tuple[float, float]:
    """Return the range of effects that meet the criterion."""
    if claim.relation in ("lower", "decreasing"):
        return -math.inf, 0 - claim.margin  # Unlike negation, this never gives -0.0.
    return (-claim.margin, claim.margin) if claim.relation == "close" else (claim.margin, math.inf)


def _check_effect(claim: Claim, effect: Effect, seeds: int, evidence: str, unit: str) -> Check:
    """Return the verdict on one comparison, with its interval as text."""
    verdict, (low, high) = judge(claim, effect), _allowed_range(claim)
    slack = float(np.nan_to_num(np.fmin(effect.estimate - low, high - effect.estimate)))
    if seeds < MIN_SEEDS:
        return Check(verdict, evidence, f"a verdict needs {MIN_SEEDS} seeds", slack)
    if np.isnan(effect.differences).all():
        why = "no seed reached the target on either side"
        if len(effect.differences):
            why = "values are missing on every seed, as when runs miss their target"
        return Check(verdict, evidence, why, slack)
    if (effect.lower, effect.upper) == (-math.inf, math.inf):
        return Check(verdict, evidence, "too many runs lack a value for an interval", slack)
    text = _describe_effect(claim, effect, unit)
    if verdict is not Verdict.INCONCLUSIVE:
        return Check(verdict, evidence, text, slack)
    # Estimate how many seeds would decide, scaled up for the seeds that gave no difference.
    needed = max(effect.seeds_to_separate(limit) for limit in (low, high) if math.isfinite(limit))
    if claim.negligible and abs(effect.estimate) < claim.negligible:
        nearest_limit = math.copysign(claim.negligible, effect.estimate)
        needed = min(needed, effect.seeds_to_separate(nearest_limit))
    needed = max(needed * seeds / len(effect.differences), seeds + 1)
    return Check(verdict, evidence, text, slack, needed)


def _describe_effect(claim: Claim, effect: Effect, unit: str) -> str:
    """Return text such as "difference 1.2 s (90% interval 0.8 s to 1.6 s)"."""
    if math.isinf(effect.lower) and math.isinf(effect.upper):
        return "every seed agrees"  # The caller has ruled out bounds of opposite signs.
    name = "change" if claim.along else "difference"
    name += "" if claim.factor == 1 else f" (first minus {claim.factor:g} times second)"
    name = name if effect.statistic == "mean" else f"{effect.statistic} {name}"
    values = (effect.estimate, effect.lower, effect.upper)
    center, lower, upper = (format_difference(value, unit) for value in values)
    name += f" {center}" if math.isfinite(effect.estimate) else ""
    span = f"{lower} to {upper}"
    if math.isinf(effect.lower) or math.isinf(effect.upper):
        span = f"{upper} or less" if math.isinf(effect.lower) else f"{lower} or more"
    return f"{name} (90% interval {span})"


def _paired_differences(data: Measurements, claim: Claim, group: Group) -> tuple[Values, str]:
    """Return each seed's difference from the second point or a constant, and a description."""
    values = [data.values(*part_point, claim.measure) for part_point in group]
    if isinstance(claim.than, int | float):
        part, point = group[0]
        text = summarize(data, part, point, claim.measure, spread=False)
        axes = _relevant_axes(data, claim.measure, part, point)
        name = f" ({describe_point(data.study, point, axes)})" if axes else ""
        limit = number(claim.than, data.study.measure(part, claim.measure).unit)
        return values[0] - claim.factor * claim.than, f"was {text}{name} against {limit}"
    count = min(map(len, values))
    first, second = _format_pair(data, claim.measure, *group)
    a, b = values[0][:count], claim.factor * values[1][:count]
    # A seed on which both runs missed the target or diverged favors neither.
    return (a - b)[~(np.isinf(a) & (a == b))], f"was {first} against {second}"


def _trend_changes(data: Measurements, claim: Claim, group: Group) -> tuple[Values, str]:
    """Return each seed's change along a line fitted to the ranks of `along`, and a description."""
    along, (part, _) = claim.along or "", group[0]
    if (axis := axis_of(data.study.parts[part], along)) is None:
        x = [finite_mean(data.values(*part_point, along)) for part_point in group]
    else:
        x = [point[axis] for _, point in group]
        x = list(range(len(x))) if any(isinstance(value, str) for value in x) else x
    ranks = stats.rankdata(x) - (len(x) + 1) / 2  # Centered on zero.
    values = np.array([data.values(*part_point, claim.measure) for part_point in group])
    # Multiply each seed's least-squares slope by the range of ranks. The middle rank is skipped,
    # because 0 times an infinite value is NaN.
    change = (ranks[:, None] * values)[ranks != 0].sum(axis=0) / (ranks @ ranks) * np.ptp(ranks)
    order = np.argsort(x, kind="stable")
    first, last = _format_pair(data, claim.measure, group[order[0]], group[order[-1]])
    return change, f"went from {first} to {last}"


def _relevant_axes(data: Measurements, measure: str, part: str, point: Point) -> list[str]:
    """Return a point's axes, except those along which the measure never changes."""
    values, axes = data.values(part, point, measure), list[str]()
    for axis in point:
        others = select(data.study, {"part": part}, {a: v for a, v in point.items() if a != axis})
        if len(others) < 2 or any((data.values(part, p, measure) != values).any() for p in others):
            axes.append(axis)
    return axes


def _format_pair(data: Measurements, measure: str, *pair: tuple[str, Point]) -> list[str]:
    """Format two means. The second is labeled only with the axes on which it differs."""
    study = data.study
    (first_part, first), (second_part, second) = pair
    if first_part == second_part:
        differing = varying([first, second])
        relevant = {
            *differing,
            *(a for part_point in pair for a in _relevant_axes(data, measure, *part_point)),
        }
        axes = [axis for axis in first if axis in relevant]
        names = [describe_point(study, first, axes), describe_point(study, second, differing)]
    else:
        names = [
            ", ".join(filter(None, [part, describe_point(study, point)])) for part, point in pair
        ]
    return [
        f"{summarize(data, *part_point, measure, spread=False)} ({name})"
        for part_point, name in zip(pair, names, strict=True)
    ]
