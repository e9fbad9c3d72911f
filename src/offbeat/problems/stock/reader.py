"""Choose the samples of a stock dataset, and follow the changes that a user makes to it."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.problems.samples import Gather
from offbeat.util.devices import send

from .steps import NotStock, settings_of, steps_of
from .tables import Tables, tables_of

CHECKED_SAMPLES = 16


class StockReader:
    """Makes the batches of one dataset on a device, which holds up to `max_bytes` of images.

    The transforms and the labels are read from the dataset for every batch. On the CPU, so are the
    pixels.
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

    def refresh(self, dataset: Any) -> Tables | None:
        """Return the tables of the dataset as it is now, or else set `obstacle`."""
        try:
            steps = steps_of(dataset)
            settings = torch.get_default_dtype(), [settings_of(step) for step in steps]
            if dataset.data is not self._data or settings != self._settings:
                self._data = dataset.data
                self._settings = settings
                self.tables = None  # If the next line fails, it is not tried again.
                self.tables = self._checked_tables(dataset, steps)
        except NotStock as error:
            self.obstacle = str(error)
            return None
        return self.tables

    def gather(self, dataset: Any, rows: NDArray[Any], generator: torch.Generator) -> Gather | None:
        """Choose the samples in `rows`. Return None, without a draw, if they must be read singly.

        Raises:
            IndexError: if a row does not exist.
        """
        tables = self.refresh(dataset)
        if tables is None or rows.ndim != 1:
            return None
        count = len(tables.images)
        if rows.min() < -count or rows.max() >= count:  # On a GPU, this would end the process.
            raise IndexError("index out of range")
        labels = _labels(dataset.targets, rows)
        if labels.dtype != np.int64 or labels.shape != rows.shape:
            self.obstacle = "its targets are not 64-bit integers"
            return None
        drawn = tables.draw(len(rows), generator)
        choice = np.stack([rows % count, labels, *drawn], dtype=np.int64)
        return Gather(tables.batch, torch.from_numpy(choice))

    def _checked_tables(self, dataset: Any, steps: list[Any]) -> Tables:
        is_for_cpu = torch.device(self._device).type == "cpu"
        try:
            with torch.random.fork_rng(devices=[]):
                tables = tables_of(dataset.data, steps, is_for_cpu)
                if not is_for_cpu:
                    if tables.images.nbytes > self._max_bytes:
                        raise NotStock("it is too large to keep on the device")
                    tables = tables.to(self._device)
                _require_same(tables, dataset)
        except NotStock:
            raise
        except Exception as error:  # Reading it sample by sample reports what is wrong.
            raise NotStock(f"its transforms cannot be tabulated: {error}") from error
        return tables


def _labels(targets: Any, rows: NDArray[Any]) -> NDArray[Any]:
    if isinstance(targets, Tensor):
        return targets.numpy()[rows]
    return np.array([targets[row] for row in rows.tolist()])


def _require_same(tables: Tables, dataset: Any) -> None:
    """Compare a few samples with torchvision's, since any release or device may differ."""
    rows = np.linspace(0, len(tables.images) - 1, CHECKED_SAMPLES, dtype=np.int64)
    torch.default_generator.manual_seed(0)
    expected = torch.stack([dataset[row][0] for row in rows.tolist()])
    generator = torch.Generator().manual_seed(0)
    choice = np.stack([rows, rows, *tables.draw(len(rows), generator)])
    found, _ = tables.batch(send(torch.from_numpy(choice), tables.images.device))
    forms = {(type(each), each.dtype, each.stride()) for each in (expected, found)}
    has_same_draws = generator.get_state().equal(torch.get_rng_state())
    if not (len(forms) == 1 and found.equal(send(expected, found.device)) and has_same_draws):
        raise NotStock("its samples differ from those that its transforms should give")
