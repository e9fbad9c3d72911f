"""Find and read study files.

A value in the file may depend on the scale, as in `{smoke: 1, default: 5}`. Loading picks the
values of one scale, validates the result, and applies the user's variables and choice of parts.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Collection
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import yaml
from pydantic import ValidationError

from ..migrations.studies import STUDY
from ..system.platforms import is_linux, linux_message
from ..textio import yaml12
from ..textio.text import DataError, read_text
from .adapting.parts import with_parts
from .adapting.text import render_study_text
from .adapting.variables import with_variables
from .runners.training import wrap_problem_object
from .schema import CATALOG, MAX_SEEDS, SCALES, Settings, Study, StudyError, StudyFile, unknown

_OMITTED = object()
_SCALES_WITHOUT_QUICK = ("smoke", "laptop", "paper")


def study_names() -> list[str]:
    """Return the names of the built-in studies."""
    return sorted(path.stem for path in CATALOG.glob("*.yaml"))


def load_study(
    source: str | Path,
    scale: str = "laptop",
    *,
    overrides: Settings | None = None,
    seeds: int | None = None,
    variables: Settings | None = None,
    parts: Collection[str] | str | None = None,
) -> Study:
    """Read a study without running it.

    Args:
        source: The name of a built-in study, or the path of a study file.
        scale: "smoke", "quick", "laptop" or "paper".
        overrides: Settings that replace the study's, such as `{"problem": "FashionMNIST"}`.
            The problem may also be a `Problem` object.
        seeds: The number of seeds for every part. Default: as in the file.
        variables: New values for the study's `let` constants, such as `{"epochs": 10}`.
        parts: The parts to run, in addition to those that they depend on. Default: all that
            are not optional.

    Raises:
        StudyError: If the file is missing or invalid.
    """
    study = read_study_file(source, scale, wrap_problem_object(overrides or {}), seeds)
    study = with_variables(study, variables or {})
    changes = study.changes
    if parts is not None:
        study = with_parts(study, [parts] if isinstance(parts, str) else parts)
    elif any(part.optional for part in study.parts.values()):
        study = with_parts(study, [name for name, p in study.parts.items() if not p.optional])
        # Skipping optional parts is the default, so do not report it as the user's selection.
        study = study.model_copy(update={"selected": [], "changes": changes})
    # With another problem, `for_own_problem` first decides which parts remain.
    return study if "problem" in study.overrides else render_study_text(study)


def reload_study(study: Study, scale: str, overrides: Settings, path: Path | None = None) -> Study:
    """Read a study again with another scale, more overrides or another file, and keep the rest."""
    return load_study(
        path or study.path,
        scale,
        overrides=overrides | study.overrides,
        seeds=chosen_seeds(study),
        variables=study.variables,
        parts=study.selected or None,
    )


def chosen_seeds(study: Study) -> int | None:
    """Return the number of seeds that the user chose instead of the file's, if any."""
    default = load_study(study.path, study.scale, parts=study.selected or None)
    shared = study.parts.keys() & default.parts.keys()
    is_chosen = any(study.seeds_of(name) != default.seeds_of(name) for name in shared)
    return study.seeds if is_chosen else None


def with_fallback(study: Study) -> Study:
    """Skip the parts that this system cannot run, and replace a problem that is not installed."""
    study = _without_linux_parts(study)
    fallback = study.fallback
    if fallback is None or "problem" in study.overrides or find_spec(fallback.without):
        return study
    study = reload_study(study, study.scale, {"problem": fallback.problem})
    return study.model_copy(update={"changes": [fallback.note, *study.changes]})


def _without_linux_parts(study: Study) -> Study:
    """Outside Linux, skip the parts that measure memory and those that depend on them."""
    measuring = {name for name, part in study.parts.items() if part.runner == "memory"}
    if is_linux() or not measuring:
        return study
    kept = [name for name in study.parts if measuring.isdisjoint(with_parts(study, [name]).parts)]
    reason = linux_message("the measurement of memory")
    if not kept:
        raise StudyError(reason)
    note = f"Skipped {', '.join(name for name in study.parts if name not in kept)}: {reason}."
    study = reload_study(with_parts(study, kept), study.scale, {})
    return study.model_copy(update={"changes": [note, *study.changes]})


def read_study_file(
    source: str | Path, scale: str, overrides: Settings, seeds: int | None
) -> Study:
    """Read a study at one scale, without applying variables or a choice of parts."""
    if scale not in SCALES:
        raise unknown("scale", scale, SCALES)
    if isinstance(seeds, int) and not 1 <= seeds <= MAX_SEEDS:
        raise StudyError(f"the number of seeds is {seeds}; it must be from 1 to {MAX_SEEDS:,}")
    path = CATALOG / f"{source}.yaml" if source in study_names() else Path(source)
    if not path.suffix and not path.is_file():
        raise unknown("study", str(source), study_names())
    try:
        document = copy.deepcopy(_parse(read_text(path, "study file")))
        STUDY.read(document, "it", StudyError)
        scales = SCALES if _has_quick_scale(document) else _SCALES_WITHOUT_QUICK
        content = StudyFile.model_validate(_at_scale(document, scale, scales))
        fields = dict(content)
        if scale == "smoke" and "seeds" not in content.model_fields_set:
            fields["seeds"] = 1
        if seeds is not None:
            parts = content.parts.items()
            fields["parts"] = {name: p.model_copy(update={"seeds": None}) for name, p in parts}
            fields["seeds"] = seeds
        return Study(**fields, path=path, scale=scale, overrides=overrides)
    except DataError as error:
        raise StudyError(str(error)) from error
    except ValidationError as error:
        raise StudyError(f"{path}: {_first_error_text(error)}") from error
    except StudyError as error:
        raise StudyError(f"{path}: {error}") from error
    except (yaml.YAMLError, ValueError) as error:
        mark = getattr(error, "problem_mark", None)
        where = f", line {mark.line + 1}" if mark else ""
        problem = getattr(error, "problem", None) or str(error).partition("\n")[0]
        hint = '; put quotes around "{{ ... }}"' if "unhashable" in problem else ""
        raise StudyError(f"{path}{where} is not valid YAML: {problem}{hint}") from error
    except RecursionError:
        raise StudyError(f"{path} contains a circular reference") from None


@functools.lru_cache(maxsize=64)
def _parse(text: str) -> Any:
    """Parse a study file once, although it is read again for each scale and earlier design."""
    return yaml12.load(text)


def _has_quick_scale(value: Any) -> bool:
    """Return whether `quick` is a key beside another scale. Otherwise it is an ordinary name."""
    if isinstance(value, dict):
        here = "quick" in value and not value.keys().isdisjoint(_SCALES_WITHOUT_QUICK)
        return here or _has_quick_scale(list(value.values()))
    return isinstance(value, list) and any(map(_has_quick_scale, value))


def _at_scale(value: Any, scale: str, scales: tuple[str, ...]) -> Any:
    """Replace each mapping keyed by `scales`, such as `{smoke: 1}`, by its value at `scale`."""
    recurse = functools.partial(_at_scale, scale=scale, scales=scales)
    if isinstance(value, list):
        return [item for item in map(recurse, value) if item is not _OMITTED]
    if not isinstance(value, dict):
        return value
    if value.keys() & scales:
        if other_keys := value.keys() - {*scales, "default"}:
            raise unknown("scale", next(iter(other_keys)), [*SCALES, "default"])
        preferred = (scale, "laptop" if scale == "quick" else scale, "default")
        chosen = next((value[key] for key in preferred if key in value), "omit")
        return _OMITTED if chosen == "omit" else recurse(chosen)
    selected = {key: recurse(item) for key, item in value.items()}
    return {key: item for key, item in selected.items() if item is not _OMITTED}


def _first_error_text(error: ValidationError) -> str:
    """Format pydantic's first error with its location, as in "claims[0].measure is required"."""
    first = error.errors()[0]
    where = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in first["loc"])[1:]
    if first["type"] == "missing":
        return f"{where} is required"
    text = first["msg"].removeprefix("Value error, ")
    if first["type"] != "value_error":
        text = f"{text[0].lower()}{text[1:]}, got {first['input']!r:.40}"
    return f"{where}: {text}" if where else text
