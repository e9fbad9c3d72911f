"""One vector and one optimizer step for simulated workers that are equal by construction."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable
from functools import partial

from torch import Tensor

from ..core.node import Node
from ..core.suspensions import Gradient
from ..experiments.experiment import Experiment
from ..methods.capabilities import is_one_of
from ..methods.elastic import min_workers_of
from ..optim.sharing import is_shareable
from ..schedule import Schedule
from ..tensors.fast_paths import is_user_factory, runs_user_code
from ..tensors.flat_optimizer import ParameterOptimizer
from ..training.experiment_setup import ExperimentSetup
from ..util.labels import optimizer_class
from ..util.torch_private import has_global_step_hooks


def has_equal_workers(experiment: Experiment, *, if_shareable: bool = False) -> bool:
    """Return whether the rule of `EqualWorkers` holds, or would with a `shareable` factory."""
    method, optimizer = experiment.method, experiment.optimizer
    if not is_one_of(method, ("AllReduceSGD",)) or min_workers_of(method) is not None:
        return False
    settings = optimizer.keywords.values() if isinstance(optimizer, partial) else ()
    if if_shareable or is_shareable(optimizer):
        is_stock = not has_global_step_hooks()
    else:
        is_stock = not (is_user_factory(optimizer) or any(map(callable, settings)))
    is_built_in = type(experiment.schedule).__module__ == Schedule.__module__
    return is_stock and is_built_in and not experiment.cluster.faults


def lacks_only_declaration(experiment: Experiment) -> bool:
    """Return whether the workers would be equal if the optimizer factory were `shareable`."""
    is_function = inspect.isfunction(optimizer_class(experiment.optimizer))
    would_hold = is_function and has_equal_workers(experiment, if_shareable=True)
    return would_hold and not has_equal_workers(experiment)


def require_shareable(setup: ExperimentSetup) -> None:
    """Raise ValueError if a `shareable` factory gives an optimizer that runs the user's code."""
    factory = setup.experiment.optimizer
    if is_shareable(factory) and runs_user_code(setup.whole_optimizer()):
        raise ValueError(
            f"optimizer {optimizer_class(factory).__name__} is declared shareable, but returns an "
            "optimizer with a class, step or hook of your own, which must run for each worker; "
            "remove offbeat.optim.shareable"
        )


class EqualWorkers:
    """Lets the workers of `AllReduceSGD` share their parameters and their optimizer.

    They stay equal if the optimizer is a stock one or from a `shareable` factory, the schedule's
    exact class is built in, and no worker fails or joins. A user's optimizer or schedule may draw
    random numbers or count its calls, so it is still called for each worker.

    The first worker to receive a step's mean applies it, and the others only count it. Nothing sees
    that they hold the step early: all of their gradients are complete by then, evaluations leave
    out workers that are behind, and checkpoints wait until none is.

    Args:
        vector: the storage (d,) for the shared parameters.
    """

    def __init__(self, vector: Tensor) -> None:
        self.vector: Tensor | None = vector
        """The storage for a new worker's parameters, or None if it needs its own."""
        self._steps = 0
        """The most steps that any worker has taken."""
        self._share_optimizer = False

    def resume(self, versions: Collection[int]) -> None:
        """Prepare to restore workers that have taken these numbers of steps.

        If they differ, the workers keep their own vectors until the next step that none of them
        has taken.
        """
        self._steps = max(versions)
        if min(versions) < self._steps:
            self.vector = None

    def restored_optimizer(self, workers: Iterable[Node]) -> ParameterOptimizer | None:
        """Return the first worker's optimizer, if those that are restored later can share it."""
        return None if self.vector is None else next(iter(workers))._optimizer

    def are_in_step(self, workers: Iterable[Node]) -> bool:
        """Return whether every worker has counted the latest step."""
        return all(worker.versions[0] >= self._steps for worker in workers)

    def apply(self, node: Node, mean: Tensor, gradient: Gradient, workers: Iterable[Node]) -> None:
        """Take `node`'s step with the mean (d,) of all gradients, including its own `gradient`."""
        is_first = node.versions[0] >= self._steps
        if is_first and not self._share_optimizer:
            for worker in workers:
                worker.parameters = node.parameters
                worker.take_optimizer(node.optimizer)
            self._share_optimizer = True
        node._step(mean, (gradient.version,), is_applied=self._share_optimizer and not is_first)
        self._steps = node.versions[0]
