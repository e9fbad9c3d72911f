"""Decide claims from differences that are paired by seed."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum

import numpy as np
from numpy.typing import NDArray
from scipy import stats

from .formatting import number, summarize
from .grid import axis_of, describe, select, varying
from .measures import Measurements
from .schema import Claim, Point, Study, StudyError

CONFIDENCE = 0.95
"""One-sided, so intervals cover 90%."""
MIN_SEEDS = 3


class Verdict(StrEnum):
    """The outcome of a claim, from worst to best."""

    DID_NOT_HOLD = "did not hold"
    INCONCLUSIVE = "inconclusive"
    HELD = "held"


@dataclass(frozen=True)
class Check:
    """One comparison of a claim. `slack` is the mean distance by which it meets the criterion."""

    verdict: Verdict
    evidence: str
    interval: str
    slack: float


@dataclass(frozen=True)
class Finding:
    """A claim with its comparisons. It holds only if all of them do."""

    claim: str
    criterion: str
    checks: list[Check]

    @property
    def weakest(self) -> Check:
        """The comparison that is least favorable to the claim."""
        return min(self.checks, key=lambda check: (list(Verdict).index(check.verdict), check.slack))

    @property
    def verdict(self) -> Verdict:
        return self.weakest.verdict

    @property
    def sentence(self) -> str:
        """The verdict, the claim and the numbers that decided it."""
        evidence = self.weakest.evidence
        if len(self.checks) > 1:
            held = sum(check.verdict is Verdict.HELD for check in self.checks)
            count = len(self.checks)
            evidence += f" in the weakest of {count} comparisons"
            evidence += f", of which {held} held" if held < count else ""
        return f"{self.verdict.capitalize()}: “{self.claim.rstrip('.')}”; {evidence}."


def interval(differences: NDArray[np.float64]) -> tuple[float, float]:
    """Return Student's t interval of the mean, or NaNs if the data cannot support one.

    With infinite differences it is their range, so that all seeds must agree.
    """
    count = len(differences)
    if count < MIN_SEEDS or np.isnan(differences).any():
        return math.nan, math.nan
    if np.isinf(differences).any():
        return differences.min(), differences.max()
    half = float(stats.t.ppf(CONFIDENCE, count - 1)) * differences.std(ddof=1) / math.sqrt(count)
    return differences.mean() - half, differences.mean() + half


def comparisons(study: Study, claim: Claim) -> list[list[tuple[str, Point]]]:
    """Return the parts and points of each comparison: one, a pair, or those of a trend."""
    part, found = study.part_of(claim.of), select(study, claim.of)
    if isinstance(claim.than, dict):
        than = {"part": part} | claim.than
        pairs = [[(part, p), (than["part"], q)] for p in found for q in select(study, than, p)]
        if pairs := [pair for pair in pairs if pair[0] != pair[1]]:
            return pairs
        raise StudyError("`of` and `than` select the same runs")
    if claim.along is None:
        return [[(part, point)] for point in found]
    axis = axis_of(study.parts[part], claim.along) or "arm"
    groups: dict[str, list[tuple[str, Point]]] = {}
    for point in found:
        groups.setdefault(repr(point | {axis: None}), []).append((part, point))
    if any(len(group) < 2 for group in groups.values()):
        raise StudyError(f"a trend along {claim.along} needs two or more values of {axis}")
    return list(groups.values())


def decide(data: Measurements, claim: Claim) -> Finding:
    """Apply a claim's criterion to the data."""
    compare = _compare if claim.along is None else _trend
    measure = data.study.measure(data.study.part_of(claim.of), claim.measure)
    low, high = {
        "lower": (-math.inf, 0 - claim.margin),
        "decreasing": (-math.inf, 0 - claim.margin),
        "close": (-claim.margin, claim.margin),
    }.get(claim.relation, (claim.margin, math.inf))
    checks: list[Check] = []
    for group in comparisons(data.study, claim):
        with np.errstate(invalid="ignore"):
            differences, evidence = compare(data, claim, group)
            slack = float(np.fmin(differences.mean() - low, high - differences.mean()))
        lower, upper = interval(differences)
        text = f"{number(lower, measure.unit)} to {number(upper, measure.unit)}"
        evidence = f"{measure.label} {evidence}"
        if math.isnan(lower):
            verdict = Verdict.INCONCLUSIVE
            text = "too few seeds" if len(differences) < MIN_SEEDS else "missing values"
            if len(differences) < MIN_SEEDS:
                evidence += f" [a verdict needs {MIN_SEEDS} seeds]"
            elif "n/a" in evidence:
                evidence += " [n/a: the problem lacks this metric, or a target was not reached]"
        elif (lower > low or low == -math.inf) and (upper < high or high == math.inf):
            verdict = Verdict.HELD
        elif upper <= low != -math.inf or lower >= high != math.inf:
            verdict = Verdict.DID_NOT_HOLD
        else:
            verdict = Verdict.INCONCLUSIVE
        checks.append(Check(verdict, evidence, text, 0 if math.isnan(slack) else slack))
    limits = [
        f"{side} {number(limit, measure.unit)}"
        for side, limit in (("above", low), ("below", high))
        if math.isfinite(limit)
    ]
    if claim.along is None:
        times = "" if claim.factor == 1 else f"{claim.factor:g} times "
        quantity = f"The first value minus {times}the second"
    else:
        quantity = "The fitted change from the first value to the last"
    return Finding(claim.claim, f"{quantity} is {' and '.join(limits)}.", checks)


def _compare(
    data: Measurements, claim: Claim, group: list[tuple[str, Point]]
) -> tuple[NDArray[np.float64], str]:
    values = [data.values(*member, claim.measure) for member in group]
    if isinstance(claim.than, int | float):
        part, point = group[0]
        text = summarize(data, part, point, claim.measure, spread=False)
        name = f" ({describe(data.study, point)})" if point else ""
        limit = number(claim.than, data.study.measure(part, claim.measure).unit)
        return values[0] - claim.factor * claim.than, f"was {text}{name} against {limit}"
    count = min(map(len, values))
    first, second = _contrast(data, claim.measure, *group)
    return values[0][:count] - claim.factor * values[1][:count], f"was {first} against {second}"


def _trend(
    data: Measurements, claim: Claim, group: list[tuple[str, Point]]
) -> tuple[NDArray[np.float64], str]:
    """Fit a line against the rank of `along`, separately for each seed."""
    along = claim.along or ""
    if (axis := axis_of(data.study.parts[group[0][0]], along)) is None:
        x = [data.values(*member, along).mean() for member in group]
    else:
        x = [point[axis] for _, point in group]
        x = list(range(len(x))) if any(isinstance(value, str) for value in x) else x
    ranks = stats.rankdata(x) - (len(x) + 1) / 2
    values = np.array([data.values(*member, claim.measure) for member in group])
    change = (ranks[:, None] * values)[ranks != 0].sum(axis=0) / (ranks @ ranks) * np.ptp(ranks)
    order = np.argsort(x, kind="stable")
    first, last = _contrast(data, claim.measure, group[order[0]], group[order[-1]])
    return change, f"went from {first} to {last}"


def _contrast(data: Measurements, measure: str, *pair: tuple[str, Point]) -> list[str]:
    """Format two means. The second is labelled only with what distinguishes it."""
    study = data.study
    if pair[0][0] == pair[1][0]:
        first, second = (point for _, point in pair)
        names = [describe(study, first), describe(study, second, varying([first, second]))]
    else:
        names = [", ".join(filter(None, [part, describe(study, point)])) for part, point in pair]
    return [
        f"{summarize(data, *member, measure, spread=False)} ({name})"
        for member, name in zip(pair, names, strict=True)
    ]
