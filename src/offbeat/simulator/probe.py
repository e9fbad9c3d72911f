"""Train an experiment for a few steps, and keep the numbers that show how it begins.

Unlike a checksum, this *probe* also sees the files, libraries and environment that the code uses.
"""

from __future__ import annotations

import gc
import logging
import math
import warnings
from collections.abc import Sequence
from dataclasses import replace
from typing import TypedDict

import numpy as np
import torch

from ..experiments.experiment import Experiment
from ..experiments.identity.digest import crc
from ..experiments.identity.other_machines import this_machine
from ..experiments.identity.reachable import keeping_generators
from ..problems.batch import leaves
from ..training.attention import use_math_attention
from ..util.errors import RunError
from ..util.version import __version__
from .isolation import outside_callers_modes
from .simulation import LARGE_BYTES, Simulation

STEPS = 4
"""The number of minibatches per worker."""
ROUNDING = 1e-4
HALF_ROUNDING = 1e-2
"""The relative change that another machine or release may cause, and that in half precision."""
NOISE_MARGIN = 5
"""Two probes may agree within the tolerance by chance, so a third may differ this much more."""
_MAX_NUMBERS = 16
"""A longer series is stored as the means of this many stretches."""
_MAX_SCHEDULE_POINTS = 4096
_SERIES = {"schedule": "learning rates", "steps": "first steps", "splits": "evaluated losses"}

_log = logging.getLogger(__name__)


class Probe(TypedDict):
    """How an experiment begins with seed 0 on one machine."""

    series: dict[str, list[float]]
    """The schedule's factors, the minibatch losses, and the losses on the splits after them."""
    tolerance: float
    machine: int
    """It is equal where the series repeat exactly."""
    draws: int
    """It is equal where they repeat up to rounding, since the random numbers are the same."""


def probe(experiment: Experiment, *, is_saved: bool = False) -> Probe | None:
    """Return how an experiment begins, or None if it raises an exception, which a run reports.

    Raises:
        ValueError: in place of that exception if `is_saved`, since saved work has begun without it.
    """
    budget = replace(experiment.budget, accuracy=None, train_loss=None)
    try:
        experiment.problem.data()  # Only the first call may draw from the user's generators.
        with (
            keeping_generators(experiment, seed=0),
            warnings.catch_warnings(action="ignore"),
            torch.compiler.set_stance("force_eager"),
        ):
            beginning = _Beginning(
                replace(experiment, seed=0, track=(), budget=budget, evaluator="serial")
            )
            result = beginning.measure()
    except Exception as error:  # The user's code may raise anything.
        if is_saved:
            raise ValueError(
                f"cannot check the saved work, since its first steps now fail ({error}); restore "
                "the code and data that trained it, or choose another directory"
            ) from error
        _log.info("cannot train for a few steps: %s", error)
        return None
    is_large = beginning.matrix.nbytes + beginning.setup.initial.nbytes >= LARGE_BYTES
    del beginning
    if is_large:  # Its reference cycles would hold memory that the runs need.
        gc.collect()
    torch.cuda.empty_cache()
    return result


def changed_beginning(saved: Sequence[Probe], now: Probe, experiment: Experiment) -> str | None:
    """Name what differs from the saved probe that is most comparable, if any is.

    An experiment that does not repeat its own probe, as with an unseeded generator, has no change.
    If it repeats up to rounding, as with kernels that add in a random order, a larger one counts.
    """
    comparable = [old for old in saved if old["machine"] == now["machine"]]
    comparable += [old for old in saved if old["draws"] == now["draws"]]
    change = _difference(comparable[0], now) if comparable else None
    again = probe(experiment, is_saved=True) if change else None
    if again is None or _difference(now, again, now["tolerance"]):
        return None
    if _difference(now, again):
        return _difference(comparable[0], now, NOISE_MARGIN * now["tolerance"])
    return change


def _difference(old: Probe, new: Probe, tolerance: float | None = None) -> str | None:
    if tolerance is None:
        tolerance = 0.0 if old["machine"] == new["machine"] else old["tolerance"]
    for name, description in _SERIES.items():
        before = old["series"][name]
        after = new["series"][name]
        if len(before) != len(after):
            return description
        # A loss that has fallen to almost zero consists of rounding.
        floor = tolerance * abs(before[0]) if before else 0.0
        for one, other in zip(before, after, strict=True):
            if not math.isclose(one, other, rel_tol=tolerance, abs_tol=floor):
                return description
    return None


class _Beginning(Simulation):
    """A simulation that ends after `STEPS` minibatches per worker, and has no metrics."""

    def _evaluate(self, *, final: bool = False) -> None:
        self._same_step.turn_off()  # It would copy workers for nothing.

    def check_schedule(self) -> None:
        """Accept any schedule, since saved work may have trained with it."""

    @outside_callers_modes()
    def measure(self) -> Probe:
        dtypes = {self.setup.model_dtype}

        def watch(module: object, inputs: object, outputs: object) -> None:
            dtypes.update(leaf.dtype for leaf in leaves(outputs) if isinstance(leaf, torch.Tensor))

        if self.setup.scales_loss:  # Saved probes must stay comparable.
            self.setup.scales_loss = False
            self.gradients.renew()
        splits: list[float] = []
        # Seed the user's generators again: some checks of the setup draw only the first time.
        with keeping_generators(self.experiment, seed=0), self._apply_run_settings():
            use_math_attention(self.setup.initial.device)  # Fused kernels draw other masks.
            try:
                self._train()
                # Only the outputs of its layers show whether a model uses autocast.
                with torch.nn.modules.module.register_module_forward_hook(watch):
                    splits = self._split_losses()
            except RunError as error:  # A divergence is a result too.
                if error.failure.is_exception:
                    raise
            finally:
                self.scheduler.close()
                self.gradients.close()
            schedule = self._schedule_factors()
        steps = self.trace.gradients["loss"].tolist()
        series = {"schedule": schedule, "steps": steps, "splits": splits}
        here = this_machine()
        device = self.setup.initial.device
        # The random numbers of a GPU depend on its number of cores.
        hardware = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
        return Probe(
            series={name: _shortened(values) for name, values in series.items()},
            tolerance=HALF_ROUNDING if dtypes & {torch.float16, torch.bfloat16} else ROUNDING,
            machine=crc(*here.values(), hardware, __version__),
            draws=crc(here["draws"], hardware),
        )

    def _train(self) -> None:
        gradients = STEPS * self.method.active_workers(self.experiment.cluster.workers)
        self.begin()
        while self.computed < gradients and self.step():
            pass

    def _split_losses(self) -> list[float]:
        model = self.method.model(self._evaluations.nodes)
        self.evaluation.switches_loss = False  # Saved probes must stay comparable.
        columns = self.evaluation.columns(model)
        losses = [columns["loss"], columns["train_loss"]]
        if len(self.setup.data.validation) and self.experiment.evaluate_on == "test":
            losses.append(self.evaluation.validation(model)["loss"])
        return losses

    def _schedule_factors(self) -> list[float]:
        batch_size = self.setup.batch_size
        samples = self.experiment.sample_budget or _MAX_SCHEDULE_POINTS * batch_size
        stride = max(batch_size, samples // _MAX_SCHEDULE_POINTS)
        return [self.setup.schedule.factor(position) for position in range(0, samples, stride)]


def _shortened(values: Sequence[float]) -> list[float]:
    """Return at most `_MAX_NUMBERS` means. JSON cannot store one that is not finite: it is -1."""
    if not values:
        return []
    stretches = np.array_split(np.array(values, dtype=float), min(len(values), _MAX_NUMBERS))
    means = (float(stretch.mean()) for stretch in stretches)
    return [mean if math.isfinite(mean) else -1.0 for mean in means]
