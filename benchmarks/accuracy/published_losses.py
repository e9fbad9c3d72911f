"""Fit the loss estimate of `offbeat plan`, and check it on each source that the fit leaves out.

    python -m benchmarks.accuracy.published_losses --write

`--write` also copies the results of the `communication` study that apply to small models.
docs/how-to/plan.md describes the model and the sources.
"""

from __future__ import annotations

import argparse
import math
import statistics
import tomllib
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

import numpy as np
from scipy.optimize import least_squares

from offbeat.planning.loss import EVIDENCE_FILE, Fit
from offbeat.studies import StudyResult, load_results
from offbeat.studies.grid import select
from offbeat.studies.runners import runner_named

QUANTILE = 0.95
"""The share of the fitted results that the range contains. Other sources deviate more."""

ARMS = ("DiLoCo", "Default DiLoCo", "Streaming DiLoCo")
OUTER = ("outer_lr", "outer_momentum", "outer_warmup", "mixing")


@dataclass(frozen=True)
class Result:
    source: str
    parameters: float
    workers: int
    local_steps: int
    four_bits: bool
    gap: float

    def predicted(self, fit: Fit) -> tuple[float, float, float]:
        return fit.gaps(self.parameters, self.workers, self.local_steps, self.four_bits)

    def is_covered(self, fit: Fit) -> bool:
        low, _, high = self.predicted(fit)
        return low <= self.gap <= high


def results() -> list[Result]:
    found = []
    for name, source in tomllib.loads(EVIDENCE_FILE.read_text(encoding="utf-8"))["sources"].items():
        for run in source["runs"]:
            settings = run["workers"], run["local_steps"], run.get("four_bits", False)
            baselines = source["data_parallel"][run["inner"]]
            for size, loss, base in zip(source["millions"], run["loss"], baselines, strict=True):
                if not math.isnan(loss):
                    found.append(Result(name, size * 1e6, *settings, loss / base - 1))
    return found


def fitted(known: Sequence[Result]) -> Fit:
    """Fit the gap and its spread at 30 local steps, and the widening on the longer periods."""
    short = [result for result in known if result.local_steps <= 30]
    long = [result for result in known if result.local_steps > 30]

    def errors(values: Sequence[float]) -> list[float]:
        return [100 * (result.predicted(Fit(*values))[1] - result.gap) for result in short]

    bounds = [0, -1, 0.1, -0.1], [0.1, 1, 4, 0.1]
    fit = Fit(*least_squares(errors, [0.01, 0, 1, 0], bounds=bounds).x.tolist())

    def excess(result: Result, unit: Fit) -> float:
        _, gap, high = result.predicted(unit)
        return (result.gap - gap) / (high - gap)

    spread = np.quantile([abs(excess(r, replace(fit, spread=1))) for r in short], QUANTILE)
    # Compression is left out here, so that the whole excess is charged to the local steps.
    rises = [excess(replace(r, four_bits=False), replace(fit, widening=1)) for r in long]
    fit = replace(fit, spread=float(spread), widening=max(0.0, statistics.fmean(rises or [0])))
    return Fit(**{name: float(f"{value:.3g}") for name, value in asdict(fit).items()})


def held_out_table(known: Sequence[Result]) -> list[str]:
    """Return a Markdown table in which each source is predicted by a fit to the others."""
    sources = dict.fromkeys(result.source for result in known)
    fits = {name: fitted([r for r in known if r.source != name]) for name in sources}
    groups = {name: [r for r in known if r.source == name] for name in sources} | {"All": known}

    def covered(group: Sequence[Result]) -> str:
        count = sum(result.is_covered(fits[result.source]) for result in group)
        return f"{count} of {len(group)} ({count / len(group):.0%})"

    lines = [
        "| Left out | In the range | With 2 or more workers | Median width | Worst error |",
        "|---|---|---|---|---|",
    ]
    for name, group in groups.items():
        ranges = [(r.gap, *r.predicted(fits[r.source])) for r in group]
        width = statistics.median(high - low for _, low, _, high in ranges)
        worst = max(abs(expected - gap) for gap, _, expected, _ in ranges)
        counts = f"{covered(group)} | {covered([r for r in group if r.workers > 1])}"
        lines.append(f"| {name} | {counts} | {100 * width:.1f} | {100 * worst:.1f} |")
    return lines


def benchmark_section(study: StudyResult) -> str:
    """Return the TOML tables with the DiLoCo family's test losses in the `communication` study."""
    names = "loss", "gap", "step_ratio"
    design = study.study.settings["let"]

    def over_seeds(values: Sequence[float]) -> list[float]:
        return [float(f"{pick(values):.3g}") for pick in (min, statistics.fmean, max)]

    lines = [
        "[benchmark]",
        f"parameters = {study.data.value(study.data.all_runs()[0], 'parameters'):.0f}",
        f"workers = {design['group']}",
        f"local_steps = {design['local_steps']}",
    ]
    for point in select(study.study, {"part": "main"}):
        if point["arm"] not in ARMS:
            continue
        settings = study.data.runs("main", point)[0].cell.settings
        method = runner_named("simulation").build(settings).method
        present = [name for name in OUTER if hasattr(method, name)]
        outer = ", ".join(f"{name} = {getattr(method, name)}" for name in present)
        loss, gap, ratio = (study.data.values("main", point, name) for name in names)
        lines += [
            "\n[[benchmark.runs]]",
            f'method = "{type(method).__name__}"',
            f'inner = "{point["inner"]}"',
            f"outer = {{ {outer} }}",
            f"gap = {over_seeds(list(gap / (loss - gap)))}",
            f"steps = {over_seeds(list(ratio))}",
        ]
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="Store the fit in the data file.")
    options = parser.parse_args()
    known = results()
    section = "".join(f"{name} = {value}\n" for name, value in asdict(fitted(known)).items())
    print(section, *held_out_table(known), sep="\n")
    if options.write:
        data, title, _ = EVIDENCE_FILE.read_text(encoding="utf-8").partition("[fit]\n")
        benchmark = benchmark_section(load_results("communication"))
        EVIDENCE_FILE.write_text(f"{data}{title}{section}\n{benchmark}", encoding="utf-8")


if __name__ == "__main__":
    main()
