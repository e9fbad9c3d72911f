"""Distributed training inside your own PyTorch training loop."""

from __future__ import annotations

from pathlib import Path

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from ...cluster import AllReduce
from ...core.method import Method
from .optimizer import DistributedOptimizer as DistributedOptimizer

TIMEOUT = 1800.0
"""The default timeout in seconds, the same as for PyTorch's CPU process groups."""


def distribute(
    model: nn.Module,
    optimizer: Optimizer,
    *,
    method: Method,
    scaler: GradScaler | None = None,
    clip_norm: float | None = None,
    seed: int = 0,
    record: str | Path | None = None,
    timeout: float = TIMEOUT,
    all_reduce: AllReduce = "ring",
) -> DistributedOptimizer:
    """Wrap an optimizer so that your training loop runs `method` across all ranks.

    Call this on every rank and use the result as a context manager::

        with offbeat.distribute(model, optimizer, method=ADPSGD()) as optimizer:
            for x, y in loader:
                loss = loss_fn(model(x), y)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()

    Ranks connect using the environment variables that torchrun sets (RANK, WORLD_SIZE, MASTER_ADDR
    and MASTER_PORT). Without them, the process runs as a single rank. Rank 0 broadcasts its
    parameters, including frozen ones, and its buffers at the start. Parameter servers run inside
    the worker processes.

    After the block, `model` holds the consensus parameters and the original optimizer holds the
    updated optimizer state. Batch norm statistics remain local to each rank, so call
    `offbeat.reestimate_statistics(model, batches)` before evaluating such a model.

    Args:
        model: The module to train. Its trainable parameters become views of the worker's
            parameters, or of a snapshot if the method updates them during a gradient computation.
            Do not modify them inside the block.
        optimizer: An optimizer over all trainable parameters, used as the method's inner
            optimizer. The result of an earlier `distribute` call is unwrapped.
        method: The training method, such as `ADPSGD()`.
        scaler: The `GradScaler` that will step the optimizer. Pass it so that the scale is also
            reduced when a synchronous method skips a step because another rank overflowed.
        clip_norm: If given, clip each rank's gradient to this L2 norm.
        seed: The seed for the method's random choices. Must be the same on all ranks.
        record: A directory in which to record journals and gradients for `replay_loop`.
        timeout: Seconds to wait for other ranks to connect or to take a step.
        all_reduce: The all-reduce algorithm or backend. On GPUs, "nccl" avoids copies through
            CPU memory.

    Returns:
        A `DistributedOptimizer` to use in place of `optimizer` inside the block.

    Raises:
        ValueError: If an argument is invalid or unsupported.
        RunError: If the model, method, optimizer or seed differs between ranks, a rank does not
            connect in time, or the torchrun variables are incomplete or invalid.
    """
    if isinstance(optimizer, DistributedOptimizer):
        optimizer = optimizer.inner  # `with distribute(...) as optimizer` has given it its name.
    folder = None if record is None else Path(record)
    return DistributedOptimizer(
        model,
        optimizer,
        method,
        scaler=scaler,
        clip_norm=clip_norm,
        seed=seed,
        record=folder,
        timeout=timeout,
        all_reduce=all_reduce,
    )
