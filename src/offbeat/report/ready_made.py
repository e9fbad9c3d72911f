"""The ready-made charts and tables of sweeps, studies and analyses, in memory or saved."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol, runtime_checkable

from ..charts.model import Exhibits
from ..experiments.config_diff import is_within
from ..results.reading.directories import DirectoryKind, directory_kind
from ..results.reading.sweep_files import is_sweep, load_sweep, swept_settings
from .runs.curves import FINAL_PREFIX


@runtime_checkable
class Exhibitor(Protocol):
    """A result that makes its own charts and tables: that of a study, or of `effect`."""

    def _exhibits(self, figures: Sequence[str] | None) -> Exhibits: ...


if TYPE_CHECKING:
    from ..analysis import Analysis
    from ..hogwild import ModelCollisions
    from .analysis import Results

    Measured = Results | Analysis | Mapping[str, Analysis] | ModelCollisions | Exhibitor


def exhibits_of(
    results: Any,
    metrics: Sequence[str] | None,
    kind: Literal["heatmap"] | None,
    run_options: Mapping[str, Any],
    y: str | None = None,
) -> Exhibits | None:
    """Return the charts and tables of a result, or None if it is to be read as runs.

    Args:
        metrics: the metrics to chart for a sweep. Otherwise, the names of the figures to keep.
        kind: the kind of chart for a sweep.
        run_options: the arguments that apply only to runs. With any of them, a sweep is read as
            runs, and other results raise ValueError. An `x` that is a swept setting does not count.
        y: the setting on the vertical axis of a heat map.
    """
    if is_sweep(results):
        x = run_options.get("x")
        is_setting = x and "," not in x and any(is_within(x, n) for n in swept_settings(results))
        shows_finals = kind or y or is_setting
        if not shows_finals and any(value is not None for value in run_options.values()):
            return None
        reject_run_options({**run_options, "x": None})
        metrics = metrics and [text.removeprefix(FINAL_PREFIX) for text in metrics]
        return load_sweep(results).exhibits(metrics, kind, x=x, y=y)
    if kind and not y:
        raise ValueError(
            "only a finished sweep can choose the axes of a heat map; pass two settings as x and "
            "y, or remove kind"
        )
    run_options = {**run_options, "y": y}
    if isinstance(results, Exhibitor):
        reject_run_options(run_options)
        return results._exhibits(metrics)
    saved = directory_kind(results)
    if saved and saved != "comparison":
        reject_run_options(run_options)
        return select_figures(_saved_exhibits(Path(results), saved), metrics)
    exhibits = _measured_exhibits(results)
    if exhibits is None:
        return None
    reject_run_options(run_options)
    return select_figures(exhibits, metrics)


def _saved_exhibits(directory: Path, kind: DirectoryKind) -> Exhibits:
    if kind == "study":
        raise ValueError(
            f"the study in {directory} has no figures; repeat its command to finish it"
        )
    # Imported here: they are slow to import, and most exports need neither.
    if kind == "analysis":
        from .analysis.figures import analysis_exhibits
        from .analysis.results import Results

        return analysis_exhibits(Results.load(directory))
    if kind == "hogwild":
        from ..hogwild import load
        from .hogwild.figures import hogwild_exhibits

        return hogwild_exhibits(load(directory))
    return Exhibits.load(directory)


def _measured_exhibits(results: Any) -> Exhibits | None:
    """Return the exhibits of a `Measured` result. None exists unless its package is loaded."""
    if (hogwild := sys.modules.get("offbeat.hogwild")) and isinstance(
        results, hogwild.ModelCollisions
    ):
        from .hogwild.models import collision_exhibits

        return collision_exhibits(results)
    if "offbeat.analysis" not in sys.modules:
        return None
    from ..analysis import Analysis, Settings
    from .analysis.figures import analysis_exhibits
    from .analysis.results import Results

    named = results if isinstance(results, Mapping) else {"model": results}
    if named and all(isinstance(each, Analysis) for each in named.values()):
        orders = {each.ball.p for each in named.values() if each.ball} or {2.0}
        if len(orders) > 1:
            raise ValueError("these analyses use balls of different norms p; plot them separately")
        results = Results(Settings(p=min(orders)), {str(name): named[name] for name in named})
    return analysis_exhibits(results) if isinstance(results, Results) else None


def axis_name(x: str | Sequence[str] | None) -> str | None:
    """Return the argument `x` as the shell spells it, with commas between several settings."""
    names: Any = [x] if isinstance(x, str) else x
    if names is None:
        return None
    if not (isinstance(names, list | tuple) and {*map(type, names)} == {str}):
        raise ValueError(f"x is {x!r:.200}; pass a name, or a list with a setting for each input")
    return names[0] if len({*names}) == 1 else ",".join(names)


def reject_run_options(run_options: Mapping[str, object]) -> None:
    """Raise ValueError if one of these arguments, which apply only to runs, is not None."""
    for name, value in run_options.items():
        if value is not None:
            raise ValueError(f"{name} applies only to runs and their curves; remove it")


def select_figures(exhibits: Exhibits, names: Sequence[str] | None) -> Exhibits:
    """Keep only the named figures, or all of them. A name may omit its leading number."""
    full_names = {name.lstrip("0123456789-"): name for name in exhibits.charts}
    names = [
        name if name in exhibits.charts else full_names.get(name, name) for name in names or ()
    ]
    if unknown := set(names) - exhibits.charts.keys():
        name = next(iter(unknown))
        raise ValueError(f"unknown figure {name!r}; choose from {', '.join(exhibits.charts)}")
    return replace(exhibits, charts={n: exhibits.charts[n] for n in names or exhibits.charts})
