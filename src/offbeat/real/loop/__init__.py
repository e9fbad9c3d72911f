"""Distributed training inside your own PyTorch training loop.

Start with `optimizer.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from ...core.method import Method
from ...optim import Combined
from ..rendezvous.access import Access
from .optimizer import DistributedOptimizer as DistributedOptimizer
from .output import Output

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from ...cluster import AllReduce

TIMEOUT = 1800.0
"""The default timeout in seconds, the same as for PyTorch's CPU process groups."""


def distribute(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    *,
    method: Method,
    scaler: GradScaler | None = None,
    clip_norm: float | None = None,
    seed: int = 0,
    record: str | Path | None = None,
    timeout: float = TIMEOUT,
    all_reduce: AllReduce | None = None,
    sync_gradients: bool | None = None,
    mesh: DeviceMesh | None = None,
    ranks_per_worker: int | None = None,
    offload_outer: bool = False,
    tolerate_failures: bool = True,
    patience: float | None = None,
    secret: str | Path | None = None,
    tls: str | Path | None = None,
    port: int | str | None = None,
    advertise: str | None = None,
    out: str | Path | None = None,
    log: str | None = None,
) -> DistributedOptimizer:
    """Wrap an optimizer so that your training loop runs `method` across all ranks.

    Call this on every rank, and step the result in place of `optimizer`::

        optimizer = offbeat.distribute(model, optimizer, method=ADPSGD())
        for x, y in loader:
            loss = loss_fn(model(x), y)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        optimizer.close()

    `close()` is called when the program exits. The result is also a context manager. Either way,
    the time until it is closed is called the block.

    Ranks come from torchrun, srun or mpirun, with MASTER_ADDR and MASTER_PORT, or else from the
    default process group. Without either, the process runs as a single rank. Rank 0 broadcasts its
    parameters, including frozen ones, and its buffers at the start. Parameter servers run inside
    the worker processes.

    After the block, `model` holds the consensus parameters and rank 0's buffers, and the original
    optimizer holds the updated optimizer state. A later block with the same optimizer and method
    continues the method's state. Ranks may take different numbers of steps.

    If the method has `min_workers`, any rank may fail and be restarted. MASTER_ADDR and MASTER_PORT
    must then name a store that stays up, such as `offbeat store`. A restarted rank gets its state
    from a peer and must continue its loop from `optimizer.completed_steps`.

    Args:
        model: The module to train. A write to its parameters counts as this worker's update.
            `DistributedDataParallel` wrappers of it are disabled until the block ends.
        optimizer: The method's inner optimizer, or a list of optimizers with disjoint parameters
            that step together. The result of an earlier `distribute` call is unwrapped.
        method: The training method, such as `ADPSGD()`.
        scaler: The `GradScaler` that will step the optimizer. Pass it so that the scale is also
            reduced when a synchronous method skips a step because another rank overflowed.
        clip_norm: If given, clip each rank's gradient to this L2 norm.
        seed: The seed for the method's random choices. Must be the same on all ranks.
        record: A directory in which to record journals and gradients for `replay_loop`. An earlier
            record there moves to `earlier/N`.
        timeout: Seconds to wait for other ranks to connect or to take a step, and for a silent
            rank that the method needs.
        all_reduce: The all-reduce algorithm or backend. By default, synchronous methods use "nccl"
            if every rank has its own GPU, and "ring" otherwise.
        sync_gradients: Whether `AllReduceSGD` averages `.grad` in each backward pass, as DDP does,
            instead of in `step()`. Use it to clip or inspect the mean gradient, and to overlap
            communication between machines with backward. By default it is enabled if the model
            has a DDP wrapper. A loop that changes `.grad` without one must pass True or False.
            Other methods ignore it.
        mesh: If a worker's ranks hold different parts of the model, the one-dimensional
            `DeviceMesh` across workers. By default it is inferred from DTensor parameters.
        ranks_per_worker: The number of consecutive ranks that form one worker, such as the GPUs of
            a machine. They average their gradients as under DDP, unless the model is sharded over
            them with FSDP2. The method runs between the workers.
        offload_outer: Whether to keep the outer parameters and momentum of `DiLoCo`,
            `StreamingDiLoCo` or `SparseLoCo` in host memory.
        tolerate_failures: If False, `StochasticGradientPush` gossips over NCCL or Gloo like other
            synchronous methods, and then needs every rank.
        patience: Seconds after which a fault-tolerant method continues without a silent rank on
            another machine. Defaults to 30, or to `timeout` if `tolerate_failures` is False.
        secret: A private file with the secret that all ranks and `offbeat store` share. Defaults
            to the value of OFFBEAT_SECRET. Without either, a store that offbeat serves beyond
            loopback uses ~/.config/offbeat/secret, and any other store admits whoever reaches it.
        tls: A directory with `cert.pem`, `key.pem` and `ca.pem`, to encrypt connections between
            machines. Requires a secret. Defaults to OFFBEAT_TLS.
        port: The port to listen on, or a range such as "29600-29607" with one port for each rank
            of this machine. Defaults to OFFBEAT_PORT, or any free port.
        advertise: The "HOST" or "HOST:PORT" at which other machines reach this one, such as its
            public address behind NAT. Defaults to OFFBEAT_ADVERTISE.
        out: A run directory in which rank 0 records the loss and timing of every worker, for
            `offbeat report`. Rank 0 then also prints the job's status. Pass it on all ranks.
        log: "tensorboard", "wandb" or "wandb-online", to also log to that service from `out`.

    Returns:
        A `DistributedOptimizer` to use in place of `optimizer` inside the block.

    Raises:
        ValueError: If an argument is invalid or unsupported.
        RunError: If the model, method, optimizer or seed differs between ranks, a rank does not
            connect in time, or the torchrun variables are incomplete or invalid.
        TrainingFinished: With `min_workers`, if the other ranks have already finished.
    """
    if log is not None and out is None:
        raise ValueError(f"log is {log!r:.200}, but out is not set; pass a directory for the logs")
    if isinstance(optimizer, Sequence):
        optimizer = Combined(
            o.inner if isinstance(o, DistributedOptimizer) else o for o in optimizer
        )
    if isinstance(optimizer, DistributedOptimizer):
        optimizer = optimizer.inner  # `with ... as optimizer` rebinds the name to the wrapper.
    return DistributedOptimizer(
        model,
        optimizer,
        method,
        scaler=scaler,
        clip_norm=clip_norm,
        seed=seed,
        record=None if record is None else Path(record),
        timeout=timeout,
        all_reduce=all_reduce,
        sync_gradients=sync_gradients,
        mesh=mesh,
        ranks_per_worker=ranks_per_worker,
        offload_outer=offload_outer,
        tolerate_failures=tolerate_failures,
        patience=patience,
        output=None if out is None else Output(folder=Path(out), log=log),
        access=Access.of(secret, tls, port, advertise),
    )
