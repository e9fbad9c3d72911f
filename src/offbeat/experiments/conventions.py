"""The defaults that a saved run began with, which every call that continues it takes over.

To change a default that affects results, add a field here, and a step in `migrations` that writes
the old value out.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

from ..migrations.text import earlier_encoding
from ..problems import CSV, CharacterText
from ..problems.data_versions import DataVersion
from ..textio.text import DataError, read_text
from .budget_rule import saved_rule, with_rule
from .config_diff import BACKWARD_SETTING, IN_STEP_SETTING, settings
from .experiment import Experiment


@dataclass(frozen=True, kw_only=True)
class Conventions:
    """The conventions of a run or checkpoint. For a sweep or comparison, see `grid.rules`.

    Args:
        source: the saved work, which errors name.
        data_version: how its data was split and encoded, or None if the call states that.
        encoding: the encoding of its data files.
        counts: its `budget.counts`.
        backward: the `cluster.backward` of a call that sets none.
        device: the device of a call that names none.
        evaluate_in_step: that setting, for a call that leaves it open.
        balances_in_turn: whether a balanced `Dirichlet` partition has `in_turn`.
    """

    source: object
    data_version: DataVersion | None = None
    encoding: str | None = None
    counts: str | None = None
    backward: float | None = None
    device: str | None = None
    evaluate_in_step: bool | None = None
    balances_in_turn: bool = False

    @classmethod
    def of(cls, config: Mapping[str, Any], source: object) -> Self:
        """Return the conventions of a saved experiment."""
        flat = settings(config)
        return cls(
            source=source,
            data_version=config.get("data_version") or 1,
            encoding=flat.get("problem.encoding"),
            counts=saved_rule(config),
            backward=flat.get(BACKWARD_SETTING),
            device=config.get("device"),
            balances_in_turn=bool(flat.get("partition.in_turn")),
            evaluate_in_step=config.get(IN_STEP_SETTING),
        )

    def apply(self, experiment: Experiment) -> Experiment:
        """Return the experiment as a part of this work. Applying it again changes nothing.

        Raises:
            ValueError: if it asks for another `budget.counts`, and that could change its run.
        """
        experiment = self.apply_to_data(experiment)
        if self.backward is not None and experiment.cluster.backward is None:
            cluster = replace(experiment.cluster, backward=self.backward)
            experiment = replace(experiment, cluster=cluster)
        if self.evaluate_in_step is False and experiment.evaluate_in_step is None:
            experiment = replace(experiment, evaluate_in_step=False)
        return with_rule(experiment, self.counts, self.source) if self.counts else experiment

    def apply_to_data(self, experiment: Experiment) -> Experiment:
        """Apply only what decides the data, and accept input that new work would refuse."""
        experiment = self._apply_encoding(experiment)  # The version depends on the decoded text.
        if self.data_version is not None:
            experiment = experiment.with_data_version(self.data_version)
        if self.balances_in_turn:
            experiment = experiment.with_shards_in_turn()
        return experiment._as_saved()

    def _apply_encoding(self, experiment: Experiment) -> Experiment:
        """Apply the saved encoding if it gives the same text.

        A call can thus omit it or spell it in another way. The config of a problem that a function
        makes does not state the encoding.
        """
        problem = experiment.problem
        if not isinstance(problem, CSV | CharacterText):
            return experiment
        encoding = problem.encoding
        if encoding is None and problem.made_by:
            encoding = earlier_encoding(*_files(problem))
        elif encoding != self.encoding and _is_same(problem, self.encoding):
            encoding = self.encoding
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
