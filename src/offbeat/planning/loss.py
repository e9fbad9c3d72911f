"""Estimate the DiLoCo family's loss gap to DDP, and the additional steps that close it.

Estimates come from published pretraining runs. For a tiny model, they come from offbeat's own
`communication` benchmark instead. Both are in published_losses.toml, and the code calls them the
evidence.
"""

from __future__ import annotations

import functools
import math
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from ..cluster import Cluster
from ..compression import E3M0, Half, Identity
from ..core.method import Method
from ..methods import DiLoCo, StreamingDiLoCo
from ..methods.capabilities import untuned_note
from .clusters import parameter_count
from .deployment import is_baseline

EVIDENCE_FILE = Path(__file__).with_name("published_losses.toml")
PARAMETER_RANGE = 17.5e6, 30e9
WORKER_RANGE = 2, 32
"""Estimates extend up to a factor of two beyond the published model sizes and worker counts."""


@dataclass(frozen=True)
class LossEstimate:
    """How much higher a method's final loss is than DDP's, at equal tokens.

    Args:
        gap: The expected difference, as a fraction of DDP's loss.
        gap_range: The optimistic and pessimistic gap.
        steps_factor: The steps needed to reach DDP's loss, as a multiple of DDP's steps.
        steps_range: The optimistic and pessimistic `steps_factor`.
        source: Where the figures come from, or None for a method that takes DDP's steps.
    """

    gap: float = 0.0
    gap_range: tuple[float, float] = (0.0, 0.0)
    steps_factor: float = 1.0
    steps_range: tuple[float, float] = (1.0, 1.0)
    source: Literal["published", "benchmark"] | None = None


@dataclass(frozen=True)
class Fit:
    """The fitted constants of the formula for the loss gap; see docs/how-to/plan.md."""

    scale: float
    size_exponent: float
    worker_exponent: float
    offset: float
    spread: float = 0.0
    widening: float = 0.0

    def gaps(
        self, parameters: float, workers: int, local_steps: int, four_bits: bool
    ) -> tuple[float, float, float]:
        """Return the optimistic, expected and pessimistic gap.

        The gap grows with the workers and shrinks with the model size. Each doubling of the local
        steps beyond 30 raises only the pessimistic end, and so does 4-bit compression.
        """
        size_factor = (parameters / 1e9) ** self.size_exponent
        penalty = self.scale * size_factor * math.log2(workers) ** self.worker_exponent
        gap, error_scale = penalty + self.offset, 0.01 + penalty
        doublings = max(0, math.log2(local_steps / 30)) + four_bits
        upper_spread = self.spread + self.widening * doublings
        return gap - error_scale * self.spread, gap, gap + error_scale * upper_spread


@functools.cache
def read_evidence(section: str) -> dict[str, Any]:
    """Return a section of published_losses.toml."""
    return tomllib.loads(EVIDENCE_FILE.read_text(encoding="utf-8"))[section]


def published_fit() -> Fit:
    return Fit(**read_evidence("fit"))


def steps_factor(gap: float, parameters: float) -> float:
    """Return the factor by which 20 tokens per parameter must grow to close the loss `gap`.

    This inverts equation 10 of Hoffmann et al., 2022 (arXiv 2203.15556).
    """
    data_term = 410.7 / (20 * parameters) ** 0.28
    loss = 1.69 + 406.4 / parameters**0.34 + data_term
    # More tokens shrink only the data term. Find the share of it that may remain.
    remaining_share = 1 - loss * max(0, gap) / (1 + gap) / data_term
    return remaining_share ** (-1 / 0.28) if remaining_share > 0 else math.inf


def _is_near_benchmark(**settings: float) -> bool:
    """Return whether each setting is within a factor of two of the benchmark's."""
    return all(
        0.5 <= value / read_evidence("benchmark")[name] <= 2 for name, value in settings.items()
    )


def why_outside_scale(cluster: Cluster) -> str | None:
    """Return why the evidence does not cover this model size and worker count, or None."""
    if _is_near_benchmark(parameters=parameter_count(cluster)):
        is_covered = _is_near_benchmark(workers=cluster.workers)
        return None if is_covered else "offbeat's benchmark has 8 workers"
    if not PARAMETER_RANGE[0] <= parameter_count(cluster) <= PARAMETER_RANGE[1]:
        return "the published runs have 35M to 15B parameters, and offbeat's benchmark 116K"
    if not WORKER_RANGE[0] <= cluster.workers <= WORKER_RANGE[1]:
        return "the published runs with communication have 2 to 16 workers"
    return None


def outside_evidence(cluster: Cluster, task: str | None, optimizer: str) -> str | None:
    """Return why the evidence does not cover this job, or None if it does."""
    has_convolutions = any(len(shape) > 3 for shape in cluster.shapes or ())
    if task == "other" or (task is None and has_convolutions):
        return "the published runs are language model pretraining"
    if not any(name in optimizer.lower() for name in ("adam", "muon")):
        return "the published runs use AdamW or Muon"
    return why_outside_scale(cluster)


def outer_settings(method: Method) -> dict[str, Any]:
    """Return the settings that the benchmark tuned for this kind of DiLoCo, with AdamW."""
    runs = read_evidence("benchmark")["runs"]
    return next(run["outer"] for run in runs if run["method"] == type(method).__name__)


def estimate(method: Method, cluster: Cluster, optimizer: str = "AdamW") -> LossEstimate | None:
    """Return the estimate for a job within the evidence, or None for a method without data."""
    if is_baseline(method):
        return LossEstimate()
    if not (type(method) is DiLoCo or type(method) is StreamingDiLoCo) or not _is_covered(method):
        return None
    size, four_bits = parameter_count(cluster), isinstance(method.compressor, E3M0)
    if _is_near_benchmark(parameters=size):
        return _benchmark_estimate(method, "Muon" if "muon" in optimizer.lower() else "AdamW")
    if not (0.4 <= method.outer_lr <= 1 and 0.6 <= method.outer_momentum <= 0.9):
        return None  # The outer optimizer differs too much from those of the published runs.
    is_streaming = isinstance(method, StreamingDiLoCo)
    if untuned_note(method) or (is_streaming and method.mixing and cluster.workers > 2):
        return None  # The published runs are tuned, and those with mixing have two workers.
    low, gap, high = published_fit().gaps(size, cluster.workers, method.local_steps, four_bits)
    # At worst, the steps during the overlap are wasted, because merging without mixing drops them.
    wasted = method.overlap / method.local_steps if is_streaming and not method.mixing else 0
    steps = steps_factor(low, size), steps_factor(high, size) / (1 - wasted)
    return LossEstimate(gap, (low, high), steps_factor(gap, size), steps, "published")


def _benchmark_estimate(method: DiLoCo | StreamingDiLoCo, optimizer: str) -> LossEstimate | None:
    """Return the benchmark's result for these outer settings, with its range over the seeds."""
    for run in read_evidence("benchmark")["runs"]:
        # `run["outer"]` has the method's settings, such as {"outer_lr": 1.0}.
        is_same = (run["method"], run["inner"]) == (type(method).__name__, optimizer) and all(
            getattr(method, name) == value for name, value in run["outer"].items()
        )
        if is_same and _is_near_benchmark(local_steps=method.local_steps):
            (low, gap, high), (fewest, steps, most) = run["gap"], run["steps"]
            return LossEstimate(gap, (low, high), steps, (fewest, most), "benchmark")
    return None


def _is_covered(method: DiLoCo | StreamingDiLoCo) -> bool:
    """Return whether the method's settings are within the range that the evidence covers."""
    if isinstance(method, StreamingDiLoCo) and (method.overlap > 5 or method.mixing > 0.5):
        return False
    return 5 <= method.local_steps <= 500 and type(method.compressor) in (Identity, Half, E3M0)
