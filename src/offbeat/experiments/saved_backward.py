"""Continue saved work with its own `cluster.backward`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from .config_diff import BACKWARD_SETTING, settings
from .experiment import Experiment


def with_backward(experiment: Experiment, backward: float | None) -> Experiment:
    """Return the experiment with this `cluster.backward`, unless it sets its own."""
    if backward is None or experiment.cluster.backward is not None:
        return experiment
    return replace(experiment, cluster=replace(experiment.cluster, backward=backward))


def with_saved_backward(experiment: Experiment, saved: Mapping[str, Any]) -> Experiment:
    """Apply `with_backward` for the config of a run or checkpoint."""
    return with_backward(experiment, settings(saved).get(BACKWARD_SETTING))
