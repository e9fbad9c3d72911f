"""The methods, experiment and result type shared by all scenarios."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from offbeat.cluster import Cluster, Constant
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.methods import METHODS, SGD
from offbeat.problems import Digits
from offbeat.testing import small_experiment
from offbeat.testing.observed import ObservedRun
from tests.support.leaks import Resources

WORKERS = 4
SAMPLES = 6_400
LONG = 32_000
"""The budget, in samples, of a run that a worker joins late."""
BRIEF = 0.6
"""The budget of a time-limited run, in seconds."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The options shared by all scenarios.

    Args:
        only: names of methods; all if not given.
        runs: kills per method. Slow scenarios use `few` instead.
        deadline: seconds after which a run counts as hung.
        earlier: saved outcomes, whose jobs `launch` skips.
    """

    only: tuple[str, ...] | None
    runs: int
    seed: int
    deadline: float
    earlier: tuple[Outcome, ...] = ()

    @property
    def few(self) -> int:
        """The number of runs of a slow scenario."""
        return max(2, self.runs // 5)

    def chosen(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if self.only is None or name in self.only]


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result of one run of a scenario.

    Args:
        what: the injected fault.
        done: whether the fault occurred before the run ended.
        wrong: one message per failed check.
        details: measurements of the scenario.
    """

    part: str
    method: str
    what: str
    done: bool
    seconds: float
    wrong: list[str]
    details: dict[str, Any] = field(default_factory=dict[str, Any])


def observed(part: str, method: str, what: str, carry: Callable[[Path], ObservedRun]) -> Outcome:
    """Run a scenario in a temporary directory, then check its result and look for leaks."""
    before, began = Resources.now(), time.monotonic()
    done = False
    with tempfile.TemporaryDirectory(prefix="offbeat-chaos-", dir="/tmp") as folder:
        try:
            run = carry(Path(folder))
            wrong, done, seconds = run.wrong(), run.struck, run.seconds
        except Exception as error:
            wrong, seconds = [f"{type(error).__name__}: {error}"], time.monotonic() - began
    wrong += before.leaks()
    return Outcome(part=part, method=method, what=what, done=done, seconds=seconds, wrong=wrong)


def experiment(name: str, budget: Budget | int = SAMPLES) -> Experiment:
    """Return an experiment with the named method. An integer budget counts samples."""
    return small_experiment(
        METHODS[name](),
        problem=Digits(),
        # Injected compute times give every worker its share, even on a busy machine.
        cluster=Cluster(workers=WORKERS, compute=Constant(seconds=0.002)),
        inject=True,
        budget=budget if isinstance(budget, Budget) else Budget(samples=budget),
        lr=0.05,
    )


def survivors() -> list[str]:
    """Return the communicating methods that tolerate the loss of a worker."""
    return [name for name, m in METHODS.items() if m.survives_loss and m is not SGD]


def with_servers() -> list[str]:
    return [name for name, method in METHODS.items() if method().server_count]


def lossless() -> list[str]:
    return [name for name, method in METHODS.items() if not method.survives_loss]


def synchronous() -> list[str]:
    """Return the methods whose result does not depend on timing if no worker is lost."""
    return [name for name, method in METHODS.items() if method.synchronous and method is not SGD]


def table(outcomes: Iterable[Outcome]) -> str:
    lines = [f"{'part':10} {'method':28} {'runs':>5} {'struck':>6} {'wrong':>5} {'longest':>8}"]
    groups: dict[tuple[str, str], list[Outcome]] = {}
    for outcome in outcomes:
        groups.setdefault((outcome.part, outcome.method), []).append(outcome)
    for (part, method), some in groups.items():
        struck, wrong = sum(o.done for o in some), sum(bool(o.wrong) for o in some)
        longest = max(o.seconds for o in some)
        lines.append(f"{part:10} {method:28} {len(some):5} {struck:6} {wrong:5} {longest:6.1f} s")
    return "\n".join(lines)
