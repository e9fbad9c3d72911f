"""How a run is evaluated and sped up.

Built-in problems keep the choices of their published results, and a run that offbeat 0.6.0 began
keeps that release's. Other code reads a `Policy` instead of testing for these cases.
"""

from dataclasses import dataclass

from ..experiment import Experiment
from ..identity.inputs import is_own_problem, may_have_own_split


@dataclass(frozen=True, kw_only=True)
class Policy:
    """The choices that depend on who wrote a problem, or on which release began its run.

    Args:
        adapts_schedule: whether a costly model is evaluated less often.
        adapts_evaluation: whether the model's cost decides on the loss checks, and on the batches
            within an evaluation.
        shuffles_statistics: whether batch norm statistics come from a fixed permutation of a
            `Split`. Evenly spaced samples can all have one class if the classes alternate.
        activation_bytes: the size that the largest tensor of an evaluation should have on the CPU.
        max_vmap_parameters: the largest model that `vmap` batches on the CPU. Beyond it, memory
            traffic costs more than batching saves.
        runs_trial: whether speed-ups must first agree with plain PyTorch.
        records_suboptimality: whether a problem with an optimum gets that column.
        notes_schedule: whether a run says if it had few evaluations, or mostly evaluated.
        is_legacy: the argument of `resolve_policy`. Only checkpoints read it, to store it.
    """

    adapts_schedule: bool
    adapts_evaluation: bool
    shuffles_statistics: bool
    activation_bytes: int
    max_vmap_parameters: int
    runs_trial: bool
    records_suboptimality: bool
    notes_schedule: bool
    is_legacy: bool


def resolve_policy(experiment: Experiment, is_legacy: bool | None = None) -> Policy:
    """Return the policy of a new run, or that of a checkpoint that stored `is_legacy`."""
    if is_legacy is None:
        is_legacy = experiment._evaluations == "legacy"
    is_own = is_own_problem(experiment.problem)
    adapts = is_own and not is_legacy
    is_default = experiment.evaluate_every is None and experiment._evaluations == "auto"
    return Policy(
        adapts_schedule=adapts and is_default and experiment.budget.accuracy is None,
        adapts_evaluation=adapts,
        shuffles_statistics=adapts and may_have_own_split(experiment.problem),
        activation_bytes=(2 if adapts else 8) << 20,
        max_vmap_parameters=64_000 if is_own else 200_000,
        runs_trial=is_own or not experiment.device.startswith("cpu"),
        records_suboptimality=not is_legacy,
        notes_schedule=not is_legacy,
        is_legacy=is_legacy,
    )
