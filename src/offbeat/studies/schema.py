"""Pydantic models of a study's YAML file. docs/reference/studies.md describes every key."""

from __future__ import annotations

import difflib
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from ..experiments.metrics import higher_is_better

SCALES = ("smoke", "quick", "laptop", "paper")
"""The sizes at which a study can run, from the smallest to the largest."""
CATALOG = Path(__file__).with_name("catalog")

Settings = dict[str, Any]
"""Values keyed by command-line option name, such as "optimizer.lr"."""
Point = dict[str, Any]
"""One value per axis of a part."""
Selector = dict[str, Any]
"""A value, a list of values, "min" or "max" for some axes, and optionally the "part"."""


class StudyError(ValueError):
    """Raised when a study is invalid or cannot run. The message is a single line."""


def unknown(kind: str, name: object, choices: Iterable[object]) -> StudyError:
    """Return the error for a name that is not among `choices`."""
    names = list(dict.fromkeys(map(str, choices)))
    close = difflib.get_close_matches(name, names, 1, 0.75) if isinstance(name, str) else []
    hint = f"did you mean {close[0]}?" if close else f"choose from {', '.join(names) or '(none)'}"
    return StudyError(f"unknown {kind} {name!r}; {hint}")


def as_list(value: Any) -> list[Any]:
    """Wrap a single value in a list."""
    return value if isinstance(value, list) else [value]


Names = Annotated[list[str], BeforeValidator(as_list)]
FileName = Annotated[str, Field(pattern=r"^\w[\w-]*$", max_length=60)]
MAX_REFINEMENTS = 10
MAX_SEEDS = 1000
Seeds = Annotated[int, Field(ge=1, le=MAX_SEEDS)]


class Section(BaseModel):
    """A mapping in a study file. Unknown keys are errors."""

    model_config = ConfigDict(frozen=True, coerce_numbers_to_str=True, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _check_keys(cls, data: Any) -> Any:
        keys = [field.alias or name for name, field in cls.model_fields.items()]
        if not isinstance(data, dict):
            raise ValueError(f"expected a mapping with keys such as {keys[0]}, got {data!r:.40}")
        for key in data:
            if key not in keys:
                raise unknown("key", key, keys)
        return data


class Tuning(Section):
    """A search `over` settings for the best value of the measure `by` on the validation split."""

    over: dict[str, Any] = {}
    by: str = "loss"
    goal: Literal["min", "max"] | None = None
    at: Point = {}
    seeds: Seeds = 1
    trials: int | None = Field(default=None, ge=1)
    extend: int = Field(default=0, ge=0)
    refine: int = Field(default=0, ge=0, le=MAX_REFINEMENTS)
    coordinates: bool = False
    settings: Settings = {}

    @model_validator(mode="after")
    def _check_refine(self) -> Self:
        if self.refine and (self.trials or self.coordinates):
            other = "trials" if self.trials else "coordinates"
            raise ValueError(f"refine needs a full grid; remove either refine or {other}")
        return self

    @property
    def sign(self) -> int:
        """-1 if the measure is maximized, or else 1, so that `sign * measure` is minimized."""
        return -1 if self.goal == "max" or (not self.goal and higher_is_better(self.by)) else 1


class Measure(Section):
    """A number computed for each run. `value` is an expression, such as "best('loss')"."""

    value: str
    label: str = ""
    unit: str = ""


def _expand_measure_shorthand(value: Any) -> Any:
    return {"value": value} if isinstance(value, str) else value


Measures = dict[str, Annotated[Measure, BeforeValidator(_expand_measure_shorthand)]]


class Part(Section):
    """A grid of runs. Its axes are `arms`, the variants to compare, and the entries of `over`."""

    title: str = ""
    optional: bool = False
    runner: str = "simulation"
    seeds: Seeds | None = None
    settings: Settings = {}
    arms: dict[str, Settings] = {}
    over: dict[str, Any] = {}
    exclude: list[Selector] = []
    tune: Tuning = Tuning()
    measures: Measures = {}

    @model_validator(mode="after")
    def _check_axes(self) -> Self:
        for name, values in self.over.items():
            if name in ("arm", "part", "seed"):
                raise ValueError(f"over.{name} is reserved; use the key `{name}s`")
            if isinstance(values, dict):
                valid = all(isinstance(value, dict) for value in values.values())
            else:
                valid = isinstance(values, list) and all(
                    isinstance(value, str | int | float) for value in values
                )
            if not valid or not values:
                raise ValueError(
                    f"over.{name} must list numbers or strings, or map labels to settings"
                )
            if len(set(values)) < len(values):
                raise ValueError(f"over.{name} lists a value twice")
        return self

    @property
    def axes(self) -> dict[str, Any]:
        """The values of each axis, starting with "arm" if the part has arms."""
        return ({"arm": self.arms} if self.arms else {}) | self.over


class Claim(Section):
    """A statement and the criterion that decides it.

    The fields read as a sentence: the `measure` `of` some points `is` lower `than` that of others,
    or `is` increasing `along` an axis.
    """

    claim: str
    otherwise: str = ""
    headline: bool = False
    measure: str
    of: Selector = {}
    relation: Literal["lower", "higher", "close", "increasing", "decreasing"] = Field(alias="is")
    than: Selector | float | None = None
    along: str | None = None
    factor: float = Field(default=1, gt=0)
    margin: float = 0
    negligible: float | None = Field(default=None, gt=0)

    @model_validator(mode="after")
    def _check_criterion(self) -> Self:
        trend = self.relation in ("increasing", "decreasing")
        needed, unused = ("along", ("than", "factor")) if trend else ("than", ("along",))
        if getattr(self, needed) is None:
            raise ValueError(f"`is: {self.relation}` requires `{needed}`")
        if extra := self.model_fields_set.intersection(unused):
            raise ValueError(f"`is: {self.relation}` does not take `{min(extra)}`")
        if self.relation == "close" and self.margin <= 0:
            raise ValueError("`is: close` requires a positive `margin`")
        if self.negligible and (self.margin or self.factor != 1):
            raise ValueError("`negligible` cannot be combined with `margin` or `factor`")
        return self


class PublishedData(Section):
    """A CSV file of published values, with columns named after a figure's axes and measures."""

    source: str
    file: str
    of: Selector = {}


class Figure(Section):
    """A chart of one part."""

    kind: Literal["line", "bar", "paired", "scatter", "heatmap", "curve"] = "line"
    title: str = ""
    caption: str = ""
    of: Selector = {}
    x: str
    y: Annotated[Names, Field(min_length=1)]
    value: str | None = None
    panels: Names = []
    log: Names = []
    limits: tuple[float, float] | None = None
    published: PublishedData | None = None

    @model_validator(mode="after")
    def _check_kind(self) -> Self:
        if (self.kind == "heatmap") != (self.value is not None):
            raise ValueError("`value` is required for a heatmap, and not allowed otherwise")
        if invalid := set(self.log) - {"x", "y", *self.y}:
            raise unknown("log axis", next(iter(invalid)), ["x", "y", *self.y])
        return self


class PublishedRow(Section):
    """A published number, and the runs to compare it with."""

    label: str
    value: str
    measure: str | None = None
    of: Selector = {}


class Published(Section):
    """Numbers from one source. `measure` and `of` are defaults for the rows."""

    source: str
    note: str = ""
    measure: str | None = None
    of: Selector = {}
    rows: list[PublishedRow] = []


class Entry(Section):
    """The parts, settings and ranking measure for a method that is added with `--enter`."""

    parts: Names = []
    settings: Settings = {}
    by: str | None = None


class Fallback(Section):
    """The problem to use if a package that the study's own problem needs is not installed."""

    without: str = Field(pattern=r"^\w+$")
    problem: str
    note: str


class StudyFile(Section):
    """The contents of a study file at one scale."""

    question: str
    description: str = ""
    notes: Names = []
    seeds: Seeds = 3
    first_seed: int = Field(default=0, ge=0)
    settings: Settings = {}
    measures: Measures = {}
    labels: dict[str, str] = {}
    parts: dict[FileName, Part] = Field(min_length=1)
    claims: list[Claim] = []
    figures: dict[FileName, Figure] = {}
    published: list[Published] = []
    entry: Entry | None = Entry()
    fallback: Fallback | None = None


class Study(StudyFile):
    """A study at one scale, as returned by `load_study`.

    Attributes:
        variables: Values that replace the study's `let` constants.
        selected: The parts that the user asked for. Empty if the user made no selection.
        changes: Sentences that tell the report's reader what was skipped or replaced.
        adapted: Whether the parts have been checked against an overridden problem.
    """

    path: Path
    scale: str
    overrides: Settings = {}
    variables: Settings = {}
    selected: list[str] = []
    changes: list[str] = []
    adapted: bool = False

    @property
    def name(self) -> str:
        return self.path.stem

    def published_file(self, name: str) -> Path:
        """Find a file of published values beside the study or, for a copy, in the catalog."""
        local = self.path.parent / name
        return CATALOG / name if not local.is_file() and (CATALOG / name).is_file() else local

    def seeds_of(self, part: str) -> range:
        """Return the seeds of a part's reported runs."""
        return range(self.first_seed, self.first_seed + (self.parts[part].seeds or self.seeds))

    def part_of(self, selector: Selector) -> str:
        """Return the name of the part that a selector refers to, by default the first."""
        name = str(selector.get("part", next(iter(self.parts))))
        if name not in self.parts:
            raise unknown("part", name, self.parts)
        return name

    def measures_of(self, part: str) -> dict[str, Measure]:
        """Return the measures that are defined for a part."""
        return self.measures | self.parts[part].measures

    def measure(self, part: str, name: str) -> Measure:
        """Return a measure, metric or axis with its label and unit filled in."""
        percent = name in ("accuracy", "train_accuracy", "fit_score", "train_fit_score")
        defined = self.measures_of(part).get(name)
        measure = defined or Measure(value=name, unit="%" if percent else "")
        return measure.model_copy(update={"label": measure.label or self.label(name)})

    def label(self, name: str) -> str:
        """Return the display name of an axis, setting or metric."""
        short = name.rpartition(".")[2] if name.replace(".", "").isidentifier() else name
        return self.labels.get(name, "learning rate" if short == "lr" else short.replace("_", " "))
