"""One epoch of a Hugging Face `Trainer` whose ranks share batches.

With `share_batches=True`, fast ranks take over the batches of slow ones, so the ranks take
different numbers of steps. One pass over batches that are shared in this way is a *shared loop*.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard
from accelerate.utils import gather_object, synchronize_rng_states

from ..real.loop.sharing.batches import BatchLoop
from ..real.loop.sharing.loading import Prefetcher, Shards
from ..real.loop.sharing.loop import LoopIterator
from ..util.patches import replace

_ALTERNATIVE_ADVICE = "run the plain Trainer with offbeat launch --balance-batches"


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
        self._batches_per_step: int = trainer.args.gradient_accumulation_steps
        self._shards = _gather_shards(
            arguments["train_dataloader"], arguments["epoch"], trainer.args
        )
        self._prefetcher = Prefetcher(arguments["train_dataloader"].base_dataloader)
        is_resumed = arguments["epoch"] == arguments["epochs_trained"]
        skipped_batches = arguments["steps_trained_in_current_epoch"] if is_resumed else 0
        self._start = self._stop = skipped_batches // self._batches_per_step
        """The range of this epoch's steps that forms the current segment."""
        self._first_global_step: int = trainer.state.global_step - self._start
        """The value of `global_step` at the start of the epoch."""
        self._next_batches: list[Any] = []
        """The batches claimed for the next step. Empty at the end of a segment."""
        self._batches: LoopIterator[Any] | None = None

    def run(self, run_epoch: Callable[..., None]) -> None:
        """Call the `Trainer`'s own `run_epoch`, but supply its batches and decide when it ends."""
        trainer, handler = self._trainer, self._trainer.callback_handler
        get_samples, on_step_end = trainer.get_batch_samples, handler.on_step_end

        def get_batch_samples(_: Iterator[Any], count: int, device: Any) -> Any:
            return get_samples(iter(self._next_batches or self._begin_segment()), count, device)

        def end_step(*args: Any) -> Any:
            self._advance()
            return on_step_end(*args)

        # Give the `Trainer` no data and an endless epoch. `_advance` stops it after the last step.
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
        """Start a shared loop over the next segment, and return this rank's first batches."""
        self._start, self._stop = self._stop, self._stop + 1
        while not self._ends_segment(self._stop):
            self._stop += 1
        segment = slice(self._start * self._batches_per_step, self._stop * self._batches_per_step)
        epoch = self._shards
        shards = Shards(epoch.index, epoch.count, lambda shard: epoch.batches(shard)[segment])
        self._loop = _Segment(shards, self._prefetcher, _ALTERNATIVE_ADVICE)
        self._batches = iter(self._loop)
        return list(islice(self._batches, self._batches_per_step))

    def _ends_segment(self, step: int) -> bool:
        """Return whether the `Trainer` logs, evaluates, saves or stops after the epoch's `step`."""
        args, state = self._trainer.args, self._trainer.state
        global_step = self._first_global_step + step
        intervals = (
            (args.logging_strategy, state.logging_steps),
            (args.eval_strategy, state.eval_steps),
            (args.save_strategy, state.save_steps),
        )
        return (
            step >= self._arguments["num_update_steps_per_epoch"]
            or global_step >= state.max_steps
            or (global_step == 1 and args.logging_first_step)
            or any(
                kind == "steps" and every and global_step % every == 0 for kind, every in intervals
            )
        )

    def _advance(self) -> None:
        """Claim the next step's batches, if the segment has any left, and update the progress."""
        assert self._batches is not None
        trainer, arguments = self._trainer, self._arguments
        self._next_batches = list(islice(self._batches, self._batches_per_step))
        step = self._stop  # If no batches are left, the job completes the segment.
        if self._next_batches:
            # `position` is the job's progress through the segment, over all ranks.
            # Stay below the segment's last step, at which the `Trainer` would wait for all ranks.
            step = min(self._start + self._loop.position + 1, self._stop - 1)
        epoch_fraction = min(step * self._batches_per_step / arguments["steps_in_epoch"], 1.0)
        trainer.state.global_step = self._first_global_step + step
        trainer.state.epoch = arguments["epoch"] + epoch_fraction
        trainer.control.should_epoch_stop |= step == arguments["num_update_steps_per_epoch"]


def _gather_shards(loader: Any, epoch: int, args: Any) -> Shards:
    """Return the batches that Accelerate would give each rank in this epoch. A collective."""
    sampler = getattr(loader, "batch_sampler", None)
    if not isinstance(sampler, BatchSamplerShard):
        raise ValueError(
            "share_batches=True needs a training dataset with a length and random access, without "
            "dispatch_batches; pass such a dataset, or do not share"
        )
    loader.set_epoch(epoch)
    if hasattr(sampler.batch_sampler, "set_epoch"):
        sampler.batch_sampler.set_epoch(epoch)  # pyright: ignore[reportAttributeAccessIssue]
    synchronize_rng_states(loader.rng_types or [], loader.synchronized_generator)
    # Seed the shuffle explicitly, because ranks that take different numbers of batches leave the
    # global generator in different states.
    with torch.random.fork_rng(devices=[]):
        seed = args.seed if args.data_seed is None else args.data_seed
        torch.default_generator.manual_seed(seed + epoch)
        batches_by_rank = gather_object([list(sampler)])
    return Shards(args.process_index, len(batches_by_rank), batches_by_rank.__getitem__)
