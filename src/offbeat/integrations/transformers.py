"""A Hugging Face `Trainer` that uses an offbeat method instead of DDP.

The ranks' models differ during training. The overrides below enter `distribute` once the model and
optimizer are prepared, and load the consensus, which combines the models, for every evaluation and
save. `accelerate.py` does the wrapping and stores each rank's optimizer state.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

from ..core.method import Method
from ..real.loop import DistributedOptimizer
from ..real.loop.sharing.job import require_shareable
from ..real.rendezvous.rendezvous import Rendezvous
from ..util.arguments import require_instance
from ..util.notices import say
from ..util.patches import Patch, replace
from ._common import override_attribute, require_package
from ._trainer_private import LIBRARY, average_unlogged_loss
from .accelerate import RankFiles, distribute, require_data_parallel

require_package("transformers", "hf")
require_package("accelerate", "hf")

# Importing from the top-level package makes type checkers read all of its models.
from transformers.trainer import Trainer  # noqa: E402

from ._shared_epoch import SharedEpoch  # noqa: E402

__all__ = ["OffbeatTrainer"]

LIBRARY.declare(
    "transformers:Trainer",
    *("_inner_training_loop", "_prepare_for_training", "_run_epoch"),
    *("_maybe_log_save_evaluate", "_evaluate", "_save_checkpoint"),
    *("_save_optimizer_and_scheduler", "_load_optimizer_and_scheduler"),
)
LIBRARY.require_all()  # Overriding a missing method would silently do nothing.

SAVE_TIMEOUT = 30.0
"""Seconds that `save_model` waits to learn whether the other ranks call it too."""


class OffbeatTrainer(Trainer):
    """A `Trainer` whose ranks train with `method`.

    Evaluation, checkpoints and the final model use the consensus of all ranks. Checkpoints resume
    exactly at the same world size, and from the consensus model at any other.

    To use another `Trainer` subclass, inherit from both: `class T(OffbeatTrainer, SFTTrainer)`.

    Args:
        args: Positional arguments of `Trainer`.
        method: The training method, such as `DiLoCo(local_steps=100)`.
        distribute_options: Other arguments of `offbeat.distribute`, such as `all_reduce`.
        share_batches: Whether fast ranks take over the batches of slow ones. The method must be
            asynchronous. Ranks still meet to log, evaluate and save, so do that rarely.
        kwargs: Keyword arguments of `Trainer`.

    Raises:
        ValueError: If FSDP or DeepSpeed is enabled, or the method cannot share batches.
    """

    def __init__(
        self,
        *args: Any,
        method: Method,
        distribute_options: Mapping[str, Any] | None = None,
        share_batches: bool = False,
        **kwargs: Any,
    ) -> None:
        require_instance("method", method, Method, "DiLoCo()")
        if share_batches:
            require_shareable(method)
        super().__init__(*args, **kwargs)
        require_data_parallel(self.accelerator)
        self.method, self.share_batches = method, share_batches
        self._distribute_options = dict(distribute_options or {})
        self._training_contexts = ExitStack()
        """Holds the `distribute` context during training. Closing it loads the final consensus."""
        self._distributed: DistributedOptimizer | None = None
        self._in_consensus = False
        self._save_agreement: _CallAgreement | None = None

    # Overrides of the `Trainer`'s methods. Its `train` runs `_inner_training_loop`, which calls
    # `_prepare_for_training`, then `_run_epoch` for each epoch, and finally `_finalize_training`.

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        with self._training_contexts:
            return super()._inner_training_loop(*args, **kwargs)

    def _distribute(self) -> DistributedOptimizer:
        """Enter `distribute` if necessary, and return the distributed optimizer.

        A resumed run gets here from `_load_optimizer_and_scheduler`, to load the method's state.
        """
        if self._distributed is not None:
            return self._distributed
        enter = self._training_contexts.enter_context
        options = {"timeout": self.args.ddp_timeout} | self._distribute_options
        model: Any = self.model_wrapped
        optimizer: Any = self.optimizer
        context = distribute(self.accelerator, model, optimizer, method=self.method, **options)
        distributed = enter(context)
        enter(override_attribute(self, "_distributed", distributed))
        agreement = _CallAgreement(Rendezvous.of_job(options["timeout"]))
        enter(override_attribute(self, "_save_agreement", agreement))
        self._user_token_averaging = self.args.average_tokens_across_devices
        if self.method.family != "all-reduce":
            enter(self._set_token_averaging(False))
        return distributed

    def _set_token_averaging(self, is_enabled: bool | None) -> Patch:
        reason = "Counting the tokens of all ranks would synchronize them at every step"
        return replace(self.args, "average_tokens_across_devices", is_enabled, reason)

    def _prepare_for_training(self, *args: Any, **kwargs: Any) -> Any:
        prepared = super()._prepare_for_training(*args, **kwargs)
        self._distribute()
        return prepared

    def _run_epoch(self, *args: Any, **kwargs: Any) -> None:
        if self.share_batches and self.args.world_size > 1:
            SharedEpoch(self, kwargs).run(super()._run_epoch)
        else:
            super()._run_epoch(*args, **kwargs)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        if self.share_batches and self.args.world_size > 1:
            # Log the scheduler's current rate, because this rank's last step may be far behind it.
            kwargs.pop("learning_rate", None)
        super()._maybe_log_save_evaluate(*args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        if self.share_batches and self.args.world_size > 1:
            average_unlogged_loss(self)  # The Trainer divides it by DDP's number of steps.
        # Load the consensus now, before the best model is loaded and callbacks see the result.
        self._training_contexts.close()
        return super()._finalize_training(*args, **kwargs)

    @contextmanager
    def _use_consensus(self) -> Generator[None]:
        """Temporarily load the consensus model, and restore the user's token averaging setting."""
        with ExitStack() as stack:
            if self._distributed is not None and not self._in_consensus:
                stack.enter_context(override_attribute(self, "_in_consensus", True))
                stack.enter_context(self._distributed.consensus())
                stack.enter_context(self._set_token_averaging(self._user_token_averaging))
            yield

    def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        with self._use_consensus():
            return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        with self._use_consensus():
            return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the consensus model. During training, that requires all ranks to call this."""
        all_ranks_save = False
        if self._save_agreement is not None and not (self._in_consensus or self.method.replicated):
            all_ranks_save = self._save_agreement.on_all_ranks(self.state.global_step)
            if not all_ranks_save and self.args.should_save:
                say(
                    "save_model() saves this worker's model because not all ranks called it in "
                    "time; call it on all ranks to save the consensus"
                )
        with self._use_consensus() if all_ranks_save else nullcontext():
            super().save_model(*args, **kwargs)

    # The `Trainer` calls these to evaluate during training, and to save or resume a checkpoint.

    def _evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        with self._use_consensus():
            return super()._evaluate(*args, **kwargs)

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        with self._use_consensus():
            super()._save_checkpoint(*args, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        if self._distributed is not None:
            RankFiles(self._distributed, self.method, index=0).write(output_dir)
        super()._save_optimizer_and_scheduler(output_dir)
        self.accelerator.wait_for_everyone()  # Older checkpoints may be deleted next.

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        if checkpoint is not None:
            files = RankFiles(self._distribute(), self.method, index=0)
            files.read(checkpoint)
            reason = "Make the prepared optimizer step and save through the method"
            with replace(self.optimizer, "load_state_dict", files.load_state_dict, reason):
                super()._load_optimizer_and_scheduler(checkpoint)


class _CallAgreement:
    """Finds out whether all ranks call `save_model`, which a script may also call on only one."""

    def __init__(self, job: Rendezvous) -> None:
        self._store, self._world_size = job.store, job.size
        self._calls_by_step = Counter[int]()
        self._previous_key: str | None = None

    def on_all_ranks(self, step: int) -> bool:
        """Return whether all ranks make this call at `step`. Every caller gets the same answer.

        Each caller increments a counter in the store, and waits for it to reach the number of
        ranks. The first to stop waiting stores the answer for all. If some rank never made the
        previous call, the script probably saves on one rank only, so this call does not wait.
        """
        self._calls_by_step[step] += 1
        store, key = self._store, f"{step}/{self._calls_by_step[step]}"
        previous = self._previous_key  # Below, adding 0 reads a counter.
        was_alone = previous is not None and store.add(previous, 0) < self._world_size
        deadline = time.monotonic() + (0 if was_alone else SAVE_TIMEOUT)
        self._previous_key = key
        callers = store.add(key, 1)
        while callers < self._world_size and time.monotonic() < deadline:
            time.sleep(0.01)
            callers = store.add(key, 0)
        first_answer = store.compare_set(f"{key}/answer", "", str(callers == self._world_size))
        return first_answer == b"True"
