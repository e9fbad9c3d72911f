"""Distributions and recordings of the time to compute one minibatch gradient.

A field of type `Quantity` also accepts text with a unit, such as "50ms".
"""

from __future__ import annotations

import math
import reprlib
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ..textio.tables import read_table
from ..textio.text import DataError
from ..util.arguments import quoted
from ..util.inherited_settings import InheritsSettings
from ..util.numeric import convert_numbers
from .checks import require_positive, require_seconds
from .units import Quantity, convert_fields, parse_seconds


class ComputeTime(InheritsSettings, ABC):
    """Base class for distributions of the time per minibatch gradient, in seconds."""

    @abstractmethod
    def sample(self, rng: np.random.Generator, count: int) -> NDArray[np.float64]:
        """Draw positive compute times, in seconds."""

    def stream(self, rng: np.random.Generator) -> Iterator[float]:
        """Yield an infinite sequence of compute times for one worker, in seconds."""
        while True:
            yield from map(float, self.sample(rng, 256))


TIME_PER_WORKER = (
    "to give each worker its own time, map ranks to distributions, as in "
    "computes={0: Constant(seconds=0.01), 1: Constant(seconds=0.04)}, or to factors, as in "
    "slow={1: 4.0}"
)


def require_distribution(compute: object) -> None:
    """Raise ValueError for other values. Call it on use: real runs may ignore compute times."""
    if isinstance(compute, list | tuple | dict | np.ndarray):
        raise ValueError(f"cluster.compute is {reprlib.repr(compute)}; {TIME_PER_WORKER}")
    if isinstance(compute, int | float | str):
        raise ValueError(
            f"cluster.compute is {quoted(compute)}; pass a distribution of times, such as "
            f"offbeat.cluster.Lognormal(seconds={quoted(compute)})"
        )
    if isinstance(compute, type) or not hasattr(compute, "stream"):
        example = "Lognormal(seconds=0.01)"
        if hasattr(compute, "rvs"):  # It is from SciPy.
            example = "Recorded(seconds=distribution.rvs(size=1000, random_state=0))"
        raise ValueError(
            f"cluster.compute is {quoted(compute)}; pass an instance of ComputeTime, such as "
            f"offbeat.cluster.{example}"
        )


@dataclass(frozen=True, kw_only=True)
class _WithMean(ComputeTime):
    """A distribution whose mean is `seconds`."""

    seconds: Quantity = 0.01

    def __post_init__(self) -> None:
        convert_numbers(self, "compute.")
        convert_fields(self, "compute.", parse_seconds, "seconds")
        require_positive("compute.seconds", self.seconds)


@dataclass(frozen=True, kw_only=True)
class Constant(_WithMean):
    """Every gradient takes `seconds`."""

    def sample(self, rng: np.random.Generator, count: int) -> NDArray[np.float64]:
        return np.full(count, self.seconds)


@dataclass(frozen=True, kw_only=True)
class Normal(_WithMean):
    """Normal distribution with mean `seconds` and standard deviation `deviation`, in seconds.

    Times are clamped to at least 1% of `seconds`. This changes the mean by less than 0.1% if
    `deviation` is at most a third of `seconds`.
    """

    deviation: Quantity = 0.001

    def __post_init__(self) -> None:
        convert_fields(self, "compute.", parse_seconds, "deviation")
        super().__post_init__()
        require_seconds("compute.deviation", self.deviation)

    def sample(self, rng: np.random.Generator, count: int) -> NDArray[np.float64]:
        return np.maximum(rng.normal(self.seconds, self.deviation, count), self.seconds / 100)


@dataclass(frozen=True, kw_only=True)
class Lognormal(_WithMean):
    """Lognormal with mean `seconds`; `sigma` is the standard deviation of the logarithm."""

    sigma: float = 0.2

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.sigma >= 0 or not math.isfinite(self.sigma):
            raise ValueError(f"compute.sigma is {self.sigma:g}; it must be finite and at least 0")

    def sample(self, rng: np.random.Generator, count: int) -> NDArray[np.float64]:
        mu = np.log(self.seconds) - self.sigma**2 / 2
        return rng.lognormal(mu, self.sigma, count)


@dataclass(frozen=True, kw_only=True)
class Stalling(Lognormal):
    """Lognormal times, each of which is `factor` times longer with the given `probability`.

    `seconds` is the mean, including the stalls.
    """

    probability: float = 0.05
    factor: float = 10.0

    def __post_init__(self) -> None:
        super().__post_init__()
        require_positive("compute.factor", self.factor)
        if not 0 <= self.probability <= 1:
            raise ValueError(f"compute.probability is {self.probability:g}; it must be from 0 to 1")

    def sample(self, rng: np.random.Generator, count: int) -> NDArray[np.float64]:
        # Divide by the mean slowdown, so that the mean with stalls is still `seconds`.
        usual = super().sample(rng, count) / (1 + self.probability * (self.factor - 1))
        return np.where(rng.random(count) < self.probability, self.factor * usual, usual)


@dataclass(frozen=True, kw_only=True)
class Exponential(_WithMean):
    """Exponential with mean `seconds`."""

    def sample(self, rng: np.random.Generator, count: int) -> NDArray[np.float64]:
        return rng.exponential(self.seconds, count)


@dataclass(frozen=True, kw_only=True)
class Pareto(_WithMean):
    """Pareto distribution with mean `seconds`: P(time > t) is proportional to t^-shape.

    The minimum is seconds (shape - 1) / shape. A smaller shape gives a heavier tail: the variance
    is infinite for shape <= 2, and the mean for shape <= 1.
    """

    shape: float = 3.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.shape > 1 or not math.isfinite(self.shape):
            raise ValueError(
                f"compute.shape is {self.shape:g}; it must be greater than 1 for a finite mean"
            )

    def sample(self, rng: np.random.Generator, count: int) -> NDArray[np.float64]:
        minimum = self.seconds * (self.shape - 1) / self.shape
        return minimum * (1.0 + rng.pareto(self.shape, count))


@dataclass(frozen=True, kw_only=True)
class Recorded(ComputeTime):
    """Measured compute times, replayed in order.

    Each worker starts at a seeded random offset and wraps around at the end, which preserves
    temporal correlation such as a slow period.

    Args:
        seconds: the times, or the path of a table with one column or a column named "seconds".
            In it, `#` starts a comment. The file is read once, at construction, and the experiment
            stores the values.
    """

    seconds: tuple[Quantity, ...] | str

    def __post_init__(self) -> None:
        times = self.seconds
        if isinstance(times, str):
            times = _read_times(Path(times))
        parsed = (parse_seconds(time, f"compute.seconds[{k}]") for k, time in enumerate(times))
        object.__setattr__(self, "seconds", tuple(map(float, parsed)))
        if not self.seconds:
            raise ValueError("compute.seconds is empty; provide at least one time")
        for number, time in enumerate(self.times):
            require_positive(f"compute.seconds[{number}]", time)

    @property
    def times(self) -> tuple[float, ...]:
        """The measured times, in seconds."""
        assert not isinstance(self.seconds, str)
        return self.seconds

    def sample(self, rng: np.random.Generator, count: int) -> NDArray[np.float64]:
        return np.fromiter(islice(self.stream(rng), count), np.float64, count)

    def stream(self, rng: np.random.Generator) -> Iterator[float]:
        first = int(rng.integers(len(self.times)))
        return islice(cycle(self.times), first, None)


def _read_times(path: Path) -> tuple[float, ...]:
    table = read_table(path, "compute.seconds file", comments=True)
    if not len(table):
        return ()
    column = table.find("seconds")
    if column is None:
        named_columns = [k for k, name in enumerate(table.names) if name]
        if len(named_columns) != 1:
            raise DataError(
                f"{path} has {len(named_columns)} columns separated by {table.delimiter!r}; "
                "expected one time per line, such as 0.25, or a column named seconds"
            )
        column = named_columns[0]
    return tuple(table.numbers(column).tolist())
