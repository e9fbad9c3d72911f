"""`--share-batches`: make each pass over a distributed `DataLoader` a shared loop."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from ...runtime.loop.sharing.batches import BatchLoop
from ...runtime.loop.sharing.loading import SHAREABLE, Prefetcher, shards_of
from ...util.callers import is_called_from
from ...util.errors import RunError
from .._common import LIGHTNING_CANNOT_SHARE

NOTHING_SHARED = (
    f"--share-batches shares nothing, because the script does not train on {SHAREABLE}; for a loop "
    "over steps use optimizer.share(range(steps)), and for the Hugging Face Trainer use "
    "OffbeatTrainer(share_batches=True)"
)
MAX_UNSHARED_STEPS = 10
"""The number of steps outside a shared loop after which the user is told so."""


class _SizedIterator(Iterator[Any]):
    """Has a length, like the loader's own iterator."""

    def __init__(self, loop: BatchLoop) -> None:
        self._batches, self._length = iter(loop), len(loop)

    def __next__(self) -> Any:
        return next(self._batches)

    def __len__(self) -> int:
        return self._length


def _refuse_lightning() -> None:
    raise RunError(LIGHTNING_CANNOT_SHARE)


def shared_iterator(loader: DataLoader[Any]) -> Iterator[Any] | None:
    """Return None if the loader cannot be shared, or is not used for training."""
    if not torch.is_grad_enabled() or (shards := shards_of(loader)) is None:
        return None
    if is_called_from(("lightning.pytorch.", "pytorch_lightning.")):
        return iter(_refuse_lightning, None)  # Its teardown would hide an error from `iter`.
    return _SizedIterator(BatchLoop(shards, Prefetcher(loader)))
