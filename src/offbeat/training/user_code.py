"""Tell when the user's code may have run, so that what it can change is checked only then."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from ..experiments.experiment import Experiment
from ..experiments.identity.reachable import Reachable
from ..methods.capabilities import is_built_in
from ..tensors.fast_paths import is_user_factory
from ..util.torch_private import has_global_step_hooks


class UserCode:
    """The user's code in a run, apart from the model and the loss in an observed gradient.

    Whoever calls a callback, a dataset or the like must call `may_run` just before or after it.
    A change from another thread or a signal handler is thus noticed at the next evaluation.
    """

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment
        self._turn = 0
        self.has_pauses = False
        """Whether the user's code may run between any two events, as in a live simulation."""

    @property
    def runs_in_steps(self) -> bool:
        """Whether it may run between any two gradients, as in the user's method or optimizer."""
        return self.has_pauses or self._has_own_parts or has_global_step_hooks()

    @cached_property
    def _has_own_parts(self) -> bool:
        experiment = self._experiment
        if is_user_factory(experiment.optimizer) or not is_built_in(experiment.method):
            return True
        parts = experiment.method, experiment.optimizer, experiment.schedule, experiment.cluster
        return not Reachable(parts).is_plain

    def may_run(self) -> None:
        """Make each `cached` function compute again."""
        self._turn += 1

    def cached[T](self, compute: Callable[[], T]) -> Callable[[], T]:
        """Return a function that calls `compute` only if the user's code may have run since."""
        results: dict[int, T] = {}

        def current() -> T:
            if self.runs_in_steps or self._turn not in results:
                results.clear()
                result = compute()
                results[self._turn] = result
            return results[self._turn]

        return current
