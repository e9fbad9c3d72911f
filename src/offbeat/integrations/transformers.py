"""A Hugging Face `Trainer` that uses an offbeat method instead of DDP."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from ..core.method import Method
from ..runtime.loop import DistributedOptimizer
from ..util.arguments import require_made
from ._common import overridden, require
from .accelerate import RankFiles, distribute, require_data_parallel

require("transformers", "hf")
require("accelerate", "hf")

from transformers import Trainer  # noqa: E402

__all__ = ["OffbeatTrainer"]

_AVERAGES_TOKENS = "average_tokens_across_devices"


class OffbeatTrainer(Trainer):
    """A `Trainer` whose ranks train with `method`.

    Evaluation, checkpoints and the final model use the consensus of all ranks. Checkpoints resume
    exactly at the same world size, and from the consensus model at any other.

    To use another `Trainer` subclass, inherit from both: `class T(OffbeatTrainer, SFTTrainer)`.

    Args:
        args: Positional arguments of `Trainer`.
        method: The training method, such as `DiLoCo(local_steps=100)`.
        distribute_options: Other arguments of `offbeat.distribute`, such as `all_reduce`.
        kwargs: Keyword arguments of `Trainer`.

    Raises:
        ValueError: If FSDP or DeepSpeed is enabled.
    """

    def __init__(
        self,
        *args: Any,
        method: Method,
        distribute_options: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        require_made("method", method, Method, "DiLoCo()")
        super().__init__(*args, **kwargs)
        require_data_parallel(self.accelerator)
        self.method = method
        self._distribute_options = dict(distribute_options or {})
        self._block = ExitStack()
        self._distributed: DistributedOptimizer | None = None

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        with self._block:
            return super()._inner_training_loop(*args, **kwargs)

    def _distribute(self) -> DistributedOptimizer:
        """Enter the `distribute` block unless that has been done."""
        if self._distributed is not None:
            return self._distributed
        enter = self._block.enter_context
        options = {"timeout": self.args.ddp_timeout} | self._distribute_options
        model: Any = self.model_wrapped
        optimizer: Any = self.optimizer
        block = distribute(self.accelerator, model, optimizer, method=self.method, **options)
        distributed = enter(block)
        enter(overridden(self, "_distributed", distributed))
        self._averages_tokens = self.args.average_tokens_across_devices
        if self.method.family != "all-reduce":
            # Counting the tokens of all ranks would synchronize them at every step.
            enter(overridden(self.args, _AVERAGES_TOKENS, False))
        return distributed

    def _prepare_for_training(self, *args: Any, **kwargs: Any) -> Any:
        prepared = super()._prepare_for_training(*args, **kwargs)
        self._distribute()
        return prepared

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        self._block.close()  # Before the best model is loaded and callbacks see the result.
        return super()._finalize_training(*args, **kwargs)

    @contextmanager
    def _consensus(self) -> Generator[None]:
        """Show the consensus model and the user's own arguments."""
        with ExitStack() as stack:
            if self._distributed is not None:
                stack.enter_context(self._distributed.consensus())
                stack.enter_context(overridden(self.args, _AVERAGES_TOKENS, self._averages_tokens))
            yield

    def _evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
        with self._consensus():
            return super()._evaluate(*args, **kwargs)

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        with self._consensus():
            super()._save_checkpoint(*args, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        if self._distributed is not None:
            RankFiles(self._distributed, self.method, 0).write(output_dir)
        super()._save_optimizer_and_scheduler(output_dir)
        self.accelerator.wait_for_everyone()  # Older checkpoints may be deleted next.

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        if checkpoint is not None:
            files = RankFiles(self._distribute(), self.method, 0)
            files.read(checkpoint)
            with overridden(self.optimizer, "load_state_dict", files.load_state_dict):
                super()._load_optimizer_and_scheduler(checkpoint)
