"""Give a problem the `encoding` in which saved work read its files."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ..migrations.text import earlier_encoding
from ..problems import CSV, CharacterText
from ..textio.text import DataError, read_text
from .config_diff import settings
from .experiment import Experiment


def with_saved_encoding(experiment: Experiment, saved: Mapping[str, Any]) -> Experiment:
    """Return the experiment with the encoding of a `saved` config, if that gives the same text.

    A call that continues work of an earlier release can thus omit `encoding`, or spell it in
    another way. The config of a problem that a function makes does not state the encoding.
    The result is marked as saved work.
    """
    experiment = experiment._as_saved()
    problem = experiment.problem
    if not isinstance(problem, CSV | CharacterText):
        return experiment
    kept = settings(saved).get("problem.encoding")
    encoding = problem.encoding
    if encoding is None and problem.made_by:
        encoding = earlier_encoding(*_files(problem))
    elif encoding != kept and _is_same(problem, kept):
        encoding = kept
    if encoding == problem.encoding:
        return experiment
    return replace(experiment, problem=with_encoding(problem, encoding))


def with_encoding[T](problem: T, encoding: str | None) -> T:
    """Return a copy of a `CSV` or `CharacterText` with this encoding, and other values as is."""
    if not isinstance(problem, CSV | CharacterText):
        return problem
    changed = copy.copy(problem)  # `dataclasses.replace` would lose `Problem.made_by`.
    vars(changed).update(encoding=encoding)
    return changed


def _files(problem: CSV | CharacterText) -> list[str]:
    paths = [problem.path, problem.test] if isinstance(problem, CSV) else [problem.text]
    return [path for path in paths if isinstance(path, str)]


def _is_same(problem: CSV | CharacterText, other: str | None) -> bool:
    """Return whether the problem's encoding, or else that of earlier releases, equals `other`."""
    if problem.encoding is None:
        return earlier_encoding(*_files(problem)) == other
    verbatim = isinstance(problem, CharacterText)
    try:
        return all(
            read_text(path, encoding=problem.encoding, verbatim=verbatim)
            == read_text(path, encoding=other, verbatim=verbatim)
            for path in _files(problem)
        )
    except DataError:
        return False
