"""Choose the samples of a stock dataset, and follow the changes that a user makes to it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.problems.samples import Gather
from offbeat.problems.wrappers import Unwrapped, unwrap
from offbeat.util.devices import send

from .steps import NotStock, settings_of, steps_of
from .tables import Tables, tables_of

CHECKED_SAMPLES = 16
Chooser = Callable[[NDArray[Any], torch.Generator], Gather | None]
"""Chooses the samples at some indices. It returns None, without a draw, if they must be read
singly, and raises IndexError if one does not exist."""


class StockReader:
    """Makes the batches of one dataset on a device, which holds up to `max_bytes` of images.

    The wrappers and transforms are read for every `chooser`, and the indices and labels for every
    batch. On the CPU, so are the pixels.
    """

    def __init__(self, device: str, max_bytes: int) -> None:
        self.tables: Tables | None = None
        self.obstacle: str | None = None
        """Why the dataset was last read sample by sample, if it ever was."""
        self._device = device
        self._max_bytes = max_bytes
        self._data: object = None
        self._settings: object = None
        """With `_data`, what `tables` was made for."""

    def __reduce__(self) -> tuple[Any, ...]:
        return StockReader, (self._device, self._max_bytes)

    def chooser(self, dataset: Any) -> Chooser | None:
        """Return a function that chooses samples of the dataset as it is now, or set `obstacle`."""
        inner = unwrap(dataset)
        try:
            steps = steps_of(inner)
            settings = torch.get_default_dtype(), [settings_of(step) for step in steps]
            if inner.dataset.data is not self._data or settings != self._settings:
                self._data = inner.dataset.data
                self._settings = settings
                self.tables = None  # If the next line fails, it is not tried again.
                self.tables = self._checked_tables(dataset, inner, steps)
        except NotStock as error:
            self.obstacle = str(error)
            return None
        return None if self.tables is None else partial(self._choose, inner, self.tables)

    def _choose(
        self, inner: Unwrapped, tables: Tables, indices: NDArray[Any], generator: torch.Generator
    ) -> Gather | None:
        rows = inner.rows_of(indices)
        if rows.ndim != 1:
            return None
        count = len(tables.images)
        if rows.min() < -count or rows.max() >= count:  # On a GPU, this would end the process.
            raise IndexError("index out of range")
        labels = _labels(inner.dataset.targets, rows)
        if labels.dtype != np.int64 or labels.shape != rows.shape:
            self.obstacle = "its targets are not 64-bit integers"
            return None
        drawn = tables.draw(len(rows), generator)
        choice = np.array([rows % count, labels, *drawn], dtype=np.int64)
        return Gather(tables.batch, torch.from_numpy(choice))

    def _checked_tables(self, dataset: Any, inner: Unwrapped, steps: list[Any]) -> Tables:
        is_for_cpu = torch.device(self._device).type == "cpu"
        try:
            with torch.random.fork_rng(devices=[]):
                tables = tables_of(inner.dataset.data, steps, is_for_cpu)
                if not is_for_cpu:
                    if tables.images.nbytes > self._max_bytes:
                        raise NotStock("it is too large to keep on the device")
                    tables = tables.to(self._device)
                _require_same(tables, dataset, inner)
        except NotStock:
            raise
        except Exception as error:  # Reading it sample by sample reports what is wrong.
            raise NotStock(f"its transforms cannot be tabulated: {error}") from error
        return tables


def _labels(targets: Any, rows: NDArray[Any]) -> NDArray[Any]:
    if isinstance(targets, Tensor):
        return targets.numpy()[rows]
    return np.array([targets[row] for row in rows.tolist()])


def _require_same(tables: Tables, dataset: Any, inner: Unwrapped) -> None:
    """Compare a few samples with torchvision's, since any release or device may differ."""
    indices = np.linspace(0, len(dataset) - 1, CHECKED_SAMPLES, dtype=np.int64)
    torch.default_generator.manual_seed(0)
    expected = torch.stack([dataset[index][0] for index in indices.tolist()])
    rows = inner.rows_of(indices) % len(tables.images)
    generator = torch.Generator().manual_seed(0)
    choice = np.stack([rows, rows, *tables.draw(len(rows), generator)])
    found, _ = tables.batch(send(torch.from_numpy(choice), tables.images.device))
    forms = {(type(each), each.dtype, each.stride()) for each in (expected, found)}
    has_same_draws = generator.get_state().equal(torch.get_rng_state())
    if not (len(forms) == 1 and found.equal(send(expected, found.device)) and has_same_draws):
        raise NotStock("its samples differ from those that its transforms should give")
