"""Pydantic models of a study's YAML file.

`python -m website.study_keys` copies the docstrings of the fields to docs/reference/studies.md.
"""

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
    """The values to try for each setting or variable: a list or, with `trials`, a range such as
    `{low: 0.001, high: 1.0, log: true}`. A range with two integer bounds gives integers."""
    by: str = "loss"
    """The measure to optimize. The best trial has the fewest seeds that diverged, then the fewest
    that missed a target, and then the best mean."""
    goal: Literal["min", "max"] | None = None
    """`min` or `max`. By default, the direction of the metric. The direction of a measure that you
    define is guessed from its name, so set this key for it."""
    at: Point = {}
    """The axis values at which to tune. The result is shared along those axes."""
    seeds: Seeds = 1
    """The number of seeds per trial. Use three unless your runs are very stable."""
    trials: int | None = Field(default=None, ge=1)
    """Run this many Optuna (TPE) trials instead of the full grid."""
    extend: int = Field(default=0, ge=0)
    """How often to continue a list geometrically if its best value is at an end. This applies to
    every list, so tune a momentum through a variable, as in `"{{ odds / (1 + odds) }}"`."""
    refine: int = Field(default=0, ge=0, le=MAX_REFINEMENTS)
    """The number of rounds that try the geometric midpoints on both sides of the best
    `optimizer.lr`, or else of the only list. It cannot be combined with `trials` or
    `coordinates`."""
    coordinates: bool = False
    """Start from the middle of each list, and step along one list at a time until no neighbor is
    better. `trials` then limits the number of trials, and `extend` is ignored."""
    settings: Settings = {}
    """Settings for the trials only, such as a shorter budget."""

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
    """The expression. A measure can also be written as just this string."""
    label: str = ""
    """The name in tables and figures."""
    unit: str = ""
    """The unit. `"%"` displays fractions as percentages."""


def _expand_measure_shorthand(value: Any) -> Any:
    return {"value": value} if isinstance(value, str) else value


Measures = dict[str, Annotated[Measure, BeforeValidator(_expand_measure_shorthand)]]


class Part(Section):
    """A grid of runs. Its axes are `arms`, the variants to compare, and the entries of `over`."""

    title: str = ""
    """The heading in the report."""
    optional: bool = False
    """If true, the part runs only when `--part` selects it."""
    runner: str = "simulation"
    """`simulation`; `processes` for real processes, which emulate compute times with the setting
    `inject: true`; `memory`, which adds their `peak_memory`; `hogwild`, as in
    `offbeat hogwild --workers`; or `restarts`, which restarts from a checkpoint whenever a worker
    leaves or joins, and takes the settings `restart.seconds` and `restart.checkpoint_steps`."""
    seeds: Seeds | None = None
    """The number of seeds, if it differs from the study's."""
    settings: Settings = {}
    """Settings for this part only."""
    arms: dict[str, Settings] = {}
    """The variants to compare, as labels mapped to settings. They form the axis `arm`."""
    over: dict[str, Any] = {}
    """The other axes. Each lists the values of a setting or variable, or maps labels to
    settings."""
    exclude: list[Selector] = []
    """Selectors of the points to skip."""
    tune: Tuning = Tuning()
    """The search that each point runs first."""
    measures: Measures = {}
    """Measures for this part only."""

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
    """The statement. The first claim answers the study's question and opens the report."""
    otherwise: str = ""
    """The sentence that opens the report instead, if the first claim does not hold."""
    headline: bool = False
    """If true, the claim follows the first one at the top of the report."""
    measure: str
    """The measure to compare."""
    of: Selector = {}
    """A selector of the points that the claim is about."""
    relation: Literal["lower", "higher", "close", "increasing", "decreasing"] = Field(alias="is")
    """`lower`, `higher` or `close` compares the measure with `than`. `increasing` or `decreasing`
    fits a line against the rank of `along`."""
    than: Selector | float | None = None
    """A number, or a selector of the point to compare with."""
    along: str | None = None
    """An axis, or a measure that orders the arms."""
    factor: float = Field(default=1, gt=0)
    """Multiplies the value of `than`."""
    margin: float = 0
    """The difference to exceed or, for `close`, to stay within. A negative margin means "no worse
    than"."""
    negligible: float | None = Field(default=None, gt=0)
    """If the claim does not hold and its interval lies within this distance of zero, the verdict is
    "no effect"."""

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
    """The citation."""
    file: str
    """The path of the file, relative to the study file."""
    of: Selector = {}
    """The column values that select the rows to draw."""


class Figure(Section):
    """A chart of one part."""

    kind: Literal["line", "bar", "paired", "scatter", "heatmap", "curve"] = "line"
    """`line`, `scatter`, `bar`, `paired` (a line for each seed), `curve` (metrics during training)
    or `heatmap`."""
    title: str = ""
    """The heading."""
    caption: str = ""
    """The text below the figure."""
    of: Selector = {}
    """A selector of the points to draw."""
    x: str
    """An axis. A `line` or `scatter` also takes a measure, and a `curve` takes a metric such as
    `epoch`."""
    y: Annotated[Names, Field(min_length=1)]
    """Measures, one panel each. A `curve` takes metrics, and a `heatmap` takes an axis."""
    value: str | None = None
    """The measure that colors a `heatmap`."""
    panels: Names = []
    """The axes that get separate panels. The others become series, or panels of a `heatmap`."""
    log: Names = []
    """What is drawn on a logarithmic scale: `x`, `y` or single measures."""
    limits: tuple[float, float] | None = None
    """The range of y or of the color scale, in displayed units."""
    published: PublishedData | None = None
    """Published values to draw beside the measured ones."""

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
    """The name of the row."""
    value: str
    """The published value, as text."""
    measure: str | None = None
    """The measure to show beside it."""
    of: Selector = {}
    """A selector of the point to show beside it."""


class Published(Section):
    """Numbers from one source. `measure` and `of` are defaults for the rows."""

    source: str
    """The citation."""
    note: str = ""
    """Text on how the source's set-up differs."""
    measure: str | None = None
    """The default for the rows."""
    of: Selector = {}
    """The default for the rows."""
    rows: list[PublishedRow] = []
    """The numbers."""


class Entry(Section):
    """The parts, settings and ranking measure for a method that is added with `--enter`."""

    parts: Names = []
    """The parts to join, of which the first is ranked. By default, the part of the first claim and
    every part with the same arms."""
    settings: Settings = {}
    """Settings as for an arm. The variable `serial` says whether the entered method is `SGD`."""
    by: str | None = None
    """The measure to rank by. By default, that of `tune.by`."""


class Fallback(Section):
    """The problem to use if a package that the study's own problem needs is not installed."""

    without: str = Field(pattern=r"^\w+$")
    """The name of the package."""
    problem: str
    """The problem to use instead."""
    note: str
    """The note to print."""


class StudyFile(Section):
    """The contents of a study file at one scale."""

    question: str
    """The title of the report. Like all other text, it is a Jinja template, which can use
    variables, `setting('workers')`, `problem('DEFAULT NAME')`, `built_in` (false with `--problem`)
    and `has('PART')` (whether that part runs)."""
    description: str = ""
    """The introduction of the report."""
    notes: Names = []
    """A list of notes for the report. A note that renders as empty is dropped."""
    seeds: Seeds = 3
    """The number of seeds. At the `smoke` scale, the default is 1."""
    first_seed: int = Field(default=0, ge=0)
    """The first seed. Raise it to leave out the seeds of a pilot."""
    settings: Settings = {}
    """Settings for all parts. In order of increasing priority, settings come from the study,
    `reuse`, the part, the arm, the other axes, tuning and the command line."""
    measures: Measures = {}
    """Measures for all parts, by name."""
    labels: dict[str, str] = {}
    """The display names of axes and metrics."""
    parts: dict[FileName, Part] = Field(min_length=1)
    """The grids of runs, by name. They run in order."""
    claims: list[Claim] = []
    """The statements to test."""
    figures: dict[FileName, Figure] = {}
    """The figures, by file name."""
    published: list[Published] = []
    """Published numbers to show beside the measured ones."""
    entry: Entry | None = Entry()
    """How `--enter` adds a method, or `null` to refuse that."""
    fallback: Fallback | None = None
    """The problem to use if a package is missing."""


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
