"""Check that a worker process trains what this process would.

Both take two optimizer steps, which show the patches and the large variables that a worker lacks.
"""

from __future__ import annotations

import copy
import functools
import itertools
import math
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import torch
from torch import Tensor, nn

from ..experiments.experiment import Experiment
from ..experiments.identity.imported_code import Checksums, code_of, is_imported_as_written
from ..experiments.identity.reachable import keeping_generators
from ..experiments.identity.sent_variables import SentVariables, keeping_globals, variables_to_send
from ..problems import Samples
from ..problems.batch import call_model
from ..problems.datasets import private_copy
from ..problems.seeding import GlobalRandomState
from ..problems.widening import widening
from ..python_state.instances import leaving_no_state
from ..system.pickling import clone
from ..tensors.parameters import Layout, trained_parameters
from ..util.devices import using_threads
from ..util.errors import RunError
from ..util.notices import Printed, say
from ..util.torch_private import unwrap_compiled
from .optimizers import make_optimizer

ROUNDING = 1e-5
"""The relative difference between the steps of two processes of one machine."""
OTHER_STEPS = (
    "the model, data or optimizer differ in a new process; make patches in the module that defines "
    'your model, or above an `if __name__ == "__main__":` guard, and pass large or random global '
    "variables as arguments"
)
_MAX_BATCH_SIZE = 8
_MAX_STEPPED = 1 << 20
"""The number of parameters that take the steps, which bounds the memory of the optimizer."""


def expected_steps(experiment: Experiment) -> tuple[float, ...]:
    """Return the numbers that a worker must find, or none if this process does not repeat them."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    if spec is not None and spec.name == "offbeat.__main__":  # A command only imports files.
        return ()
    steps = _steps_of_copy(experiment)
    return steps if steps == _steps_of_copy(experiment) else ()


def has_same_steps(
    experiment: Experiment, expected: Sequence[float], *, may_raise: bool = False
) -> bool:
    """In a child process, return whether an experiment has the caller's `expected_steps`.

    With `may_raise`, an exception is no difference, so that training reports it with its cause.
    """
    found = _steps_of_copy(experiment) if expected else ()
    is_close = functools.partial(math.isclose, rel_tol=ROUNDING)
    return (may_raise or len(found) >= len(expected)) and all(map(is_close, found, expected))


def _steps_of_copy(experiment: Experiment) -> tuple[float, ...]:
    """Leave the problem's caches, generators and unopened files as the runs would find them."""
    numbers: list[float] = []
    with suppress(Exception):  # The user's code may raise anything, which a run reports.
        own = replace(clone(experiment), delay=0, delay_std=0)
        with (
            # The copy shares its functions, and so their globals.
            keeping_generators(own, seed=0),
            keeping_globals(own),
            leaving_no_state(own.problem, None, torch.device("cpu")),
            GlobalRandomState(0).active(),
            using_threads(1),
            warnings.catch_warnings(action="ignore"),
            torch.enable_grad(),
        ):
            for number in _steps(own):
                numbers.append(number if math.isfinite(number) else -1.0)
    return tuple(numbers)


def _steps(experiment: Experiment) -> Iterator[float]:
    """Yield the losses of a small batch, and how far each of two steps on it moves the model."""
    problem = experiment.problem
    # Copy the model, since a factory may reuse layers.
    model = copy.deepcopy(unwrap_compiled(problem.model())).train()
    data = problem.data()

    def loss_on(split: Samples) -> Tensor:
        batch = next(private_copy(split).batches(min(problem._pass_size, _MAX_BATCH_SIZE)))
        inputs, targets = data.augment(*batch) if data.augment and split is data.train else batch
        return widening(problem.loss, model)(call_model(model, inputs), targets)

    yield loss_on(data.train).item()
    layout = Layout.of(model)
    named = _freeze_large(model)
    optimizer = make_optimizer(experiment, layout, named)
    for _ in range(2):
        before = [parameter.detach().clone() for _, parameter in named]
        optimizer.zero_grad()
        loss_on(data.train).backward()
        optimizer.step()
        pairs = zip(named, before, strict=True)
        yield math.hypot(*(torch.dist(parameter, old).item() for (_, parameter), old in pairs))
    model.eval()
    yield loss_on(data.test).item()


def _freeze_large(model: nn.Module) -> list[tuple[str, nn.Parameter]]:
    """Leave only the smallest parameters trainable, up to `_MAX_STEPPED`, and return those."""
    by_size = sorted((parameter for _, parameter in trained_parameters(model)), key=torch.numel)
    totals = itertools.accumulate(map(torch.numel, by_size))
    for parameter, total in zip(by_size, totals, strict=True):
        parameter.requires_grad_(total <= _MAX_STEPPED)
    return list(trained_parameters(model))


class WorkerCode:
    """Compares the code of real workers with this process's, and with that of earlier runs."""

    def __init__(self) -> None:
        self.expected: dict[str, Checksums] = {}
        """The checksums of the current run's definitions in this process."""
        self.variables: SentVariables = {}
        self.steps: tuple[float, ...] = ()
        """The `expected_steps` of the current run."""
        self.has_changed = False
        """Whether a worker of the current run has other code than the first run's."""
        self._first: dict[str, Checksums] = {}
        self._say_once = functools.cache(say)

    def begin(self, experiment: Experiment) -> None:
        """Call this before a run builds its model, which may change global variables."""
        self.expected = {}
        self.has_changed = False
        with suppress(Exception):  # An object that cannot be hashed must not prevent the run.
            self.expected = dict(code_of([experiment]))
        self.variables = variables_to_send([experiment])
        self.steps = expected_steps(experiment)

    def check(self, found: Mapping[str, Checksums], has_same_steps: bool) -> str | None:
        """Print and return a note if only a worker's `imported_checksums` differ.

        Raises:
            RunError: if the worker has imported an edited definition, or takes other steps.
        """
        earlier = self.expected | self._first
        self.has_changed |= any(found[name] != earlier[name] for name in found)
        self._first = {**found, **self._first}
        names = [name for name in found if found[name] != self.expected[name]]
        for name in names:
            if found[name][1] != self.expected[name][1] and is_imported_as_written(name):
                raise RunError(
                    f"the workers would train other code, since {name} was edited or patched "
                    "after its import; restart Python after an edit, and make patches at import"
                )
        if not has_same_steps:
            raise RunError(f"the workers would train other code, since {OTHER_STEPS}")
        if not names:
            return None
        note = (
            f"the workers may train other code, since {names[0]} differs when they import it, or "
            "reads a global object that does; pass such objects as arguments (functools.partial)"
        )
        self._say_once(f"warning: {note}")
        return Printed(note)
