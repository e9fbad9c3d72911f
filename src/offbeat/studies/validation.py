"""Find the mistakes in a study before anything runs."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager, suppress

from ..grid.search import FIRST_TUNING_SEED
from ..simulator.isolation import outside_callers_modes
from ..util.userfile import unload_edited_modules
from .cells import Cell, Planner, canonical_name
from .claims import comparisons
from .expressions import names_in, substitute, variable_of
from .grid import NoMatch, describe_point, require_axis, select, select_one, short_name
from .runners import runner_named
from .schema import Settings, Study, StudyError, unknown
from .tuning import plan_searches


@contextmanager
def locate_errors(study: Study, where: str) -> Generator[None]:
    """Prefix errors with their place in the study file."""
    try:
        yield
    except ValueError as error:
        raise StudyError(f"{study.path.name}: {where}: {error}") from error


def optional_at_smoke(study: Study) -> suppress:
    """Return a context that suppresses `NoMatch` at the smoke scale, whose grids lack values."""
    ignored = [NoMatch] if study.scale == "smoke" else []
    return suppress(*ignored)


@outside_callers_modes()
def check_study(
    study: Study, *, load_data: bool = False, kept: Settings | None = None
) -> dict[str, tuple[int, int]]:
    """Validate a study, and return each part's number of tuning runs and of reported runs.

    `load_data` also loads each problem's data. To resume a directory, pass its `directory_settings`
    as `kept`, so that the data is loaded as it was for the saved runs.

    Raises:
        StudyError: If the study is invalid, or if `load_data` is set and data is unavailable.
    """
    forget_inputs(study)
    planner = Planner(study)
    counts: dict[str, tuple[int, int]] = {}
    sample_cells: list[Cell] = []
    for name in study.parts:
        with locate_errors(study, f"parts.{name}"):
            counts[name], cells = _check_part(planner, name)
        sample_cells += cells
    runners = [runner_named(part.runner) for part in study.parts.values()]
    for key in study.overrides:
        if not any(runner.accepts(key) for runner in runners):
            raise unknown("option", f"--{key}", (f"--{f}" for r in runners for f in r.fields))
    _check_references(study)
    for cell in sample_cells:
        point = f" ({describe_point(study, cell.point)})" if cell.point else ""
        with locate_errors(study, f"parts.{cell.part}{point}"):
            runner_named(cell.runner).build(cell.settings)
    for cell in sample_cells if load_data else ():
        try:
            runner = runner_named(cell.runner)
            runner.load_data(runner.with_defaults(cell.settings, kept or {}))
        except ValueError as error:
            raise StudyError(str(error)) from error
    return counts


def forget_inputs(study: Study) -> None:
    """Drop what the study's runners have cached about files that may have been edited."""
    unload_edited_modules()
    for part in study.parts.values():
        with suppress(StudyError):  # An unknown runner is reported later, with its place.
            runner_named(part.runner).forget_inputs()


def example_cells(planner: Planner, name: str) -> list[Cell]:
    """Return a cell for each point of a part, after giving `planner` examples as tuned values."""
    cells: list[Cell] = []
    for search in plan_searches(planner, name):
        for point in search.targets:
            planner.set_tuned(name, point, search.example)
            cells.append(planner.cell(name, point, 0))
    if not cells:
        raise StudyError("every point is excluded")
    _check_overrides(planner.study, name, cells)
    return cells


def _check_part(planner: Planner, name: str) -> tuple[tuple[int, int], list[Cell]]:
    """Return a part's run counts, and a few cells that cover every value of every axis."""
    study, part = planner.study, planner.study.parts[name]
    runner = runner_named(part.runner)
    part_searches = plan_searches(planner, name)
    if study.seeds_of(name).stop > FIRST_TUNING_SEED:
        raise StudyError(
            f"seeds from {FIRST_TUNING_SEED} on are for tuning; lower first_seed or seeds"
        )
    if not runner.validation and any(search.space for search in part_searches):
        raise StudyError(f"the {part.runner} runner has no validation split to tune on")
    if part.tune.goal is None and not part.tune.by.isidentifier():
        raise StudyError("tune.by is an expression, so tune.goal must be set to min or max")
    # An axis or a tuned name must be a setting, or a variable that a setting or measure uses.
    planner.used_variables.clear()
    cells = example_cells(planner, name)
    used = planner.used_variables.union(
        *(names_in(measure.value) for measure in study.measures_of(name).values())
    )
    listed = [axis for axis, values in part.over.items() if isinstance(values, list)]
    for key in (*listed, *(key for search in part_searches for key in search.space)):
        if not runner.accepts(key) and short_name(key) not in used:
            raise StudyError(
                f"{key} is not a setting, and no setting uses {{{{ {short_name(key)} }}}}"
            )
    # Parsing every cell would be slow, so greedily pick cells until each axis value has appeared.
    covered = set[tuple[str, object]]()
    sample_cells: list[Cell] = []
    while not sample_cells or any(cell.point.items() - covered for cell in cells):
        sample_cells.append(max(cells, key=lambda cell: len(cell.point.items() - covered)))
        covered.update(sample_cells[-1].point.items())
    tuning_runs = sum(search.planned * len(search.seeds) for search in part_searches)
    return (tuning_runs, len(cells) * len(study.seeds_of(name))), sample_cells


def _check_overrides(study: Study, name: str, cells: list[Cell]) -> None:
    """Reject overriding a setting that an axis sets, or that uses a variable that varies.

    An override that sets a variable is allowed, as an axis can derive its values from that.
    """
    planner = Planner(study)
    for key in study.overrides:
        if variable_of(study.settings.get(canonical_name(key))) in study.variables:
            continue
        set_by_axis, variables = False, set[str]()
        for cell in cells:
            for depth, layer in enumerate([study.settings, *planner.layers(name, cell.point)]):
                for setting, value in layer.items():
                    if canonical_name(setting) == canonical_name(key):
                        set_by_axis |= depth > 1  # Layers 0 and 1 are the study's and the part's.
                        # This adds the variables that the value uses to `variables`.
                        substitute(value, cell.variables, variables)
        distinct = ({repr(cell.variables.get(used)) for cell in cells} for used in variables)
        if set_by_axis or any(len(values) > 1 for values in distinct):
            raise StudyError(
                f"--{key} cannot be overridden because this part varies it; edit a copy of the "
                "study instead (see --print)"
            )


def _check_references(study: Study) -> None:
    """Check that claims, figures and published rows refer to points, axes and files that exist."""
    for index, claim in enumerate(study.claims if study.scale != "smoke" else ()):
        with locate_errors(study, f"claims[{index}]"):
            names_in(claim.measure)
            comparisons(study, claim)
    for name, figure in study.figures.items():
        with locate_errors(study, f"figures.{name}"), optional_at_smoke(study):
            axes = {"heatmap": [figure.x, *figure.y], "bar": [figure.x]}.get(figure.kind, [])
            for axis in (*axes, *figure.panels):
                require_axis(study.parts[study.part_of(figure.of)], axis)
            if figure.published and not study.published_file(figure.published.file).is_file():
                raise StudyError(f"{study.path.parent / figure.published.file} does not exist")
            select(study, figure.of)
    for index, source in enumerate(study.published):
        for row in source.rows:
            # A smaller scale may lack the published setting.
            with locate_errors(study, f"published[{index}]"), suppress(NoMatch):
                if row.measure or source.measure:
                    select_one(study, source.of | row.of)
