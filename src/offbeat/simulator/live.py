"""A simulation that the user's own loop advances, one update at a time.

It pauses between two events, so the run is that of `simulate`. The run's settings and generators
are active only during the calls of its methods.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Self, Unpack

import torch
from torch import Tensor, nn

from ..core.method import Method
from ..experiments.budget_rule import say_inherited_rule
from ..experiments.experiment import Experiment
from ..problems import Problem
from ..runs.notes import print_failure_and_notes
from ..runs.run import Run
from ..system.interrupts import Deferral, deferred_signals
from ..training.determinism import plain_modes
from ..util.call_syntax import require_keywords
from ..util.errors import RunError
from ..util.notices import say
from .building import SharedSettings, experiment_of_call, has_experiment
from .default_device import with_default_device
from .default_rate import with_stable_learning_rate
from .gradient_time import note_gradient_time
from .isolation import RunGenerators
from .updates import ObservedSimulation, Update

_ONLY_IN_SIMULATE = {"directory", "checkpoint", "resume", "progress"}


class LiveSimulation:
    """A simulation that your own loop advances. Iterating over it yields an `Update` for each step.

    Example:
        import offbeat
        live = offbeat.LiveSimulation(offbeat.methods.AsyncSGD())
        for update in live:
            print(update.worker, update.staleness, update.loss)
            if update.samples >= 160:
                break
        print(live.evaluate(live.parameters)["accuracy"])

    A later loop continues where the previous one ended, also after Ctrl-C. The finished run is
    bitwise that of `simulate`, whatever random numbers the loop draws or tensors it writes to, and
    also under `no_grad` or `autocast`. A failure ends the loop, and is printed and kept in the run.

    One event can cause several updates, so `parameters` and `workers` may be a little ahead of the
    update in hand. The simulation lives in this process, and stores nothing.

    Args:
        method: The training algorithm, or an `Experiment`, as in `simulate`.
        problem: The model, loss and data. Default: `Digits()`.
        settings: Those of `simulate`, with the same defaults, except for `directory`, `checkpoint`,
            `resume` and `progress`.

    Raises:
        ValueError: If the configuration is invalid.
        RunError: If a loop continues after an exception inside the simulation, or after a second
            Ctrl-C that stopped it in the middle of an event.
    """

    def __init__(
        self,
        method: Method | Experiment,
        problem: Problem | Experiment | None = None,
        **settings: Unpack[SharedSettings],
    ) -> None:
        hint = "; use simulate() for that, or save the run with live.result().save(directory)"
        require_keywords("LiveSimulation", _ONLY_IN_SIMULATE & settings.keys(), (), hint)
        experiment = experiment_of_call("LiveSimulation", method, problem, **settings)
        self._dtype = torch.get_default_dtype()
        with plain_modes(self._dtype):
            if has_experiment(method, problem):
                say_inherited_rule([experiment], settings)
            else:
                if settings.get("device") is None:
                    (experiment,) = with_default_device([experiment], None)
                if settings.get("optimizer") is None:
                    experiment = with_stable_learning_rate(experiment)
            self._simulation = ObservedSimulation(experiment)
        self._generators = RunGenerators(experiment.seed, torch.device(experiment.device))
        # Collecting this generator closes it, which ends the simulation's processes and threads.
        self._events = self._simulation.events(pauses=True)
        self._run: Run | None = None
        self._stopped_by: str | None = None
        """The exception that left the simulation in the middle of an event."""
        self._advance(once=True)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Update:
        while not self._simulation.updates:
            if self._stopped_by is not None:
                raise RunError(
                    f"this simulation cannot continue after {self._stopped_by} inside it; call "
                    "result() for the run so far, and create a new LiveSimulation"
                )
            if self._run is not None:
                raise StopIteration
            self._advance()
        return self._simulation.next_update()

    @property
    def parameters(self) -> Tensor:
        """A copy of the parameters (d,) that an evaluation would use now."""
        if self._run is not None:
            return self._run.vector.clone()
        with self._inside():
            return self._simulation.present_model().clone()

    @property
    def workers(self) -> list[Tensor]:
        """A copy of the parameters (d,) of each live worker; x / w under push-sum."""
        with self._inside():
            return self._simulation.present_state().workers

    @property
    def ranks(self) -> list[int]:
        """The ranks of `workers`, in ascending order."""
        with self._inside():
            return self._simulation.present_state().ranks

    def evaluate(self, vector: Tensor) -> dict[str, float]:
        """Return "loss", "train_loss" and the other metrics of any parameters (d,)."""
        with self._inside():
            return self._simulation.tracker.evaluate(vector)

    def model(self, vector: Tensor) -> nn.Module:
        """Return a new module with these parameters (d,), in eval mode."""
        with self._inside():
            return self._simulation.tracker.model(vector)

    def named(self, vector: Tensor) -> dict[str, Tensor]:
        """Return views of any vector (d,), such as a gradient, by parameter name."""
        return self._simulation.tracker.named(vector)

    def result(self) -> Run:
        """Return the run so far. This does not end the simulation.

        An unfinished run has the `stop` "interrupted", and later updates do not change it. It ends
        with an evaluation of the present model, which calls no function in `track`.
        """
        if self._run is not None:
            return self._run
        with self._inside():
            return self._simulation.run_so_far()

    @contextmanager
    def _inside(self, *, advance: bool = False) -> Generator[Deferral]:
        """Switch to the run's settings and generators. Ctrl-C takes effect after the block."""
        with (
            deferred_signals() as signals,
            plain_modes(self._dtype),
            self._simulation.activated(self._generators.active(advance=advance)),
        ):
            yield signals

    def _advance(self, *, once: bool = False) -> None:
        """Process events until there is an update or a signal, or the run has ended."""
        simulation = self._simulation
        with self._inside(advance=True) as signals:
            try:
                while (run := next(self._events)) is None:
                    if once or simulation.updates or signals.is_pending:
                        return
                self._run = run
                if simulation.stop == "interrupted":
                    raise KeyboardInterrupt
            except BaseException as error:
                self._stopped_by = type(error).__name__
                self._events.close()
                raise
            self._report_end(run)

    def _report_end(self, run: Run) -> None:
        print_failure_and_notes(run)
        if run.error is not None:
            return
        if not self._simulation.steps:
            say(
                "the run ended without any update, since no node called node.apply; to see the "
                "updates that a method computes itself, write them with "
                "node.load(x, node.version + 1, taken_at=...)"
            )
        note_gradient_time([run.experiment])
