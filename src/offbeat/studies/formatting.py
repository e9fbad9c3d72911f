"""Format a study's measured values and settings for the sentences and tables of its report."""

from __future__ import annotations

import math
import re
from collections import Counter
from pathlib import PurePath

import numpy as np
from numpy.typing import NDArray

from ..charts.summary import Summary
from ..runs.outcome import summarize_labels
from ..util.call_syntax import call_to_config, is_call
from ..util.credentials import hide_credentials
from ..util.labels import label
from .measures import Measurements
from .schema import Point, Settings


def number(value: float, unit: str = "", digits: int = 3) -> str:
    """Format a number to `digits` significant digits, with its unit. "%" multiplies it by 100."""
    value = 100 * value if unit == "%" else value
    # Write 12345 as "12,345" instead of "1.23e+04".
    text = f"{value:,.0f}" if 10**digits - 0.5 <= abs(value) < 1e9 else f"{value:.{digits}g}"
    if abs(value) < 10 ** (digits - 1) and not math.isclose(float(text), value):
        text = f"{value:#.{digits}g}".rstrip(".")  # Keep the trailing zeros of a rounded value.
    return f"{text} {unit}" if unit[:1].isalpha() else f"{text}{unit}"


def finite_mean(values: NDArray[np.float64]) -> float:
    """Return the mean of the finite values, or NaN if there are none."""
    return Summary(values).finite.mean


def problem_text(settings: Settings) -> str:
    """Return a short name for the problem: that of its data file, or else of its class or function.

    The setting is either text, such as "CSV(path=data/cars.csv)" or "mine.py:make", or a
    `GivenProblem` that wraps an object.
    """
    setting = settings["problem"]
    arguments = vars(setting.problem) if hasattr(setting, "problem") else {}
    if isinstance(setting, str) and is_call(setting):
        arguments = call_to_config(setting).get("init_args", {})
    for name in ("path", "text", "train"):  # The arguments that can name a data file.
        path = settings.get(f"problem.{name}", arguments.get(name))
        if isinstance(path, str | PurePath):
            return PurePath(hide_credentials(str(path))).name or str(path)
    if isinstance(setting, str):
        # "mine.py:make" becomes "make".
        return re.sub(r"^[^()]*\.py:", "", hide_credentials(setting))
    # Name an object after the function that builds its model, unless that is a lambda.
    problem = getattr(setting, "problem", setting)
    factory = getattr(problem, "model_factory", None)
    factory_name = getattr(factory, "__name__", "")
    return factory_name if factory_name.isidentifier() else type(problem).__name__


def setup_caption(data: Measurements, part: str) -> str:
    """Return a caption that gives a part's problem, cluster, partition, shortfalls and seeds."""
    cells = [run.cell for run in data.all_runs() if run.cell.part == part]
    is_training = cells[0].runner in ("simulation", "processes")
    defaults = {"problem": "Digits", "partition": "IID"} if is_training else {}
    all_settings = [defaults | cell.settings for cell in cells]
    sentences: list[str] = []
    for key in ("problem", "cluster", "workers", "partition"):
        with_key = [settings for settings in all_settings if key in settings]
        texts = (problem_text(each) if key == "problem" else label(each[key]) for each in with_key)
        names = list(dict.fromkeys(texts))
        if 0 < len(names) <= 4:  # Omit a setting that has too many values to list.
            is_simulated_workers = key == "workers" and cells[0].runner == "simulation"
            heading = "Simulated workers" if is_simulated_workers else key
            sentences.append(f"{heading.capitalize()}: {' or '.join(names)}.")
    if shortfall_text := shortfalls(data, part):
        sentences.append(f"{shortfall_text}.")
    seeds = len(data.study.seeds_of(part))
    if seeds > 1:
        sentences.append(f"Mean ± standard deviation over {seeds} seeds.")
    return " ".join(sentences)


def shortfalls(data: Measurements, part: str) -> str:
    """Count the runs of a part that fell short, as in "Of 12 runs, 3 missed the target"."""
    labels = [data.shortfall(run) for run in data.all_runs() if run.cell.part == part]
    counts = [f"{count} {text}" for text, count in Counter(filter(None, labels)).items()]
    noun = "runs" if len(labels) > 1 else "run"
    return f"Of {len(labels)} {noun}, {' and '.join(counts)}" if counts else ""


def format_difference(value: float, unit: str) -> str:
    """Format a difference, in points if the unit is percent."""
    if unit != "%":
        return number(value, unit)
    points = number(100 * value)
    return f"{points} point" if points in ("1", "-1") else f"{points} points"


def summarize(
    data: Measurements, part: str, point: Point, measure: str, *, spread: bool = True
) -> str:
    """Format a mean over seeds with its `spread`, as in "1.20 s ± 0.31 [1 of 3 diverged]"."""
    unit = data.study.measure(part, measure).unit
    values = data.values(part, point, measure)
    remarks: list[str | None] = []
    for run, value in zip(data.runs(part, point), values, strict=True):
        if math.isfinite(value):
            remarks.append(run.record.shortfall)
        elif run.record.status != "ok":
            remarks.append(run.record.status)
        else:
            remarks.append((data.shortfall(run) or "n/a") if math.isnan(value) else "not reached")
    finite = Summary(values).finite
    if not finite.values:
        return " or ".join(dict.fromkeys(filter(None, remarks)))
    text = number(finite.mean, unit)
    if spread and finite.deviation > 1e-9 * abs(finite.values[0]):
        text += f" ± {number(finite.deviation * (100 if unit == '%' else 1), digits=2)}"
    return f"{text} [{counts}]" if (counts := summarize_labels(remarks)) else text
