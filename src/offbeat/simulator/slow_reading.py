"""Tell the user when reading samples one by one takes most of a run on an accelerator.

This depends on the machine, so it is printed and is no note of the run.
"""

from __future__ import annotations

import time

from ..problems import Data, Problem, Supervised
from ..problems.datasets import DatasetSplit, is_lazy_dataset
from ..util.notices import say_once

MIN_SECONDS = 5.0
"""The least time spent reading that is worth a message."""


class SlowReading:
    """Compares the time spent reading a run's datasets with the time since it was created."""

    def __init__(self, problem: Problem, data: Data) -> None:
        self._can_preload = isinstance(problem, Supervised)
        named = {"train": data.train, "validation": data.validation, "test": data.test}
        self._splits = {name: split for name, split in named.items() if is_lazy_dataset(split)}
        self._began = time.perf_counter()
        self._before = self._seconds()
        """The trials of a comparison share their splits."""

    def check(self) -> None:
        """Print the reason and the remedy for the slowest split, unless this process has."""
        spent = {name: seconds - self._before[name] for name, seconds in self._seconds().items()}
        if sum(spent.values()) > max(MIN_SECONDS, (time.perf_counter() - self._began) / 2):
            name = max(spent, key=spent.__getitem__)
            split = self._splits[name]
            say_once(
                f"most of this run's time goes to reading data: the {name} set is read sample by "
                f"sample, since {split.obstacle_to_batching()}; {self._remedy(name, split)}"
            )
            self._splits = {}

    def _seconds(self) -> dict[str, float]:
        watches = {name: split._reading for name, split in self._splits.items()}
        return {name: watch.seconds for name, watch in watches.items() if watch is not None}

    def _remedy(self, name: str, split: DatasetSplit) -> str:
        remedy = "raise num_workers" if name == "train" else "raise evaluate_every"
        if self._can_preload and split.collate_fn is None:
            return f"{remedy}, or pass preload=True if it has no random transform"
        return remedy
