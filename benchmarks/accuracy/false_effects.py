"""How often a tuned comparison calls equal rows different, and whether it finds real effects.

    python -m benchmarks.accuracy.false_effects

The equal rows differ only in a factor on the training loss. For SGD, that only rescales the
learning rates, so each "higher" or "lower" is false. A 90% interval allows one in ten. The pairs
share rows, so they are not independent.

The baseline is a coarse grid, whose intervals cover only the seeds. All searches get the same
problems and final seeds.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.nn.functional import cross_entropy

import offbeat
from benchmarks.common import options
from offbeat import Budget, Cluster, Comparison, Method
from offbeat.methods import SGD, AllReduceSGD, AsyncSGD
from offbeat.problems import Digits

SEARCHES: dict[str, dict[str, Any]] = {
    "coarse grid": {"rates": [0.01, 0.03, 0.1, 0.3, 1, 3], "extend": 8},
    "full grid": {"tune": "grid"},
    "race": {"tune": "race"},
}
SCALES = (1.0, 1.25, 1.55, 1.95, 2.45)  # No ratio is a step of the grid, or of a halved grid.
CASES = (  # The method, workers, batch size and metric.
    (AllReduceSGD(), 8, 16, "loss"),
    (AllReduceSGD(), 1, 64, "accuracy"),
    (AsyncSGD(), 8, 32, "loss"),
    (AsyncSGD(), 16, 16, "accuracy"),
)
ONLY_AT_THE_END = 10**9


@dataclass(frozen=True, kw_only=True)
class ScaledDigits(Digits):
    """Trains on `scale` times the loss, but reports the plain loss."""

    scale: float = 1.0

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return self.scale * cross_entropy(outputs, targets)

    def evaluate(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
        accuracy = (outputs.argmax(1) == targets).double().mean().item()
        return {"loss": cross_entropy(outputs, targets).item(), "accuracy": accuracy}


def compare(methods: Sequence[Method], problem: Digits, **settings: Any) -> Comparison:
    with contextlib.redirect_stderr(io.StringIO()):  # Notes on trials that diverge.
        return offbeat.compare_methods(methods, problem, progress=False, **settings)


def equal_rows(
    case: tuple[Method, int, int, str], scales: Sequence[float], settings: dict[str, Any]
) -> tuple[list[str], list[int]]:
    """Tune one row for each scale. Return the verdict of each pair, and each row's trial count."""
    method, workers, batch_size, metric = case
    result = compare(
        [method],
        ScaledDigits(batch_size=batch_size),
        cluster=Cluster(workers=workers),
        varying={"problem.scale": scales},
        target="loss" if metric == "loss" else None,
        evaluate_every=ONLY_AT_THE_END,
        **settings,
    )
    verdicts: list[str] = []
    for scale in scales[:-1]:
        effect = offbeat.effect(result, "problem.scale", on=metric, reference=scale)
        lines = effect.to_dataframe(numeric=True)
        verdicts += lines.verdict[lines["problem.scale"] > scale].tolist()
    return verdicts, [len(entry.trials) for entry in result.entries]


def real_effects(settings: dict[str, Any]) -> list[bool]:
    """Return whether each of three known effects gets the right verdict."""
    alone = {"cluster": Cluster(workers=1), "evaluate_every": ONLY_AT_THE_END} | settings
    delays = compare([SGD()], Digits(), varying={"delay": [0, 8]}, **alone)
    sizes = {"problem.batch_size": [16, 128]}
    batches = compare([SGD()], Digits(), varying=sizes, target="loss", **alone)
    timed = settings | {"tune_for": "time", "target": 0.85}
    straggler = Cluster(workers=8, slow={0: 4.0})
    times = compare([AllReduceSGD(), AsyncSGD()], Digits(), cluster=straggler, **timed)
    return [
        offbeat.effect(result, of, on=on).to_dataframe(numeric=True).verdict.iloc[-1] == expected
        for result, of, on, expected in (
            (delays, "delay", "accuracy", "lower"),
            (batches, "problem.batch_size", "loss", "higher"),
            (times, "method", "seconds_to_target", "lower"),
        )
    ]


def measure(search: dict[str, Any], *, quick: bool) -> dict[str, float]:
    """Return one search's row of the table. A quick run has one pair, and no real effects."""
    settings = search | {"budget": Budget(epochs=10), "seeds": range(10)}
    cases, scales = CASES, SCALES
    if quick:
        settings |= {"budget": Budget(samples=64), "seeds": [0], "tuning_seeds": [1], "extend": 0}
        cases, scales = CASES[1:2], SCALES[:2]
    verdicts: list[str] = []
    trials: list[int] = []
    for case in cases:
        of_pairs, of_rows = equal_rows(case, scales, settings)
        verdicts += of_pairs
        trials += of_rows
    found = [] if quick else real_effects(settings)
    return {
        "false verdicts": sum(verdict in ("higher", "lower") for verdict in verdicts),
        "equal pairs": len(verdicts),
        "effects found": sum(found),
        "real effects": len(found),
        "trials per row": sum(trials) / len(trials),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    asked = options.parser(__doc__).parse_args(arguments)
    print("| Search | False verdicts | Real effects found | Trials per row |\n|---|---|---|---|")
    rows: dict[str, dict[str, float]] = {}
    for name, search in SEARCHES.items():
        row = rows[name] = measure(search, quick=asked.quick)
        print(
            f"| {name} | {row['false verdicts']} of {row['equal pairs']} "
            f"| {row['effects found']} of {row['real effects']} | {row['trials per row']:.0f} |",
            flush=True,
        )
    options.write(rows, asked.out)


if __name__ == "__main__":
    main()
