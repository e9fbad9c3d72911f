"""How a run is evaluated and sped up.

Built-in problems keep the choices of their published results. Other code reads a `Policy`.
"""

from dataclasses import dataclass

from ..experiments.experiment import Experiment
from ..experiments.identity.inputs import may_have_own_split
from ..problems.own import is_own_problem


@dataclass(frozen=True, kw_only=True)
class Policy:
    """The choices that depend on who wrote a problem.

    Args:
        adapts_schedule: whether a costly model is evaluated less often.
        adapts_evaluation: whether the model's cost decides on the loss checks, and on the batches
            within an evaluation.
        shuffles_statistics: whether batch norm statistics come from a fixed permutation of a
            `Split`. Evenly spaced samples can all have one class if the classes alternate.
        activation_bytes: the size that the largest tensor of an evaluation should have on the CPU.
        max_vmap_parameters: the largest model that `vmap` batches on the CPU. Beyond it, memory
            traffic costs more than batching saves.
        runs_trial: whether a `Trial` examines the model and measures its memory.
    """

    adapts_schedule: bool
    adapts_evaluation: bool
    shuffles_statistics: bool
    activation_bytes: int
    max_vmap_parameters: int
    runs_trial: bool


def resolve_policy(experiment: Experiment) -> Policy:
    """Return the policy of an experiment."""
    is_own = is_own_problem(experiment.problem)
    is_default = experiment.evaluate_every is None and experiment._evaluations != "all"
    return Policy(
        adapts_schedule=is_own and is_default and experiment.budget.accuracy is None,
        adapts_evaluation=is_own,
        shuffles_statistics=is_own and may_have_own_split(experiment.problem),
        activation_bytes=(2 if is_own else 8) << 20,
        max_vmap_parameters=64_000 if is_own else 200_000,
        runs_trial=is_own or not experiment.device.startswith("cpu"),
    )
