"""The study runner for sparse Hogwild!, simulated as by `offbeat hogwild --workers`."""

from __future__ import annotations

import dataclasses
import math
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from ... import hogwild
from ...experiments.config_diff import is_within
from ...experiments.parsing.assignments import (
    Assignment,
    apply_assignments,
    create_from_settings,
    expand_value,
)
from ...util.errors import Failure
from ...util.notices import Note
from ..schema import Settings, StudyError
from .base import Record, Runner, Speed

_TRAINING_FIELDS = tuple(field.name for field in dataclasses.fields(hogwild.Settings))


class HogwildRunner(Runner):
    """Trains a sparse problem with simulated lock-free workers.

    Measures can use `loss`, `test_error`, `collision_rate`, `gradient_collision_rate`, `lost_rate`,
    and the sparsity statistics `omega`, `delta` and `rho`.
    """

    fields = ("problem", *_TRAINING_FIELDS)

    def parse(
        self, settings: Sequence[Assignment]
    ) -> tuple[hogwild.SparseProblem, hogwild.Settings]:
        options = [
            (name, expand_value(name, v)) for name, v in settings if is_within(name, "problem")
        ]
        base = hogwild.SparseProblem
        problem = create_from_settings(
            base, "problem", apply_assignments(options, base, "problem") or {}
        )
        training = {name: value for name, value in settings if not is_within(name, "problem")}
        return problem, create_from_settings(hogwild.Settings, "", training)

    def load_data(self, settings: Settings) -> None:
        problem, _ = self.build(settings)
        problem.instance()

    def check(self, settings: Settings) -> None:
        try:
            self.build({"problem": settings.get("problem")})
        except StudyError as error:
            raise StudyError("it needs one of the problems of `offbeat hogwild`") from error
        super().check(settings)

    def trial(self, settings: Settings) -> Record:
        with tempfile.TemporaryDirectory() as folder:
            return self.run(self.build(settings | {"epochs": 1}), 0, Path(folder))

    def speed(self, settings: Settings, replicas: int) -> Speed:
        self.trial(settings)  # Compiles the kernels.
        start = time.process_time()
        self.trial(settings)
        return Speed(step=time.process_time() - start)

    def cost(self, settings: Settings, speed: Speed) -> tuple[float, float]:
        _, training = self.build(settings)
        return training.epochs * speed.step, 0

    def run(
        self, config: tuple[hogwild.SparseProblem, hogwild.Settings], seed: int, folder: Path
    ) -> Record:
        problem, training = config
        try:
            outcome = hogwild.simulate(problem, dataclasses.replace(training, seed=seed))
        except hogwild.Diverged as error:
            return Record(error=Note(f"{Failure.DIVERGED}: {error}", Failure.DIVERGED))
        hogwild.save([outcome], folder)
        history = [
            {"epoch": index, "seconds": epoch.seconds, "loss": epoch.objective}
            | {"test_error": math.nan}  # The default for a problem without a test set.
            | {name.replace(" ", "_"): value for name, value in epoch.errors.items()}
            for index, epoch in enumerate(outcome.epochs)
        ]
        summary = {name: getattr(outcome.sparsity, name) for name in ("omega", "delta", "rho")}
        summary["parameters"] = outcome.x.size
        if (collisions := outcome.collisions) is not None:
            summary["collision_rate"] = collisions.collision_rate
            summary["gradient_collision_rate"] = collisions.gradient_collision_rate
            summary["lost_rate"] = collisions.loss_rate
            summary["staleness_mean"] = collisions.mean_lag
            summary["staleness_max"] = collisions.max_lag
        return Record(history=history, summary=summary)
