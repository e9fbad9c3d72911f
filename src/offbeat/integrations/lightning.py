"""A Lightning strategy that uses an offbeat method instead of DDP.

`setup` wraps each optimizer with `distribute` for the duration of `fit`. The ranks' models differ
during training, so validation and checkpoints temporarily load the consensus, which combines them.
Lightning saves only rank 0's optimizer state, so each other rank writes `<checkpoint>.rank<N>`.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ..core.method import Method
from ..methods import METHODS as METHODS  # LightningCLI knows imported classes by short names.
from ..real.loop import DistributedOptimizer, distribute
from ..real.rendezvous.launchers import temporary_variables
from ..util.arguments import require_instance
from ..util.patches import replace
from ..util.private_names import Library
from ..util.torch_private import STEP_UNSCALES_GRADIENTS
from ._common import (
    LIGHTNING_CANNOT_SHARE,
    exact_argument,
    override_attribute,
    parameters_of,
    rank_part,
    reading_rank_file,
    require_package,
    state_to_load,
    temporarily_unfreeze,
)

require_package("lightning", "lightning")

from lightning.fabric.utilities.cloud_io import get_filesystem  # noqa: E402
from lightning.pytorch import Trainer  # noqa: E402
from lightning.pytorch.strategies import DDPStrategy  # noqa: E402
from lightning.pytorch.trainer.states import TrainerFn  # noqa: E402

__all__ = ["OffbeatStrategy"]

# Check that this version of Lightning has the private names that are used below.
LIBRARY = Library("lightning", "2.6")
LIBRARY.declare("lightning.pytorch:Trainer", "_run_stage", "_checkpoint_connector")
LIBRARY.declare("lightning.pytorch.strategies:DDPStrategy", "_ddp_kwargs", "_timeout")
LIBRARY.declare("lightning.pytorch.strategies:Strategy", "_lightning_optimizers")
LIBRARY.declare("lightning.pytorch.loops:_FitLoop", "run", "on_run_end")
LIBRARY.declare("lightning.pytorch.callbacks:StochasticWeightAveraging", "_average_model")
LIBRARY.declare("lightning.pytorch.callbacks:WeightAveraging", "_average_model")
LIBRARY.require_all()

_STATES_KEY = "optimizer_states"


class OffbeatStrategy(DDPStrategy):
    """Trains with `method`: `Trainer(devices=2, strategy=OffbeatStrategy(DiLoCo()))`.

    Launching, samplers and `sync_dist` work as with `DDPStrategy`. Validation, checkpoints and the
    final model use the consensus of all ranks. Checkpoints resume exactly at the same world size,
    and from the consensus model at any other.

    Args:
        method: The training method. Each optimizer of the module runs its own instance.
        distribute_options: Other arguments of `offbeat.distribute`, such as `all_reduce`.
        share_batches: Must be False. Lightning ends an epoch after `len(loader)` batches and counts
            each rank's own steps, so ranks cannot take over each other's batches.
        kwargs: Arguments of `DDPStrategy`, such as `timeout` and `start_method`.
    """

    def __init__(
        self,
        method: Method,
        *,
        distribute_options: Mapping[str, Any] | None = None,
        share_batches: bool = False,
        **kwargs: Any,
    ) -> None:
        require_instance("method", method, Method, "DiLoCo()")
        if share_batches:
            raise ValueError(LIGHTNING_CANNOT_SHARE)
        super().__init__(**kwargs)
        # `find_unused_parameters` is accepted, since it is unnecessary rather than unsupported.
        if unknown := self._ddp_kwargs.keys() - {"find_unused_parameters"}:
            raise ValueError(
                f"OffbeatStrategy does not support {', '.join(sorted(unknown))}; pass arguments "
                "of offbeat.distribute in distribute_options"
            )
        self.method = method
        self._distribute_options = dict(distribute_options or {})
        self._fit_contexts = ExitStack()
        """Holds the `distribute` contexts and all patches. Closing it loads the final consensus."""
        self._distributed: list[DistributedOptimizer] = []
        self._in_consensus = False
        self._initial_parameters = set[Tensor]()
        """The parameters that were in the optimizers at `setup`."""

    def configure_ddp(self) -> None:
        """Leave the module unwrapped."""

    def setup(self, trainer: Trainer) -> None:
        """Enter `distribute` for each optimizer, if Lightning is setting up for `fit`."""
        super().setup(trainer)
        if trainer.state.fn != TrainerFn.FITTING:
            return
        enter, module = self._fit_contexts.enter_context, trainer.lightning_module
        scaler = getattr(self.precision_plugin, "scaler", None)
        options: dict[str, Any] = {"method": self.method, "scaler": scaler}
        # Let `AllReduceSGD` average in backward, unless an option needs the local gradients.
        options["sync_gradients"] = not self._distribute_options.keys() & {"clip_norm", "record"}
        if self._timeout is not None:
            options["timeout"] = self._timeout.total_seconds()
        options |= self._distribute_options
        # Set these for `distribute`, because Lightning's own launchers do not.
        with temporary_variables({"RANK": self.global_rank, "WORLD_SIZE": self.world_size}):
            distributed = [enter(distribute(module, plain, **options)) for plain in self.optimizers]
        enter(override_attribute(self, "_distributed", distributed))
        enter(override_attribute(self, "_initial_parameters", self._optimized_parameters()))
        # Give Lightning the distributed optimizers, and put the plain ones back after `fit`.
        self._fit_contexts.callback(setattr, self, "optimizers", self.optimizers)
        self.optimizers = [*distributed]
        self._allow_clipping(scaler)
        self._wrap_loops(trainer)

    def _allow_clipping(self, scaler: Any) -> None:
        """Let Lightning clip gradients under mixed precision.

        A distributed optimizer declares that it handles gradient scaling itself, so that the scaler
        calls its `step` even after an overflow. Lightning refuses to clip for such an optimizer, so
        the flag is hidden except during `scaler.step`.
        """
        reason = "Let Lightning unscale and clip, and still tell other ranks about an overflow"
        for optimizer in (*self._distributed, *self._lightning_optimizers):
            self._fit_contexts.enter_context(
                replace(optimizer, STEP_UNSCALES_GRADIENTS.name, False, reason)
            )
        if scaler is None:
            return
        scaler_step = scaler.step

        def step(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            with replace(optimizer, STEP_UNSCALES_GRADIENTS.name, True, reason):
                return scaler_step(optimizer, *args, **kwargs)

        self._fit_contexts.enter_context(replace(scaler, "step", step, reason))

    def _wrap_loops(self, trainer: Trainer) -> None:
        """Use the consensus for validation and checkpoints, and load it when training ends."""
        reason = "Load the consensus before callbacks run, which precede the strategy's hooks"
        enter, fit_loop = self._fit_contexts.enter_context, trainer.fit_loop
        for target, name in (
            (fit_loop.epoch_loop.val_loop, "run"),
            (trainer._checkpoint_connector, "dump_checkpoint"),
        ):
            with_consensus = self._use_consensus()(getattr(target, name))  # Used as a decorator.
            enter(replace(target, name, with_consensus, reason))

        self._close_at_end_of_fit(trainer, reason)

    def _close_at_end_of_fit(self, trainer: Trainer, reason: str) -> None:
        """Load the final consensus just before the fit loop calls the `on_train_end` hooks."""
        enter, fit_loop = self._fit_contexts.enter_context, trainer.fit_loop
        run_stage, run, on_run_end = trainer._run_stage, fit_loop.run, fit_loop.on_run_end
        running: list[str] = []  # The calls of `run_stage` and `run` in progress, outermost first.

        @contextmanager
        def inside(name: str) -> Generator[None]:
            running.append(name)
            try:
                yield
            finally:
                running.pop()

        def end() -> None:
            # Finish only at the end of the real run. The learning rate finder also runs the loop,
            # either before the stage or nested in the real loop.
            if running == ["stage", "loop"]:
                self._merge_weight_averages()
                self._fit_contexts.close()
            on_run_end()

        enter(replace(trainer, "_run_stage", inside("stage")(run_stage), reason))
        enter(replace(fit_loop, "run", inside("loop")(run), reason))
        enter(replace(fit_loop, "on_run_end", end, reason))

    @torch.no_grad()
    def _merge_weight_averages(self) -> None:
        """Replace the models of EMA and SWA callbacks with their mean over the ranks."""
        if self.method.replicated or self.lightning_module is None:
            return
        for callback in getattr(self.lightning_module.trainer, "callbacks", ()):
            if isinstance(average := getattr(callback, "_average_model", None), nn.Module):
                for tensor in (*average.parameters(), *average.buffers()):
                    if tensor.is_floating_point():
                        tensor.copy_(self.reduce(tensor.to(self.root_device, copy=True)))

    @contextmanager
    def _use_consensus(self) -> Generator[None]:
        """Temporarily load the consensus model. Nested uses have no further effect."""
        with ExitStack() as stack:
            if not self._in_consensus:
                stack.enter_context(override_attribute(self, "_in_consensus", True))
                for optimizer in self._distributed:
                    stack.enter_context(optimizer.consensus())
                self._merge_weight_averages()
            yield

    # Lightning calls the public methods below, which override those of `DDPStrategy`.

    @contextmanager
    def block_backward_sync(self) -> Generator[None]:
        """Skip averaging in backward passes that only accumulate gradients."""
        with ExitStack() as stack:
            for optimizer in self._distributed:
                stack.enter_context(optimizer.no_sync())
            yield

    def lightning_module_state_dict(self) -> dict[str, Any]:
        state = super().lightning_module_state_dict()
        # Copy the consensus, because the local parameters are restored before the file is written.
        return copy.deepcopy(state) if self._in_consensus else state

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Tensor]:
        if isinstance(optimizer, DistributedOptimizer):
            return optimizer.state_dict(exact=exact_argument(self.method))
        return super().optimizer_state(optimizer)

    def _optimized_parameters(self) -> set[Tensor]:
        return {parameter for each in self.optimizers for parameter in parameters_of(each)}

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        # Fine-tuning callbacks restore the groups that they had added, but leave them frozen.
        # Unfreeze those while loading, so that they are distributed as in the checkpoint.
        with temporarily_unfreeze(self._optimized_parameters() - self._initial_parameters):
            super().load_optimizer_state_dict(checkpoint)

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any = None
    ) -> None:
        super().save_checkpoint(checkpoint, filepath, storage_options)
        parts = [rank_part(state) for state in checkpoint.get(_STATES_KEY, ())]
        if any(parts):  # Rank 0's file alone would not resume this rank exactly.
            path = self._rank_file(filepath)
            self.checkpoint_io.save_checkpoint({_STATES_KEY: parts}, path, storage_options)

    def load_checkpoint(
        self, checkpoint_path: str | Path, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Load rank 0's checkpoint, with the optimizer states from this rank's file, if any."""
        checkpoint = super().load_checkpoint(checkpoint_path, weights_only)
        is_link = os.path.islink(checkpoint_path)  # ModelCheckpoint(save_last="link")
        path = self._rank_file(os.path.realpath(checkpoint_path) if is_link else checkpoint_path)
        if _STATES_KEY in checkpoint and get_filesystem(path).exists(path):
            with reading_rank_file(path):
                parts = self.checkpoint_io.load_checkpoint(path, weights_only=True)[_STATES_KEY]
            if len(parts) == len(checkpoint[_STATES_KEY]):
                checkpoint[_STATES_KEY] = [*map(state_to_load, checkpoint[_STATES_KEY], parts)]
        return checkpoint

    def remove_checkpoint(self, filepath: str | Path) -> None:
        super().remove_checkpoint(filepath)
        if not self.is_global_zero:
            self.checkpoint_io.remove_checkpoint(self._rank_file(filepath))

    def _rank_file(self, checkpoint: str | Path) -> str:
        return f"{checkpoint}.rank{self.global_rank}"

    def on_exception(self, exception: BaseException) -> None:
        self._fit_contexts.__exit__(type(exception), exception, exception.__traceback__)

    def teardown(self) -> None:
        self._fit_contexts.close()
        super().teardown()
