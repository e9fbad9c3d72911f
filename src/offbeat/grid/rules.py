"""The device, and the rules for data, shards and evaluations, that a directory remembers.

They keep later runs comparable with saved ones after a default has changed. Each applies only to a
call that leaves it open.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

from ..experiments.config_diff import IN_STEP_SETTING
from ..experiments.experiment import Experiment


@dataclass(frozen=True)
class Rules:
    """The rules of one call.

    Args:
        remembered: all values that its directory remembers.
        varied: the settings that it sweeps or varies.
    """

    remembered: Mapping[str, Any]
    varied: Collection[str] = ()

    @classmethod
    def of(
        cls, remembered: Mapping[str, Any], varied: Collection[str], data_version: int | None
    ) -> Self:
        """Return the rules of a call, which may have given a `data_version`."""
        given = {} if data_version is None else {"data_version": data_version}
        return cls({**remembered, **given}, varied)

    @property
    def device(self) -> str | None:
        return self._value("device")

    def apply(self, experiment: Experiment) -> Experiment:
        """Return the experiment with all but the device. Applying them again changes nothing."""
        version = self._value("data_version")
        if version is not None and (experiment.data_version or 1) > version:
            experiment = experiment.with_data_version(version)
        if self._value("balances_in_turn") and "partition.in_turn" not in self.varied:
            experiment = experiment.with_shards_in_turn()
        if self._value(IN_STEP_SETTING) is False and experiment.evaluate_in_step is None:
            experiment = replace(experiment, evaluate_in_step=False)
        return experiment

    def after(self, experiment: Experiment) -> dict[str, Any]:
        """Return what the directory remembers after a call with this experiment."""
        names = (name for name in ("device", IN_STEP_SETTING) if name not in self.varied)
        return {**self.remembered, **{name: getattr(experiment, name) for name in names}}

    def _value(self, name: str) -> Any:
        return None if name in self.varied else self.remembered.get(name)
