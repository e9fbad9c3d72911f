"""Estimate a GPU's peak memory, and choose a layout that fits.

A short dry run shows how many copies of its tiny model a method keeps as state. Those, the
optimizer's state and the temporary copies give the bytes per parameter of the real model. The
layouts are, in order of preference: unchanged, with the outer optimizer's state offloaded to host
memory, and sharded with FSDP.
"""

from __future__ import annotations

import dataclasses
import math
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ..cluster import Cluster
from ..compression import Half
from ..core.node import Node
from ..engine.tasks import Task
from ..experiments.experiment import OptimizerClass
from ..methods import DPSGD, DiLoCo, StreamingDiLoCo
from ..methods.capabilities import can_offload, runs_in_script
from ..methods.outer_compression import OuterCompression
from ..tensors.flat_optimizer import ParameterOptimizer
from ..tensors.parameters import Layout
from ..training.optimizers import make_optimizer
from .clusters import parameter_count
from .cycles import cycle_of, fewest_workers, merge_local_steps
from .deployment import Deployment, compresses, model_dtype
from .dry_run import DryRun, largest_setting

RESERVED_SHARE = 0.1
"""The share of a GPU's memory that is left for activations and the CUDA context."""
BUFFER_BYTES = 100e6
"""The bytes of messages in flight and of allocator slack, up to one copy of the model."""


def fit_in_memory(
    deployment: Deployment, dtype: torch.dtype, optimizer: OptimizerClass, capacity: float | None
) -> tuple[Deployment, float]:
    """Return the simplest layout that fits in `capacity` bytes per GPU, and its peak bytes.

    Raises:
        ValueError: If none fits.
    """
    total, outer_bytes = _peak_bytes(deployment, dtype, optimizer)
    method, gpus = deployment.method, deployment.gpus
    layouts = [(deployment, total)]
    if outer_bytes and can_offload(method):
        layouts.append((replace(deployment, offload_outer=True), total - outer_bytes))
    if deployment.keeps:  # The method is plain DDP, so FSDP can replace it.
        total -= dtype.itemsize * parameter_count(deployment.cluster)  # FSDP has no bucket copy.
        machines = deployment.cluster.workers
        if gpus > 1:
            layouts.append((replace(deployment, sharding="machine"), total / gpus))
        if machines > 1:
            layouts.append((replace(deployment, sharding="all"), total / gpus / machines))
    elif gpus > 1 and runs_in_script(method) and not method.needs_whole_vector:
        layouts += [(replace(base, sharding="machine"), size / gpus) for base, size in layouts]
    usable = math.inf if capacity is None else (1 - RESERVED_SHARE) * capacity
    for layout, size in layouts:
        if size <= usable:
            return layout, size
    least = min(size for _, size in layouts)
    raise ValueError(f"{least / 1e9:.3g} GB per GPU exceed the usable {usable / 1e9:.3g} GB")


def _peak_bytes(
    deployment: Deployment, dtype: torch.dtype, optimizer: OptimizerClass
) -> tuple[float, float]:
    """Return the peak bytes without activations, and the outer optimizer's part of them.

    The peak is for the worker that needs the most memory, including any server in its process.
    """
    run = _run_one_period(deployment)
    method, workers = run.experiment.method, run.experiment.cluster.workers
    sent_dtype = model_dtype(deployment.cluster)
    optimizer_bytes = _optimizer_copies(run, optimizer) * dtype.itemsize
    # Only the nodes that took optimizer steps hold optimizer state.
    ranks_with_optimizer = set(run.trace.steps["node"].tolist())
    # The process of each node. Under `distribute`, servers run in the workers' processes.
    hosts = [h % workers for h in run.setup.hosts] if runs_in_script(method) else run.setup.hosts
    # The sizes in this loop are in bytes per parameter of the model.
    host_bytes, outer_bytes = [0.0] * len(hosts), 0.0
    for node in run.nodes:
        # The parameters, their gradient, and a converted copy if another dtype is sent.
        base_bytes = 2 * dtype.itemsize + (sent_dtype.itemsize if sent_dtype != dtype else 0)
        base_bytes += optimizer_bytes if node.rank in ranks_with_optimizer else 0
        model_share = 1 / method.server_count if node.is_server else 1
        outer_copies, copies = (count / node.parameters.numel() for count in _state_elements(node))
        copies += _temporary_copies(deployment, node)
        host_bytes[hosts[node.rank]] += model_share * (base_bytes + copies * sent_dtype.itemsize)
        outer_bytes = max(outer_bytes, outer_copies * sent_dtype.itemsize)
    count = parameter_count(deployment.cluster)
    buffer_bytes = min(BUFFER_BYTES, sent_dtype.itemsize * count)
    return max(host_bytes[:workers]) * count + buffer_bytes, outer_bytes * count


def _run_one_period(deployment: Deployment) -> DryRun:
    """Return a finished dry run that is just long enough for the method to create all its state."""
    method, _ = merge_local_steps(deployment.method)
    if isinstance(method, DiLoCo | StreamingDiLoCo):
        method = replace(method, outer_warmup=0)  # The momentum exists only after the warm-up.
    workers = deployment.cluster.workers
    if method.family == "all-reduce" or isinstance(method, DiLoCo | StreamingDiLoCo):
        workers = fewest_workers(method, workers)  # Their state is independent of the peers.
    cluster = Cluster(workers=workers)
    cycle = cycle_of(method, cluster)
    # `cycle_of` cannot tell compressed fragments apart, so its period may not cover all of them.
    period = max(cycle.period, method.local_steps if isinstance(method, StreamingDiLoCo) else 0)
    # Widen the layers for a low-rank method, so that its factors are small, as in a large model.
    width = min(1024, max(20, 128 * largest_setting(method, "rank"))) if workers <= 2 else 20
    run = DryRun(method, cluster, cycle.warmup + period + 1, width=width)
    run.complete()
    return run


def _temporary_copies(deployment: Deployment, node: Node) -> float:
    """Return how many temporary copies of its parameters a node holds while it communicates.

    The counts follow the methods' code, and `benchmarks/accuracy/planned_memory.py` checks them.
    """
    method: Any = deployment.method
    workers = deployment.cluster.workers
    if method.server_count:
        return 2 * workers - 1 if node.is_server else 0  # A gradient and a reply per worker.
    if not method.synchronous:
        return 6  # The gradient's input, and the models offered and returned in both directions.
    if isinstance(method, StreamingDiLoCo):
        copies = 6  # The pseudo-gradient, its mean, the outer step and the terms of the merge.
    elif method.outer_steps or method.family == DPSGD.family:
        steps_per_send = largest_setting(method, "send_every") or 1
        overlapped_sends = math.ceil(largest_setting(method, "overlap") / steps_per_send)
        copies = 2 + overlapped_sends  # The outgoing and incoming vectors.
    else:
        copies = int(workers * deployment.gpus > 1)  # The mean, or the gradient buckets.
    if compresses(method):
        # Compressing needs further copies, but fewer for a plain cast to 16 bits.
        copies += 3 if isinstance(getattr(method, "compressor", None), Half) else 7
        if isinstance(method, OuterCompression) and not method._scatters:
            copies += workers - 2  # Without a reduce-scatter, every worker's vector is decoded.
    if isinstance(method, StreamingDiLoCo):  # Only the fragments in flight are copied.
        in_flight = max(1, math.ceil(method.overlap * method.fragments / method.local_steps))
        return copies * in_flight / method.fragments
    return copies


def _optimizer_copies(run: DryRun, factory: OptimizerClass) -> float:
    """Return the elements of optimizer state per parameter."""
    experiment = replace(run.experiment, optimizer=factory)
    layout = Layout(("weight",), ((256, 256),))
    optimizer = ParameterOptimizer(
        torch.ones(layout.size), layout, lambda named: make_optimizer(experiment, layout, named)
    )
    optimizer.step(torch.ones(layout.size))
    return _count_elements(optimizer.states()) / layout.size


def _state_elements(node: Node) -> tuple[int, int]:
    """Return the number of tensor elements in the outer optimizers, and in all method state."""
    # Each outer optimizer has its own copy of the parameters, and state such as momentum.
    outer = [(o.parameters, o._optimizer.states()) for o in node._outer.values()]
    states = [  # `_tensors` looks inside dataclasses and dicts, but not inside other objects.
        s if dataclasses.is_dataclass(s) else getattr(s, "__dict__", s)
        for s in node.states.values()
    ]
    return _count_elements(outer), _count_elements([outer, states])


def _count_elements(value: Any) -> int:
    """Return the number of elements in all tensors within `value`, counting shared ones once."""
    return sum({tensor.data_ptr(): tensor.numel() for tensor in _tensors(value)}.values())


def _tensors(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested containers and dataclasses, except for scalars."""
    if isinstance(value, Tensor):
        if value.numel() > 1:
            yield value
    elif isinstance(value, dict):
        yield from _tensors(list(value.values()))
    elif isinstance(value, list | tuple | deque):
        for item in value:
            yield from _tensors(item)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type | Task):
        yield from _tensors([getattr(value, field.name) for field in dataclasses.fields(value)])
