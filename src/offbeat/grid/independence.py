"""Refuse a sweep or comparison in which each run would depend on those before it."""

from __future__ import annotations

import warnings
from collections.abc import Generator, Iterable, Sequence
from contextlib import closing, contextmanager, suppress

import torch
from torch.utils.data import ConcatDataset

from ..experiments.experiment import Experiment
from ..experiments.identity.digest import Digester
from ..experiments.identity.inputs import distinct_parts
from ..experiments.identity.reachable import keeping_generators
from ..problems import Data, DatasetSplit
from ..problems.own import is_own_problem
from ..simulator.kept_variables import keeping_variables
from ..training.determinism import deterministic_kernels
from ..training.experiment_setup import ExperimentSetup
from ..training.shared_state import REMEDY, code_of_gradient
from ..training.trial import Sketch, are_close
from ..util.devices import using_threads
from ..util.notices import join_names


def require_independent_runs(experiments: Sequence[Experiment]) -> None:
    """Raise ValueError if state that the runs of new work share changes their gradients."""
    by_problem = {id(each.problem): each for each in experiments if not each._is_saved}
    for _, problem in distinct_parts({"problem": each.problem} for each in by_problem.values()):
        state = None
        with suppress(Exception):  # The user's code may raise anything; each run reports it.
            state = _shared_state(by_problem[id(problem)]) if is_own_problem(problem) else None
        if state:
            raise ValueError(
                f"the gradient depends on {state}, which the model or the loss changes, so each "
                f"run would depend on those before it; {REMEDY}, or call simulate for each run "
                "and reset it in between"
            )


def _shared_state(experiment: Experiment) -> str | None:
    """Name the state by which one gradient changes the next, if there is any."""
    problem = experiment.problem
    data = problem.data()  # Only the first call may draw from the user's generators.
    with (
        _keeping_datasets(data),
        _leaving_no_trace(experiment),
        closing(ExperimentSetup(experiment, examine=False)) as setup,
    ):
        if setup.verdict.obstacle is None:
            return None
        if are_close(_gradient(setup), _gradient(setup), tolerance=0.0):
            return None
        if setup.shared_variables:
            return join_names(setup.shared_variables)
        # The cause may be a large value, such as a mean teacher, or an unseeded generator.
        code = code_of_gradient(problem, setup.module, setup.initial.device)
        before = Digester().digest(code, files=False)
        _gradient(setup)
        has_changed = Digester().digest(code, files=False) != before
        return "a global variable or a closure" if has_changed else None


@contextmanager
def _keeping_datasets(data: Data) -> Generator[None]:
    """Undo what reading sets on a dataset, such as an open file, which no job could receive."""
    splits = (data.train, data.validation, data.test)
    datasets = _datasets_in([s.dataset for s in splits if isinstance(s, DatasetSplit)])
    saved = [(vars(dataset), dict(vars(dataset))) for dataset in datasets]
    try:
        yield
    finally:
        for attributes, before in saved:
            attributes.clear()
            attributes.update(before)


def _datasets_in(values: Iterable[object]) -> list[object]:
    """Return the datasets among some values, and those that they wrap or concatenate."""
    found: dict[int, object] = {}
    pending = list(values)
    while pending:
        value = pending.pop()
        is_dataset = hasattr(type(value), "__getitem__") and hasattr(value, "__dict__")
        if is_dataset and id(value) not in found:
            found[id(value)] = value
            pending += value.datasets if isinstance(value, ConcatDataset) else vars(value).values()
    return list(found.values())


@contextmanager
def _leaving_no_trace(experiment: Experiment) -> Generator[None]:
    with (
        keeping_variables(experiment),
        keeping_generators(experiment),
        warnings.catch_warnings(action="ignore"),
        torch.compiler.set_stance("force_eager"),
        using_threads(1),
    ):
        yield


def _gradient(setup: ExperimentSetup) -> Sketch:
    """Compute the same gradient, and undo what it does to attributes and random generators."""
    trial = setup.speedups.trial
    with (
        trial.model() as module,
        keeping_generators(setup.experiment),
        deterministic_kernels(setup.experiment.device),
        setup.states.lent_to(module),
    ):
        return trial.gradient(module, 0)
