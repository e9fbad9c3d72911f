"""`--share-batches`: make each pass over a distributed `DataLoader` a shared loop.

In a shared loop, fast ranks take over the batches of slow ones. `hooks` calls `shared_iterator` in
place of `DataLoader.__iter__`, and `Session` warns if nothing ends up being shared.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from ...integrations._common import LIGHTNING_CANNOT_SHARE
from ...real.loop.sharing.batches import BatchLoop
from ...real.loop.sharing.loading import SHAREABLE_LOADER, Prefetcher, is_stream, shards_of
from ...real.loop.sharing.loop import OPEN_LOOPS
from ...util.callers import is_called_from
from ...util.errors import RunError

MAX_UNSHARED_STEPS = 10
"""The number of steps outside a shared loop after which the user is warned."""
_FALLBACK = "use --balance-batches with AllReduceSGD instead"
_obstacle = (
    f"the script does not train on {SHAREABLE_LOADER}; use optimizer.share(range(steps)) in it"
)
"""Why the latest loader that may be used for training is not shared, and what to do."""


def is_in_shared_loop() -> bool:
    """Return whether a loop is sharing batches, or has already reported why it cannot."""
    return any(loop.has_joined or loop.is_declined for loop in OPEN_LOOPS)


def nothing_shared_warning() -> str:
    return f"--share-batches shares nothing, because {_obstacle}"


def _why_not_shareable(loader: DataLoader[Any]) -> str:
    """Return why a loader's batches cannot be shared, and what to do instead."""
    if is_stream(loader):
        return "the dataset is iterable; use optimizer.share(range(steps)) in the script"
    if is_called_from("transformers.trainer"):
        return f"the Trainer loads them; use OffbeatTrainer(share_batches=True), or {_FALLBACK}"
    # Name the custom sampler, or the loader itself if its sampler is the usual one.
    batch_sampler = loader.batch_sampler
    sampler = loader.sampler if batch_sampler is None else batch_sampler
    sampler = sampler.sampler if type(sampler) is BatchSampler else sampler
    unsupported = type(loader if isinstance(sampler, DistributedSampler) else sampler)
    return f"it needs {SHAREABLE_LOADER}, and the script uses {unsupported.__name__}; {_FALLBACK}"


def _refuse_lightning() -> None:
    raise RunError(LIGHTNING_CANNOT_SHARE)


def shared_iterator(loader: DataLoader[Any]) -> Iterator[Any] | None:
    """Return a shared iterator, or None if the loader cannot be shared or is not for training."""
    global _obstacle
    if not torch.is_grad_enabled():
        return None
    if (shards := shards_of(loader)) is None:
        _obstacle = _why_not_shareable(loader)
        return None
    if is_called_from(("lightning.pytorch.", "pytorch_lightning.")):
        # Raise at the first batch, because Lightning's teardown would hide an error from `iter`.
        return iter(_refuse_lightning, None)  # This form of `iter` calls it for each item.
    return iter(BatchLoop(shards, Prefetcher(loader), _FALLBACK))
