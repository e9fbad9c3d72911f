"""The defaults that saved work began with, which every call that continues it takes over.

To change a default that affects results, add a field here, and a step in `migrations` that writes
the old value out.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from ..migrations.text import earlier_encoding
from ..problems import CSV, CharacterText
from ..problems.data_versions import DataVersion
from ..textio.text import DataError, read_text
from .budget_rule import saved_rule, varies_rule, with_rule
from .config_diff import BACKWARD_SETTING, IN_STEP_SETTING, settings
from .experiment import Experiment


@dataclass(frozen=True, kw_only=True)
class Conventions:
    """The conventions of a run, checkpoint, sweep or comparison.

    Args:
        source: the saved work, which errors name.
        data_version: how its data was split and encoded, or None if its runs each have their own.
        encoding: the encoding of its data files.
        counts: its `budget.counts`, or None if its runs each have their own.
        backward: the `cluster.backward` of the runs that set none.
        device: the device of a call that names none.
        evaluate_in_step: that setting, for the runs that leave it open.
        evaluates_frequently: whether even a costly model is evaluated 30 times.
        holds_out_evenly: whether each hold-out of a `Supervised` has evenly spaced samples.
        predates_clean_data: whether no run has data version 6, including those yet to be added.
        balances_in_turn: whether a balanced `Dirichlet` partition has `in_turn`.
    """

    source: object
    data_version: DataVersion | None = None
    encoding: str | None = None
    counts: str | None = None
    backward: float | None = None
    device: str | None = None
    evaluate_in_step: bool | None = None
    evaluates_frequently: bool = False
    holds_out_evenly: bool = False
    predates_clean_data: bool = False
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
        if self.evaluates_frequently and experiment._evaluations == "auto":
            experiment = replace(experiment, _evaluations="frequent")
        return with_rule(experiment, self.counts, self.source) if self.counts else experiment

    def apply_to_grid(
        self, experiments: Sequence[Experiment], varied: Mapping[str, str]
    ) -> list[Experiment]:
        """Like `apply`, but each experiment keeps its own value of the `varied` settings."""
        shared = replace(self, counts=None) if varies_rule(experiments, varied) else self
        if varied.keys().isdisjoint({"problem", "problem.encoding"}):
            return [shared.apply(each) for each in experiments]
        applied: list[Experiment] = []
        for each in experiments:
            encoding = getattr(each.problem, "encoding", None) or self.encoding
            applied.append(replace(shared, encoding=encoding).apply(each))
        return applied

    def apply_to_data(self, experiment: Experiment) -> Experiment:
        """Apply only what decides the data, and accept input that new work would refuse."""
        experiment = self._apply_encoding(experiment)  # The version depends on the decoded text.
        if self.data_version is not None:
            experiment = experiment.with_data_version(self.data_version)
        if self.balances_in_turn:
            experiment = experiment.with_shards_in_turn()
        return self.apply_to_hold_out(experiment)._as_saved()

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

    def apply_to_hold_out(self, experiment: Experiment) -> Experiment:
        """Apply only the kind of hold-out. A trial may have one although its row does not."""
        if self.predates_clean_data:
            experiment = experiment.without_clean_data()
        return experiment.with_even_hold_out() if self.holds_out_evenly else experiment

    def apply_device(self, experiment: Experiment) -> Experiment:
        """Apply the device. `apply` cannot, since only the call knows whether it named one."""
        return replace(experiment, device=self.device or experiment.device)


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
