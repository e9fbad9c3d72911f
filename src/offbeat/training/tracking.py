"""Add the columns of `Experiment.track` to an evaluation."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ..core.method import Holder
from ..experiments.metrics import Metrics, making_room
from ..experiments.tracked import TrainingState
from ..problems.means import as_number
from ..problems.seeding import GlobalRandomState
from ..util.errors import user_code_location
from ..util.notices import Note, NoteKind, other_than
from .determinism import fork_generators, seeded
from .experiment_setup import ExperimentSetup

MAX_WORKERS = 32
"""The most workers whose own models are evaluated."""


class Tracker:
    """Computes the tracked columns, without affecting training.

    With `on_demand`, a worker without a node has not been built yet, and holds the initial model.

    "workers" averages over the live workers' own models, or over a fixed sample of `MAX_WORKERS`.
    Their batch norm statistics come from the whole training set, and not from the worker's shard.
    "lr" is the first parameter group's rate times the schedule's factor. "gradient_norm" includes
    the penalty, and is computed in eval mode.
    """

    def __init__(self, setup: ExperimentSetup, *, on_demand: bool = False) -> None:
        self._setup = setup
        self._entries = setup.experiment.track
        self._on_demand = on_demand
        if "validation" in self._entries and not len(setup.data.validation):
            raise ValueError(
                "cannot track validation, since that split is empty; set problem.validation to a "
                "fraction such as 0.1"
            )

    def extend(
        self, row: Metrics, model: Tensor, nodes: Sequence[Holder], *, built_in_only: bool = False
    ) -> Metrics:
        """Return the evaluation `row` of `model` (d,) with the tracked columns.

        Raises:
            ValueError: if a function fails before training. A later failure only adds a note.
        """
        for entry in self._entries:
            if not isinstance(entry, str):
                columns = {} if built_in_only else self._call(entry, self.state(row, model, nodes))
            elif entry == "workers":
                columns = self._worker_columns(row, model, self._workers(nodes))
            elif entry == "validation":
                found = self._setup.evaluation.validation(model)
                columns = {f"validation_{k}": found[k] for k in ("loss", "accuracy") if k in found}
            elif entry == "lr":
                columns = {"learning_rate": self._rate * self._setup.schedule.factor(row.samples)}
            else:
                columns = {"gradient_norm": self._setup.evaluation.gradient_norm(model)}
            row = Metrics.from_dict(making_room(row.as_dict(), columns))
            for name, value in columns.items():
                while name in row.as_dict():
                    name = f"track_{name}"
                row = replace(row, extra={**row.extra, name: value})
        return row

    @cached_property
    def _rate(self) -> float:
        """The learning rate of the first parameter group, before the schedule."""
        with seeded(0, self._setup.initial.device):  # The optimizer may draw random numbers.
            return float(self._setup.whole_optimizer().param_groups[0]["lr"])

    def _workers(self, nodes: Sequence[Holder]) -> dict[int, Tensor]:
        """Return the model (d,) of each live worker, by rank."""
        setup, method = self._setup, self._setup.experiment.method
        unbuilt = dict.fromkeys(setup.workers if self._on_demand else (), setup.initial)
        return unbuilt | {n.rank: method.worker_model(n) for n in nodes if not n.is_server}

    @cached_property
    def _sample_order(self) -> list[int]:
        """All ranks in a fixed random order. The first live ones are evaluated."""
        return random.Random(0).sample(self._setup.workers, len(self._setup.workers))

    def _worker_columns(
        self, row: Metrics, model: Tensor, workers: Mapping[int, Tensor]
    ) -> dict[str, float]:
        live = (workers[rank] for rank in self._sample_order if rank in workers)
        results = [
            row.as_dict() if torch.equal(vector, model) else self._setup.evaluate(vector)
            for vector in islice(live, MAX_WORKERS)
        ]
        if not results:
            return {}
        columns = {"worker_loss": sum(each["loss"] for each in results) / len(results)}
        if not np.isnan(row.accuracy):
            accuracies = np.array([each.get("accuracy", np.nan) for each in results])
            columns["worker_accuracy"] = float(accuracies.mean())
            columns["worst_worker_accuracy"] = float(accuracies.min())
        return columns

    def state(self, row: Metrics, model: Tensor, nodes: Sequence[Holder]) -> TrainingState:
        workers = self._workers(nodes)
        initial, ranks = self._setup.initial, sorted(workers)
        unbuilt = initial.clone() if self._on_demand else initial  # One copy serves all of them.
        return TrainingState(
            parameters=model.clone(),
            workers=[unbuilt if workers[r] is initial else workers[r].clone() for r in ranks],
            ranks=ranks,
            metrics=row,
            evaluate=self.evaluate,
            model=self.model,
            named=self.named,
        )

    def evaluate(self, vector: Tensor) -> dict[str, float]:
        vector = self._whole(vector, "evaluate").detach().to(self._setup.initial)
        return self._setup.evaluation.columns(vector)

    def model(self, vector: Tensor) -> nn.Module:
        vector = self._whole(vector, "model").detach().to(self._setup.initial)
        buffers = self._setup.evaluation.buffers(vector)
        state = self.named(vector) | buffers
        leading = self._setup.states.leading(in_memory=True)
        return self._setup.models.trained(state, python_state=leading, plain=True)

    def named(self, vector: Tensor) -> dict[str, Tensor]:
        layout = self._setup.layout
        return dict(zip(layout.names, layout.views(self._whole(vector, "named")), strict=True))

    def _whole(self, vector: Tensor | None, caller: str) -> Tensor:
        """Return the argument as a tensor, or raise ValueError unless it covers the whole model."""
        setup = self._setup
        needs = f"{caller} needs a vector of shape ({setup.layout.size},)"
        if vector is None:
            raise ValueError(f"{needs}, got None; an update by node.load has no gradient")
        shape = tuple((vector := torch.as_tensor(vector)).shape)
        if shape == (setup.layout.size,):
            return vector
        is_shard = any(shape == (layout.size,) for layout in setup.server_layouts)
        advice = ", which is one server's shard; use the whole model's parameters, or one server"
        raise ValueError(f"{needs}, got {shape}{advice if is_shard else ''}")

    def _call(self, function: Callable[..., Any], state: TrainingState) -> dict[str, float]:
        setup, samples = self._setup, state.metrics.samples
        generators = GlobalRandomState(setup.experiment.seed, samples)
        try:
            with fork_generators(setup.initial.device), generators.active(advance=False):
                return _as_columns(function(state))
        except Exception as error:
            name = getattr(function, "__name__", type(function).__name__)
            subject = f"track: {name} failed"
            reason = f"{type(error).__name__}: {error}{user_code_location(error)}"
            if not samples:
                raise ValueError(f"{subject}: {reason}") from error
            text = f"{subject} at {samples:,} samples and gave NaN: {reason}"
            note = Note(text, f"{NoteKind.FAILED_TRACKER} {name}")
            setup.notes += other_than([note], setup.notes)
            return {}


def _as_columns(result: object) -> dict[str, float]:
    if not isinstance(result, Mapping | None):
        raise TypeError(f"it must return a dict of numbers or None, got {type(result).__name__}")
    return {str(name): as_number(name, value) for name, value in (result or {}).items()}
