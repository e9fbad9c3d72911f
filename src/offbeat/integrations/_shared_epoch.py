"""One epoch of a Hugging Face `Trainer` whose ranks share batches."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard
from accelerate.utils import gather_object, synchronize_rng_states

from ..distributed.sharing.batches import BatchLoop
from ..distributed.sharing.loading import Prefetcher, Shards
from ..distributed.sharing.loop import LoopIterator
from ..util.patches import replace

_BALANCING = "run the plain Trainer with offbeat launch --balance-batches"


class _Segment(BatchLoop):
    """A shared loop over the steps up to the next log, evaluation or save."""

    def count_steps(self, own: int, ddp: int, *, has_ended: bool = False) -> None:
        """Skip the check for drifting step counts, since `global_step` follows the whole job."""


class SharedEpoch:
    """Runs `Trainer._run_epoch` with shared batches.

    All ranks must log, evaluate and save together. So the epoch is cut into segments at those
    steps, each segment is one shared loop, and `global_step` follows the job's progress.

    Args:
        arguments: The keyword arguments of `_run_epoch`.
    """

    def __init__(self, trainer: Any, arguments: dict[str, Any]) -> None:
        self._trainer, self._arguments = trainer, arguments
        self._window: int = trainer.args.gradient_accumulation_steps
        self._shards = _shards(arguments["train_dataloader"], arguments["epoch"], trainer.args)
        self._prefetcher = Prefetcher(arguments["train_dataloader"].base_dataloader)
        is_resumed = arguments["epoch"] == arguments["epochs_trained"]
        skipped = arguments["steps_trained_in_current_epoch"] if is_resumed else 0
        self._start = self._stop = skipped // self._window
        """The range of this epoch's steps that forms the current segment."""
        self._offset: int = trainer.state.global_step - self._start
        self._next: list[Any] = []
        self._batches: LoopIterator[Any] | None = None

    def run(self, run_epoch: Callable[..., None]) -> None:
        trainer, handler = self._trainer, self._trainer.callback_handler
        collect, on_step_end = trainer.get_batch_samples, handler.on_step_end

        def get_batch_samples(_: Iterator[Any], count: int, device: Any) -> Any:
            return collect(iter(self._next or self._begin_segment()), count, device)

        def end_step(*args: Any) -> Any:
            self._advance()
            return on_step_end(*args)

        unbounded = dict.fromkeys(("steps_in_epoch", "num_update_steps_per_epoch"), sys.maxsize)
        no_data = {"train_dataloader": (), "steps_trained_in_current_epoch": 0}
        reason = "Feed the `Trainer` shared batches, and count the job's steps"
        with (
            replace(trainer, "get_batch_samples", get_batch_samples, reason),
            replace(handler, "on_step_end", end_step, reason),
        ):
            try:
                run_epoch(**self._arguments | unbounded | no_data)
            finally:
                if self._batches is not None:
                    self._batches.close()

    def _begin_segment(self) -> list[Any]:
        self._start, self._stop = self._stop, self._stop + 1
        while not self._ends_segment(self._stop):
            self._stop += 1
        part, whole = slice(self._start * self._window, self._stop * self._window), self._shards
        shards = Shards(whole.index, whole.count, lambda shard: whole.batches(shard)[part])
        self._loop = _Segment(shards, self._prefetcher, _BALANCING)
        self._batches = iter(self._loop)
        return list(islice(self._batches, self._window))

    def _ends_segment(self, step: int) -> bool:
        args, state, total = self._trainer.args, self._trainer.state, self._offset + step
        intervals = (
            (args.logging_strategy, state.logging_steps),
            (args.eval_strategy, state.eval_steps),
            (args.save_strategy, state.save_steps),
        )
        return (
            step >= self._arguments["num_update_steps_per_epoch"]
            or total >= state.max_steps
            or (total == 1 and args.logging_first_step)
            or any(kind == "steps" and every and total % every == 0 for kind, every in intervals)
        )

    def _advance(self) -> None:
        """Claim the next step's batches, if the segment has any left, and update the progress."""
        assert self._batches is not None
        trainer, arguments = self._trainer, self._arguments
        self._next = list(islice(self._batches, self._window))
        step = self._stop
        if self._next:
            step = min(self._start + self._loop.position + 1, self._stop - 1)
        done = min(step * self._window / arguments["steps_in_epoch"], 1.0)
        trainer.state.global_step = self._offset + step
        trainer.state.epoch = arguments["epoch"] + done
        trainer.control.should_epoch_stop |= step == arguments["num_update_steps_per_epoch"]


def _shards(loader: Any, epoch: int, args: Any) -> Shards:
    """Return the batches that Accelerate would give each rank in this epoch. A collective."""
    own = getattr(loader, "batch_sampler", None)
    if not isinstance(own, BatchSamplerShard):
        raise ValueError(
            "share_batches=True needs a training dataset with a length and random access, without "
            "dispatch_batches; pass such a dataset, or do not share"
        )
    loader.set_epoch(epoch)
    if hasattr(own.batch_sampler, "set_epoch"):
        own.batch_sampler.set_epoch(epoch)  # pyright: ignore[reportAttributeAccessIssue]
    synchronize_rng_states(loader.rng_types or [], loader.synchronized_generator)
    # Ranks that take different numbers of batches leave the global generator in different states.
    with torch.random.fork_rng(devices=[]):
        seed = args.seed if args.data_seed is None else args.data_seed
        torch.default_generator.manual_seed(seed + epoch)
        everyone = gather_object([list(own)])
    return Shards(args.process_index, len(everyone), everyone.__getitem__)
