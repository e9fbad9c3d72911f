"""Format measured values for sentences and tables."""

from __future__ import annotations

import math
import re
from collections import Counter
from pathlib import PurePath

import numpy as np
from numpy.typing import NDArray

from ..charts.summary import Summary
from ..experiments.outcome import tally
from ..util.call_syntax import config_of, is_call
from ..util.labels import label
from .measures import Measurements
from .schema import Point, Settings


def number(value: float, unit: str = "", digits: int = 3) -> str:
    """Format a number with its unit. The unit "%" multiplies it by 100."""
    value = 100 * value if unit == "%" else value
    text = f"{value:,.0f}" if 10**digits - 0.5 <= abs(value) < 1e9 else f"{value:.{digits}g}"
    if abs(value) < 10 ** (digits - 1) and not math.isclose(float(text), value):
        text = f"{value:#.{digits}g}".rstrip(".")  # Trailing zeros of a rounded value count.
    return f"{text} {unit}" if unit[:1].isalpha() else f"{text}{unit}"


def finite_mean(values: NDArray[np.float64]) -> float:
    """Return the mean of the finite values, or NaN if there are none."""
    return Summary(values).finite.mean


def problem_text(settings: Settings) -> str:
    """Return the name of the problem's data file, or else that of its class or function."""
    setting = settings["problem"]
    fields = vars(setting.problem) if hasattr(setting, "problem") else {}
    if isinstance(setting, str) and is_call(setting):
        fields = config_of(setting).get("init_args", {})
    for name in ("path", "text", "train"):
        if isinstance(path := settings.get(f"problem.{name}", fields.get(name)), str | PurePath):
            return PurePath(path).name or str(path)
    if isinstance(setting, str):
        return re.sub(r"^[^()]*\.py:", "", setting)
    problem = getattr(setting, "problem", setting)
    name = getattr(getattr(problem, "model_factory", None), "__name__", "")
    return name if name.isidentifier() else type(problem).__name__


def setup_of(data: Measurements, part: str) -> str:
    """Describe a part's problem, cluster and partition, omitting any with over four values."""
    cells = [run.cell for run in data.all_runs() if run.cell.part == part]
    is_training = cells[0].runner in ("simulation", "processes")
    defaults = {"problem": "Digits", "partition": "IID"} if is_training else {}
    sentences: list[str] = []
    for key in ("problem", "cluster", "workers", "partition"):
        given = [own for cell in cells if key in (own := defaults | cell.settings)]
        texts = (problem_text(own) if key == "problem" else label(own[key]) for own in given)
        names = list(dict.fromkeys(texts))
        if 0 < len(names) <= 4:
            kind = (
                "Simulated workers" if (key, cells[0].runner) == ("workers", "simulation") else key
            )
            sentences.append(f"{kind.capitalize()}: {' or '.join(names)}.")
    if short := shortfalls(data, part):
        sentences.append(f"{short}.")
    seeds = len(data.study.seeds_of(part))
    return " ".join(sentences + [f"Mean ± standard deviation over {seeds} seeds."] * (seeds > 1))


def shortfalls(data: Measurements, part: str) -> str:
    """Count the runs of a part that fell short, as in "Of 12 runs, 3 missed the target"."""
    labels = [data.shortfall(run) for run in data.all_runs() if run.cell.part == part]
    counts = [f"{count} {text}" for text, count in Counter(filter(None, labels)).items()]
    return f"Of {len(labels)} run{'s' * (len(labels) > 1)}, {' and '.join(counts)}" * bool(counts)


def summarize(
    data: Measurements, part: str, point: Point, measure: str, *, spread: bool = True
) -> str:
    """Format the mean over seeds, and count the runs that have no value or that fell short."""
    unit = data.study.measure(part, measure).unit
    values = data.values(part, point, measure)
    marks: list[str | None] = []
    for run, value in zip(data.runs(part, point), values, strict=True):
        if math.isfinite(value):
            marks.append(run.record.shortfall)
        elif run.record.status != "ok":
            marks.append(run.record.status)
        else:
            marks.append((data.shortfall(run) or "n/a") if math.isnan(value) else "not reached")
    finite = Summary(values).finite
    if not finite.values:
        return " or ".join(dict.fromkeys(filter(None, marks)))
    text = number(finite.mean, unit)
    if spread and finite.deviation > 1e-9 * abs(finite.values[0]):
        text += f" ± {number(finite.deviation * (100 if unit == '%' else 1), digits=2)}"
    return f"{text} [{counts}]" if (counts := tally(marks)) else text
