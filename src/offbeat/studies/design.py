"""The design of a study: everything that determines its runs and their measures.

Results store theirs, so that they still load after a built-in study has been revised.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from ..experiments.config_diff import COUNTS_SETTING, IN_STEP_SETTING
from ..experiments.serialization import to_config
from ..migrations.studies import STUDY
from ..textio import yaml12
from ..util.credentials import hide_credentials
from ..util.files import write_text
from .adapting.own_problem import for_own_problem
from .cells import digest
from .loading import chosen_seeds, read_study_file, reload_study
from .schema import CATALOG, Study, StudyError, StudyFile

DESIGN_FILE = "results-design.yaml"


def design_digest(study: Study) -> str:
    """Return a digest of a study without its text, claims and figures, which users may edit."""
    return digest(hide_credentials(_design(study)))


def has_design(study: Study, saved_digest: str) -> bool:
    """Return whether a saved digest is the study's. It may cover the study's credentials too."""
    return saved_digest in (design_digest(study), digest(_design(study)))


def _design(study: Study) -> dict[str, Any]:
    prose = {"measures": {"__all__": {"label", "unit"}}}
    rules = COUNTS_SETTING, IN_STEP_SETTING
    without_rule = {
        field: {k: v for k, v in getattr(study, field).items() if k not in rules}
        for field in ("settings", "overrides")
    }
    return study.model_copy(update=without_rule).model_dump(
        include={"seeds", "first_seed", "settings", "measures", "parts", "overrides", "variables"},
        exclude={**prose, "parts": {"__all__": {**prose, "title": True}}},
        exclude_defaults=True,
    )


def choices_digest(study: Study) -> str | None:
    """Return a digest of the user's choices that shape a built-in study, or None for another.

    Overrides and variables are not among them, since `design_digest` covers those as given.
    """
    if study.path.parent != CATALOG:
        return None
    return digest([study.name, study.scale, study.selected, chosen_seeds(study)])


def save_design(study: Study, directory: Path) -> None:
    """Write the study as a study file that has only its scale and the parts that ran."""
    fields = study.model_dump(
        include=set(StudyFile.model_fields), exclude_defaults=True, by_alias=True
    )
    document = STUDY.entry() | to_config(fields) | {"seeds": study.seeds}
    write_text(directory / DESIGN_FILE, yaml12.dump(document))


def with_stored_design(study: Study, directory: Path) -> Study:
    """Return the study with the contents of the file that `save_design` wrote."""
    stored = read_study_file(directory / DESIGN_FILE, study.scale, {}, None)
    return study.model_copy(update={name: getattr(stored, name) for name in StudyFile.model_fields})


def catalog_designs(study: Study) -> Iterator[Study]:
    """Yield the designs that the catalog keeps for results without one, with the same choices."""
    if study.path.parent != CATALOG:
        return
    overrides = dict(study.overrides)
    if study.fallback and overrides.get("problem") == study.fallback.problem:
        del overrides["problem"]  # `with_fallback` chose it, not the user.
    study = study.model_copy(update={"overrides": overrides})
    for path in sorted(CATALOG.glob(f"earlier/*/{study.path.name}"), reverse=True):
        with suppress(StudyError):  # It may lack a part or variable that the user chose.
            yield for_own_problem(reload_study(study, study.scale, {}, path))
