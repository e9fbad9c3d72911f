"""The time at which a run reaches a target."""

from __future__ import annotations

from collections.abc import Sequence

HOLD_EVALUATIONS = 3
"""The number of consecutive evaluations that must meet a target, so that a spike does not count."""


def sustained_scores(scores: Sequence[float], hold: int = HOLD_EVALUATIONS) -> list[float]:
    """Return the minimum of each score and the next `hold - 1`, or fewer near the end."""
    return [min(scores[k : k + hold]) for k in range(len(scores))]


def time_to_target(
    times: Sequence[float],
    scores: Sequence[float],
    target: float,
    *,
    hold: int = HOLD_EVALUATIONS,
    interpolate: bool = False,
    stopped: int | None = None,
) -> float | None:
    """Return the time at which the scores first rise to the target, or None if they never do.

    Args:
        times: the time of each evaluation, or any other quantity to report at the target.
        scores: the metric at each evaluation, negated if lower is better.
        hold: the number of consecutive evaluations that must meet the target. Fewer suffice at
            the end of the run.
        interpolate: whether to interpolate linearly from the preceding evaluation.
        stopped: the number of evaluations after which the run was told to stop. Steps in progress
            then finish, which can move the metric back across the target.
    """
    if hold < 1:
        raise ValueError(f"hold is {hold!r:.200}; it must be at least 1")
    # Treat the stop as the end of the run, so that later scores cannot undo a target met before it.
    end = len(scores) if stopped is None else stopped
    held = sustained_scores(scores[:end], hold) + sustained_scores(scores[end:], hold)
    k = next((k for k, score in enumerate(held) if score >= target), None)
    if k is None:
        return None
    if k == 0 or not interpolate:
        return times[k]
    last_time, last_score = times[k - 1], scores[k - 1]
    return last_time + (times[k] - last_time) * (target - last_score) / (scores[k] - last_score)
