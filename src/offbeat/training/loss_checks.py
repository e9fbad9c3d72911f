"""When a simulated or real run checks its training loss against `budget.train_loss`.

Evaluations are too far apart to stop just below the target. Checks compute only the training loss,
and record nothing. Their schedule depends on the losses and not on measured times, so a simulation
stays reproducible.

Checks become more frequent as the loss nears the target. In a long run, they take at most about as
much time as the gradients. With batch norm, a check first estimates the loss from each batch's own
statistics, and computes the exact loss only near the target.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from ..runs.outcome import TARGET_LOSS_RANGE
from .experiment_setup import ExperimentSetup

CAUTION = 4
"""The next check is due after this fraction (1 / `CAUTION`) of the shortest expected approach."""
NEAR = 1.1
"""Within this factor of the target, checks are as frequent as their cost allows."""
SLOPE_DECAY = 0.9
"""The factor by which each check discounts the steepest change that was seen before."""
FREE_CHECKS = 100
"""Beyond this many, checks may cost at most as much as the gradients."""
CALL_MULTIPLICATIONS = 3e6
"""The fixed cost of a gradient or a check, in the multiplications that take as long."""
CHEAP_WORK = 4e8
"""The most multiplications in a cheap check. `FREE_CHECKS` of them take under a second."""
MIN_POWER, MIN_DISTANCE = 2.5, 0.025
"""Costly checks assume that the loss falls like time ** -power, and by this fraction at least."""
POWER_MARGIN, POWER_DECAY, MAX_POWER = 3, 0.7, 12
"""They raise that power to a multiple of the steepest recent one, which noise and delay cause."""
EXACT_WITHIN = 1.03
"""Above this multiple of the target, a costly check accepts a corrected rough loss."""
CALIBRATE_WITHIN = 1.25
"""The same before the first exact loss. A rough loss can be 15% too high if the loss is small."""
MAX_DIPS = 8
"""How often a noisy loss may be found below the target's range without ending the run."""


def check_cost(parameters: int, batch_size: int, checked_samples: int) -> float:
    """Estimate the cost of one check in gradients. A gradient costs three forward passes."""
    gradient = CALL_MULTIPLICATIONS + 3 * batch_size * parameters
    return (CALL_MULTIPLICATIONS + checked_samples * parameters) / gradient


@dataclass
class LossChecks:
    """The schedule of cheap checks, and of built-in problems. Its times are counts of gradients.

    Args:
        target: the training loss at which the run stops.
        cost: the result of `check_cost`.
        due: the time of the next check.
        count: the number of checks so far.
        last: the time and the loss of the latest check.
        steps: the run's optimizer steps at that check. Without a new step, no check is needed.
        slope: the steepest recent change of the logarithm of the loss, per gradient.
    """

    target: float
    cost: float
    due: float = 0
    count: int = 0
    last: tuple[int, float] | None = None
    steps: int = 0
    slope: float = 0.0

    def record(self, gradients: int, steps: int, loss: float) -> bool:
        """Schedule the check after one that found `loss`. Return whether the run should stop."""
        self.count, self.steps = self.count + 1, steps
        if not self.target < loss < math.inf:  # The run stops, or has diverged.
            self.due = 2 * gradients
            return loss <= self.target
        if self.last is not None:
            change = abs(math.log(loss / self.last[1])) / max(1, gradients - self.last[0])
            self.slope = max(change, SLOPE_DECAY * self.slope)
        self.last = gradients, loss
        # Assume that the loss may fall at its steepest recent slope, and at least like 1 / time.
        distance = math.log(loss / (TARGET_LOSS_RANGE * self.target))
        approach = distance / max(self.slope, 1 / max(1, gradients))
        if loss < NEAR * self.target:  # A few noisy updates could pass the target, at any slope.
            approach = min(approach, self.cost)
        self.due = max(gradients + approach / CAUTION, (self.count - FREE_CHECKS) * self.cost)
        return False


@dataclass
class CostlyLossChecks(LossChecks):
    """A schedule with fewer checks, which measures the distance from the lowest loss so far.

    Args:
        slope: the steepest recent change of the logarithm of the loss, per logarithm of time.
        first: the loss at the first check.
        lowest: the lowest loss so far.
        is_noisy: whether the loss has risen between two checks, within twice the target.
        dips: the number of checks that found the loss below the target's range.
        correction: the ratio of the exact to the rough loss when both were last computed, or 0.
    """

    first: float = 0.0
    lowest: float = math.inf
    is_noisy: bool = False
    dips: int = 0
    correction: float = 0.0

    def loss(self, rough: float | None, exact: Callable[[], float]) -> float:
        """Return the corrected `rough` loss if it is clearly above the target, or else `exact`."""
        if not rough:
            return exact()
        estimate = rough * (self.correction or 1)
        if estimate > self.target * (EXACT_WITHIN if self.correction else CALIBRATE_WITHIN):
            return estimate
        loss = exact()
        self.correction = min(1.0, loss / rough)  # A larger one could delay the next exact loss.
        return loss

    def record(self, gradients: int, steps: int, loss: float) -> bool:
        self.count, self.steps = self.count + 1, steps
        self.is_noisy |= self.last is not None and self.last[1] < loss < 2 * self.target
        if self.last is not None and 0 < self.last[0] < gradients and min(loss, self.lowest) > 0:
            change = abs(math.log(loss) - math.log(self.last[1]))
            self.slope = max(POWER_DECAY * self.slope, change / math.log(gradients / self.last[0]))
        self.last, self.lowest = (gradients, loss), min(self.lowest, loss)
        if self.is_noisy and loss < TARGET_LOSS_RANGE * self.target and self.dips < MAX_DIPS:
            self.dips += 1  # The next steps will probably return to the range.
            return False
        if not self.target < loss < math.inf:  # The run stops, or has diverged.
            self.due = 2 * gradients
            return loss <= self.target
        self.first = self.first or loss
        # A loss that falls exponentially reaches the target with the second of these powers.
        power = max(MIN_POWER, math.log(self.first / self.target))
        power = max(power, min(MAX_POWER, POWER_MARGIN * self.slope))
        distance = max(MIN_DISTANCE, math.log(max(1, self.lowest / self.target)))
        self.due = max(gradients * (1 + distance / power), (self.count - FREE_CHECKS) * self.cost)
        return False


def loss_checks_for(setup: ExperimentSetup) -> LossChecks | None:
    """Return a new schedule, or None if the budget has no training loss."""
    if (target := setup.experiment.budget.train_loss) is None:
        return None
    evaluation, samples = setup.evaluation, setup.evaluation.train_samples
    passes = samples + evaluation.estimation_samples
    if setup.policy.adapts_evaluation and evaluation.exceeds(passes, CHEAP_WORK):
        return CostlyLossChecks(target, passes / (3 * setup.batch_size))
    return LossChecks(target, check_cost(setup.layout.size, setup.batch_size, samples))


def checked_loss(checks: LossChecks, setup: ExperimentSetup, model: Tensor) -> float:
    """Return the training loss of a model (d,), as exactly as the schedule needs it."""
    evaluation = setup.evaluation
    if isinstance(checks, CostlyLossChecks):
        return checks.loss(evaluation.rough_train_loss(model), lambda: evaluation.train_loss(model))
    return evaluation.train_loss(model)
