"""Use an offbeat method in a Hugging Face Accelerate training loop."""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from ..core.method import Method
from ..real.loop import DistributedOptimizer
from ..real.loop import distribute as distribute_optimizer
from ..real.loop.sharing.loop import current_loop
from ..util.files import move
from ..util.patches import replace
from ..util.private_names import Library
from ._common import (
    exact_argument,
    rank_part,
    reading_rank_file,
    state_to_load,
)

if TYPE_CHECKING:
    from accelerate import Accelerator
    from accelerate.optimizer import AcceleratedOptimizer

__all__ = ["distribute"]

LIBRARY = Library("accelerate", "1.16")
LIBRARY.declare("accelerate:Accelerator", "_optimizers")
_STEP_CALLED, _PLAIN_STEP, _SCALED_STEP = LIBRARY.declare(
    "accelerate.optimizer:AcceleratedOptimizer",
    "_accelerate_step_called",
    "_optimizer_original_step_method",
    "_optimizer_patched_step_method",
)


@contextmanager
def distribute(
    accelerator: Accelerator,
    model: nn.Module,
    optimizer: AcceleratedOptimizer,
    *,
    method: Method,
    **options: Any,
) -> Generator[DistributedOptimizer]:
    """Train a prepared model with `method` instead of DDP for the duration of the block.

    The loop keeps using the prepared objects::

        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        with distribute(accelerator, model, optimizer, method=DiLoCo()):
            for batch in loader:
                accelerator.backward(model(**batch).loss)
                optimizer.step()
                optimizer.zero_grad()

    Call `accelerator.save_state` and `load_state` inside the block to include the method's state.

    Args:
        accelerator: The accelerator that prepared `model` and `optimizer`.
        model: The prepared model.
        optimizer: The prepared optimizer.
        method: The training method.
        options: Other arguments of `offbeat.distribute`, such as `timeout`.

    Yields:
        The distributed optimizer, for `consensus()`.

    Raises:
        ValueError: If the optimizer is not prepared, or Accelerate is set up to shard the model.
    """
    LIBRARY.require_all()
    require_data_parallel(accelerator)
    if optimizer not in accelerator._optimizers:
        raise ValueError(
            f"this {type(optimizer).__name__} was not prepared by the accelerator; pass the "
            "optimizer that accelerator.prepare() returned"
        )
    with ExitStack() as stack:
        enter = stack.enter_context
        inner, scaler = optimizer.optimizer, accelerator.scaler
        distributed = enter(
            distribute_optimizer(model, inner, method=method, scaler=scaler, **options)
        )
        reason = "Make the prepared optimizer step and save through the method"
        enter(replace(optimizer, "optimizer", distributed, reason))
        if scaler is not None:
            scaled_step = _scaled_step(optimizer, distributed)
            enter(replace(optimizer, _PLAIN_STEP.name, distributed.step, reason))
            enter(replace(optimizer, _SCALED_STEP.name, scaled_step, reason))
        files = RankFiles(distributed, method, accelerator._optimizers.index(optimizer))
        enter(replace(optimizer, "state_dict", files.state_dict, reason))
        enter(replace(optimizer, "load_state_dict", files.load_state_dict, reason))
        # The last argument of these hooks is the checkpoint's directory.
        enter(accelerator.register_save_state_pre_hook(lambda *args: files.write(args[-1])))
        enter(accelerator.register_load_state_pre_hook(lambda *args: files.read(args[-1])))
        yield distributed


def _scaled_step(
    prepared: AcceleratedOptimizer, distributed: DistributedOptimizer
) -> Callable[..., Any]:
    """Return the `step` that Accelerate lets a gradient scaler call.

    Accelerate assumes that the scaler calls it only if no gradient overflowed. But `distributed`
    steps even then, to tell the other ranks, so this sets Accelerate's flag for a taken step.
    """
    step = distributed.step

    def scaled_step(closure: Any = None) -> Any:
        loss = step(closure)
        # When batches are shared, count a skipped step too. Only this rank has overflowed, and its
        # learning rate schedule must keep pace with the others.
        counts_as_step = not distributed.step_was_skipped or current_loop() is not None
        setattr(prepared, _STEP_CALLED.name, counts_as_step)
        return loss

    return scaled_step


def require_data_parallel(accelerator: Accelerator) -> None:
    """Raise ValueError unless Accelerate runs one process ("NO") or DDP ("MULTI_GPU" etc.)."""
    mode = accelerator.distributed_type.value
    if mode != "NO" and not mode.startswith("MULTI_"):
        raise ValueError(
            f"offbeat replaces DDP and cannot be combined with Accelerate's {mode} mode; for a "
            "sharded model, use offbeat.distribute(mesh=...) in a plain training loop"
        )


class RankFiles:
    """Stores each rank's part of an exact checkpoint next to rank 0's optimizer file.

    `index` is the optimizer's position among those that the accelerator has prepared.
    """

    def __init__(self, optimizer: DistributedOptimizer, method: Method, index: int) -> None:
        self._optimizer, self._exact = optimizer, exact_argument(method)
        self._name = f"offbeat_{index}_rank{optimizer.rank}.pt"
        self._part: Mapping[str, Any] | None = None

    def state_dict(self) -> dict[str, Any]:
        return self._optimizer.state_dict(exact=self._exact)

    def write(self, directory: str | Path) -> None:
        """Save this rank's state in `directory`, unless rank 0's file suffices."""
        if self._optimizer.rank == 0 or self._exact is False:
            return
        if (part := rank_part(self.state_dict())) is not None:
            path = Path(directory, self._name)
            path.parent.mkdir(parents=True, exist_ok=True)
            torch.save(part, path.with_suffix(".partial"))
            move(path.with_suffix(".partial"), path)

    def read(self, directory: str | Path) -> None:
        """Read this rank's state, if there is one, for the next `load_state_dict`."""
        path = Path(directory, self._name)
        with reading_rank_file(path):
            self._part = dict(torch.load(path, "cpu", weights_only=True)) if path.exists() else None

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        part, self._part = self._part, None
        self._optimizer.load_state_dict(state_to_load(state_dict, part))
