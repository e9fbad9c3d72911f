"""The interface through which a study executes one run (a cell), and the record of its result.

`build` parses a cell's settings, `prepare` makes them ready to send, and `run` trains. Before a
study starts, `check` and `trial` test the user's problem, and `speed` and `cost` estimate its time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from pydantic import BaseModel, Field, InstanceOf

from ...experiments.config_diff import is_within
from ...experiments.experiment import Experiment
from ...experiments.identity.inputs import Inputs, inputs_of
from ...experiments.parsing.assignments import Assignment
from ...experiments.parsing.validation import UnknownSettingError
from ...util.errors import Failure, failure_of
from ..schema import Settings, StudyError, unknown


class Record(BaseModel):
    """The saved result of a cell.

    Args:
        history: The metrics of each evaluation.
        summary: Numbers that describe the whole run.
        error: Why the run failed. Starts with "diverged" if training diverged.
        shortfall: The label of `Run.shortfall`, if the run did not do what its budget asked, or
            "ended off the target" or "ended within a round".
        probes: Cached measurements of the final model.
        cpu_seconds: CPU time of the process that ran the cell, excluding its children.
        until_target: The number of evaluations that it took to meet `budget.accuracy` or
            `budget.train_loss`. It is derived from the settings instead of saved.
        directions: The `higher_is_better` of the metrics that declare it, which is also derived.
    """

    history: list[dict[str, float]] = []
    summary: dict[str, float] = {}
    error: InstanceOf[str] | None = None  # Pydantic would reduce a `Note` to its text.
    shortfall: str | None = None
    probes: dict[str, Any] = {}
    cpu_seconds: float = 0
    until_target: int | None = Field(default=None, exclude=True)
    directions: dict[str, bool] = Field(default={}, exclude=True)

    @property
    def status(self) -> str:
        """One of "ok", "diverged" and "failed"."""
        if self.error is None:
            return "ok"
        return "diverged" if failure_of(self.error) is Failure.DIVERGED else "failed"


@dataclass(frozen=True, kw_only=True)
class Speed:
    """The rates from which a run's cost is estimated, measured by timing a short run.

    Args:
        step: Seconds per unit of the budget: a sample, or for the hogwild runner an epoch.
        evaluation: Seconds per evaluation.
        trace: Bytes of trace per unit.
        virtual: Simulated seconds per unit.
    """

    step: float
    evaluation: float = 0
    trace: float = 0
    virtual: float = 0


class Runner(ABC):
    """Builds and runs cells from settings with dotted names."""

    fields: ClassVar[tuple[str, ...]]
    """The first components of valid setting names."""
    validation: ClassVar[Settings] = {}
    """Settings that select the validation split. Empty if tuning is not supported."""
    exclusive: ClassVar[bool] = False
    """Whether cells measure the machine, and so must run one at a time."""

    def __init__(self) -> None:
        self._built: dict[str, Any] = {}
        self._inputs: dict[str, Inputs] = {}

    @abstractmethod
    def parse(self, settings: Sequence[Assignment]) -> Any:
        """Return the configuration that settings describe, without loading data."""

    @abstractmethod
    def run(self, config: Any, seed: int, folder: Path) -> Record:
        """Run a cell from the result of `prepare`, saving any files in `folder`."""

    @abstractmethod
    def trial(self, settings: Settings) -> Record:
        """Run as briefly as possible to see which metrics have values. This is not tuning."""

    @abstractmethod
    def speed(self, settings: Settings, replicas: int) -> Speed:
        """Time a short run, assuming that up to `replicas` runs share one simulation."""

    @abstractmethod
    def cost(self, settings: Settings, speed: Speed) -> tuple[float, float]:
        """Return the seconds and trace bytes of a whole run at this speed."""

    def check(self, settings: Settings) -> None:
        """Raise ValueError if a cell could not start."""
        self.load_data(settings)

    def prepare(self, settings: Settings) -> Any:
        """Return the `config` for `run`. It may be sent to a machine without the user's files."""
        return self.build(settings)

    def load_data(self, settings: Settings) -> None:
        """Raise ValueError if the data of a cell is unavailable."""

    def accepts(self, name: str) -> bool:
        """Return whether `name` is a setting rather than a variable."""
        return name.partition(".")[0] in self.fields

    def with_defaults(self, settings: Settings, defaults: Settings) -> Settings:
        """Add the `defaults` that this runner accepts."""
        return {name: value for name, value in defaults.items() if self.accepts(name)} | settings

    def build(self, settings: Settings) -> Any:
        """Return the result of `parse`, cached because parsing is slower than a small run."""
        for name in settings:
            if not self.accepts(name):
                raise unknown("setting", name.partition(".")[0], self.fields)
        ordered = sorted(settings.items())
        if (key := repr(ordered)) not in self._built:
            try:
                self._built[key] = self.parse(ordered)
            except (TypeError, ValueError) as error:
                raise StudyError(" ".join(str(error).split())) from error
        return self._built[key]

    def inputs(self, settings: Settings) -> Inputs:
        """Return the cached checksums of the files, code and data that settings refer to."""
        if (key := repr(sorted(settings.items()))) not in self._inputs:
            built = self.build(settings)
            # Add the settings that may name a file. Parsing reads it and does not keep its path.
            files = {name: settings.get(name) for name in ("cluster", "budget")}
            # The hogwild runner builds a pair of a problem and its training settings.
            parts = built if isinstance(built, Experiment) else {"problem": built[0]}
            self._inputs[key] = inputs_of([parts, files])
        return self._inputs[key]

    def forget_inputs(self) -> None:
        """Drop the cached configurations, except those that are known to depend on no files."""
        self._inputs = {key: checksums for key, checksums in self._inputs.items() if not checksums}
        self._built = {key: built for key, built in self._built.items() if key in self._inputs}

    def without_unsupported(self, settings: Settings, optional: set[str]) -> Settings:
        """Drop the `optional` settings that the selected classes do not have."""
        # Build, drop the setting that the error names, and repeat.
        try:
            if optional:
                self.build(settings)
        except StudyError as error:
            cause = error.__cause__
            unknown_name = cause.name if isinstance(cause, UnknownSettingError) else ""
            if rejected := {key for key in optional if is_within(key, unknown_name)}:
                rest = {key: value for key, value in settings.items() if key not in rejected}
                return self.without_unsupported(rest, optional - rejected)
        return settings
