"""The metrics recorded at each evaluation."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

GAP = "generalization_gap"
"""`loss` minus `train_loss` without the penalty. It is derived on reading, unless it is stored."""
PENALTY = "training_penalty"
"""The part of `train_loss` that is the problem's penalty. Only a run with a penalty records it."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Metrics:
    """One evaluation. Read any metric as `row[name]`; unavailable values are NaN.

    `row["generalization_gap"]` is `loss` minus `train_loss` without the problem's penalty, unless
    `extra` has a metric of that name.

    With a penalty, `train_loss` includes it, and "training_penalty" is its share. With an optimum,
    "suboptimality" is the loss on the whole training set, including the penalty, minus its value
    there. Rounding can make it slightly negative, and a clearly negative value gets a note.

    A method's own metric is the mean of the nodes' latest values, or NaN before the first. A metric
    whose name is that of a built-in column gets the prefix "problem_" or "method_".

    Args:
        seconds: virtual or wall-clock time since the start.
        samples: samples processed by all workers.
        steps: gradients applied by all nodes.
        loss: mean loss on the evaluated split.
        accuracy: accuracy on the evaluated split, from 0 to 1.
        consensus: root mean square distance of the workers' parameters from their mean. Under
            push-sum, those are x / w.
        bytes: bytes sent.
        epoch: `samples` divided by the size of the training set.
        train_loss: mean loss on a fixed sample of the training set, in eval mode.
        train_accuracy: accuracy on that sample.
        parameter_norm: Euclidean norm of the trainable parameters.
        distance_from_start: Euclidean distance from the initial parameters.
        distance_to_optimum: Euclidean distance from `problem.optimum()`, if defined.
        extra: the problem's own metrics, such as perplexity.
    """

    seconds: float
    samples: int
    steps: int
    loss: float
    accuracy: float
    consensus: float
    bytes: int
    epoch: float = math.nan
    train_loss: float = math.nan
    train_accuracy: float = math.nan
    parameter_norm: float = math.nan
    distance_from_start: float = math.nan
    distance_to_optimum: float = math.nan
    extra: Mapping[str, float] = field(default_factory=dict[str, float])

    def as_dict(self) -> dict[str, float]:
        """Return all metrics, in the column order of metrics.csv."""
        return {**{name: getattr(self, name) for name in COLUMNS}, **self.extra}

    @classmethod
    def from_dict(cls, row: Mapping[str, Any]) -> Metrics:
        """Invert `as_dict`. Values may be strings, and None means NaN."""
        values: dict[str, Any] = {}
        for name, value in row.items():
            convert = int if name in _INTEGER_COLUMNS else float
            values[name] = math.nan if value is None else convert(value)
        known = {name: values.pop(name) for name in COLUMNS if name in values}
        return cls(**known, extra=values)

    def __getitem__(self, name: str) -> float:
        if name not in self:
            raise KeyError(f"no metric {name!r}; choose from {', '.join(self.as_dict())}")
        return self.get(name)

    def __contains__(self, name: str) -> bool:
        return name in COLUMNS or name in self.extra or name == GAP

    def get(self, name: str, default: float = math.nan) -> float:
        """Return the metric `name`, or `default` if there is none."""
        if name == GAP:
            default = derived_gap(self.as_dict())
        return getattr(self, name) if name in COLUMNS else self.extra.get(name, default)

    def __eq__(self, other: object) -> bool:
        return self._non_nan() == other._non_nan() if isinstance(other, Metrics) else False

    def __hash__(self) -> int:
        return hash(self._non_nan())

    def _non_nan(self) -> frozenset[tuple[str, float]]:
        return frozenset((name, x) for name, x in self.as_dict().items() if not math.isnan(x))


COLUMNS = [f.name for f in fields(Metrics) if f.name != "extra"]
"""The columns of metrics.csv that precede the problem's own."""
REQUIRED_COLUMNS = COLUMNS[: COLUMNS.index("epoch")]
"""The columns that every version has written."""
_INTEGER_COLUMNS = ("samples", "steps", "bytes")
_MAXIMIZED = re.compile(
    r"(acc|accuracy|top|bleu|chrf|rougel?|f1|auc|auroc|ap|map|m?iou|dice|precision|recall|r2|psnr"
    r"|ssim|ndcg|mrr|mcc|correlation|reward|score)\d*"
)
_MINIMIZED = re.compile(r"loss|error|err|brier|mae|r?mse|perplexity|suboptimality")
_OWN_MEASURES = (*COLUMNS, PENALTY, GAP, "gradient_norm", "learning_rate")


def derived_gap(columns: Mapping[str, float]) -> float:
    return columns["loss"] - (columns["train_loss"] - columns.get(PENALTY, 0.0))


def making_room(columns: Mapping[str, float], names: Collection[str]) -> dict[str, float]:
    """Return the columns of an evaluation, before the user's metrics of these names are added.

    If one is named like the penalty, it gets that column, and the gap is stored instead.
    """
    if PENALTY not in names or GAP in columns:
        return dict(columns)
    others = {name: value for name, value in columns.items() if name != PENALTY}
    return others if GAP in names else others | {GAP: derived_gap(columns)}


def ceiling_of(name: str) -> float | None:
    """Return a metric's upper bound, judging by its name: 1 for accuracy or F1, and else None."""
    is_fraction = higher_is_better(name) and not re.search("bleu|chrf|psnr|reward", name.lower())
    return 1 if is_fraction else None


def available_metrics(rows: Iterable[Metrics]) -> list[str]:
    """Return the metrics that a user can name: the recorded columns, and the derived one."""
    names = (n for row in rows for n in (*row.as_dict(), GAP) if not math.isnan(row.get(n)))
    return list(dict.fromkeys(names))


def advice_on_computing(name: str) -> str:
    """Return a clause on how to compute an unrecorded metric after training, or "" if built in."""
    if name in COLUMNS or name == GAP:
        return ""
    return "; to compute a new metric of the final models, use offbeat.analyze(..., metrics=...)"


def advice_on_missing(name: str, available: Iterable[str]) -> str:
    """Return what to do about a metric that was not recorded."""
    advice = f"choose from {', '.join(available)}"
    if name in ("accuracy", "train_accuracy"):
        advice += "; if your class labels have shape (N, 1), flatten them to get an accuracy"
    return advice


def higher_is_better(name: str) -> bool:
    """Return whether a metric should be maximized, judging by the words in its name.

    Accuracy, BLEU, F1, AUC, R2, "score" and similar are maximized, unless the name also contains
    "loss" or "error". All other metrics are minimized.
    """
    words = _words(name)
    return not words & {"loss", "error", "err", "brier"} and any(map(_MAXIMIZED.fullmatch, words))


def has_known_direction(name: str) -> bool:
    """Return whether `higher_is_better` recognizes a name, instead of assuming that lower is."""
    is_minimized = name in _OWN_MEASURES or any(map(_MINIMIZED.fullmatch, _words(name)))
    return is_minimized or higher_is_better(name)


def _words(name: str) -> set[str]:
    return set(re.findall(r"[a-z0-9]+", name.lower()))
