"""Build worker and server nodes from the user's model and optimizer.

A method sees only a `Node`. The subclasses here add what a user's loop needs: stepping the user's
optimizer or a copy of it, reducing large models in buckets or on a torch.distributed backend, and
making servers follow the workers' learning rate.
"""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ....collectives.bucketed import LARGE_MODEL_BYTES, reduce_in_buckets
from ....core.messages import ATTACHMENT
from ....core.method import Method
from ....core.node import Node, Runtime, Shard
from ....core.suspensions import Gradient, Group, Meet, Receive
from ....methods import AllReduceSGD
from ....schedule import Constant
from ....system.allocator import release_freed_memory
from ....tensors.flat_optimizer import OuterOptimizer, ParameterOptimizer
from ....tensors.parameters import Dense
from ....topology import Neighbors, Topology
from ...host.host import Host
from ..model.inner_optimizer import InnerOptimizer, copy_for_parameters, require_copyable
from ..model.trained_parameters import TrainedParameters, settings_from_json, settings_of
from ..model.write_guard import WriteGuard
from ..protocol.torch_collectives import TorchCollectives
from .own_optimizer import OwnOptimizer


def applies_mean_gradient(method: Method) -> bool:
    """Return whether a round does nothing but apply the mean gradient, as a DDP step does."""
    return type(method).step is AllReduceSGD.step and not method.background


@dataclass(kw_only=True, eq=False)
class LoopNode(Node):
    """A node whose gradients come from the user's training loop.

    The method calls the overrides below like those of any `Node`. `peers` and `send` let `backends`
    carry gossip, and `send` attaches the worker's hyperparameters to each message for a server.
    """

    in_buckets: bool
    """Whether to all-reduce in buckets."""
    overwrites_gradient: bool
    """Whether `apply_mean` may overwrite the gradient. It never does if a retry is possible."""
    is_averaged: bool = False
    """Whether the current gradient is already the mean of all workers."""
    offloads_outer: bool = False
    """Whether outer optimizers keep their state in host memory."""
    backends: TorchCollectives | None = None
    make_own: Callable[[Tensor], OwnOptimizer] | None = None
    """Wraps the user's optimizer for a vector. None if a copy of it takes this node's steps."""
    settings: bytes = b""
    """The hyperparameters that a worker attaches, or that a server has last read, as JSON."""

    @property
    def own(self) -> OwnOptimizer | None:
        """The adapter of the user's optimizer, or None if a copy of it takes the steps."""
        return self._optimizer if isinstance(self._optimizer, OwnOptimizer) else None

    def make_optimizer(self) -> ParameterOptimizer:
        return (self.make_own or self.copy_optimizer)(self.parameters)

    def copy_optimizer(self, x: Tensor) -> InnerOptimizer:
        """Return a copy of the user's optimizer that updates `x`."""
        return InnerOptimizer(x, self.layout, self.optimizer_factory, self.dtypes)

    def outer(
        self, name: str, start: Tensor, factory: Callable[..., Optimizer], **settings: Any
    ) -> OuterOptimizer:
        if self.offloads_outer and name not in self._outer:
            start = start.cpu()
        return super().outer(name, start, factory, **settings)

    def free_memory(self) -> None:
        """Drop all tensors now. A finished node is in reference cycles, so it is collected late."""
        self.parameters.data = self.parameters.new_empty(0)
        self._optimizer, self._outer, self.saved_outer, self.states = None, {}, {}, {}
        self._optimized = None

    def peers(self, topology: Topology, exchange: int | None = None) -> Neighbors:
        neighbors = super().peers(topology, exchange)
        if self.backends is not None:
            self.backends.begin_round(neighbors)
        return neighbors

    def send(self, to: int, message: Any) -> None:
        # Only `@message` classes, which have a `__codec__`, can carry an attachment.
        if self.settings and to in self.servers and hasattr(message, "__codec__"):
            message = copy.copy(message)
            vars(message)[ATTACHMENT] = self.settings
        if self.backends is None or not self.backends.try_send(to, message):
            self.runtime.send(self, to, message)

    async def apply_mean(self, gradient: Gradient) -> None:
        """Step on the mean gradient, averaging it first unless the backward pass already has."""
        mean = gradient.dense
        if self.is_averaged:
            pass
        elif self.in_buckets and self.overwrites_gradient and self.elastic is None:
            await self._average_in_buckets(mean, self.workers, self._next_tag(self.workers, None))
        elif self.backends is not None:
            mean = await self.all_reduce(gradient)
        else:
            return await super().apply_mean(gradient)
        return self._step(mean, (gradient.version,))

    def _mean(self, values: Dense, group: Group, tag: tuple[int, int]) -> Awaitable[Tensor]:
        """Average a copy of `values` on the torch.distributed backend or in buckets, if in use."""
        if not self.in_buckets and self.backends is None:
            return super()._mean(values, group, tag)

        async def average(vector: Tensor) -> Tensor:
            if self.backends is not None:
                return await Meet(vector, group, tag)  # `Meet` requests the backend's all-reduce.
            await self._average_in_buckets(vector, group, tag)
            return vector

        if values.nbytes >= LARGE_MODEL_BYTES:
            release_freed_memory()
        if isinstance(values, Tensor):
            return average(values.detach().clone(memory_format=torch.contiguous_format))
        return average(self.layout.flatten(values.tensors))

    async def _average_in_buckets(self, values: Dense, group: Group, tag: tuple[int, int]) -> None:
        """Average `values` over the group in place, bucket by bucket."""

        def bucket_mean(x: Tensor) -> Awaitable[Tensor]:
            if self.backends is not None:
                return Meet(x, group, tag)
            # Buckets can share a tag, because messages between two nodes arrive in order.
            return self.runtime.all_reduce(self, x, group, tag)

        host = self.runtime
        streams = host.streams if isinstance(host, Host) and self.backends is None else 1
        if isinstance(host, Host) and self.elastic is not None:
            # Members can change, so agree on the number of connections, which sets the bucket size.
            local_streams = self.parameters.new_full((len(group),), host.transport.most_streams)
            streams = round(float((await bucket_mean(local_streams))[0]))
        await reduce_in_buckets(self, values, len(group), bucket_mean, streams)


class LoopServer(LoopNode):
    """A server that steps with the hyperparameters of the last message that it has read.

    The method reads messages with `recv` or `poll`, so both pass them through `_follow_sender`.
    """

    def make_optimizer(self) -> ParameterOptimizer:
        optimizer = super().make_optimizer()
        if self.settings:
            optimizer.retune(settings_from_json(self.settings))
        return optimizer

    def recv[M](
        self,
        message_type: type[M],
        source: int | None = None,
        tag: tuple[int, int] | None = None,
        departures: bool = False,
    ) -> Receive[M]:
        return cast(Receive[M], self._receive(super().recv(message_type, source, tag, departures)))

    async def _receive[M](self, request: Receive[M]) -> tuple[int, M]:
        return self._follow_sender(await request)

    def poll[M](self, message_type: type[M], source: int | None = None) -> tuple[int, M] | None:
        received = super().poll(message_type, source)
        return received and self._follow_sender(received)

    def _follow_sender[M](self, received: tuple[int, M]) -> tuple[int, M]:
        """Adopt the hyperparameters that are attached to a message, and return the message."""
        _, message = received
        settings: bytes = vars(message).pop(ATTACHMENT, self.settings)
        if settings != self.settings:
            self.settings = settings
            if self._optimizer is not None:  # A server that only averages has no optimizer.
                self._optimizer.retune(settings_from_json(settings))
        return received


@dataclass(eq=False)
class NodeFactory:
    """Creates the nodes of a job.

    Args:
        is_recorded: Whether the job is recorded or replayed.
        guard: Watches the user's optimizer. If given, workers step that optimizer, not a copy.
    """

    trained: TrainedParameters
    optimizer: Optimizer
    method: Method
    workers: int
    seed: int
    is_recorded: bool
    guard: WriteGuard | None = None
    backends: TorchCollectives | None = None
    offloads_outer: bool = False

    def __post_init__(self) -> None:
        servers, layout = self.method.server_count, self.trained.layout
        self._by_name = dict(self.trained.named)
        self._servers = range(self.workers, self.workers + servers)
        self._layouts = layout.split(servers) if servers else ()
        spans = layout.split_spans(servers) if servers else ()
        self._shards = tuple(Shard(i, self.workers + i, span) for i, span in enumerate(spans))

    def node(self, rank: int, runtime: Runtime, start: Tensor) -> LoopNode:
        """Create a node with the parameters `start` (d,). A worker takes ownership of them."""
        layout = self.trained.layout
        if rank in self._servers:
            index = rank - self._servers.start
            layout, start = self._layouts[index], start[self._shards[index].span].clone()
        node = (LoopServer if rank in self._servers else LoopNode)(
            rank=rank,
            workers=range(self.workers),
            servers=self._servers,
            parameters=start,
            layout=layout,
            runtime=runtime,
            optimizer_factory=self._copy_optimizer_for,
            schedule=Constant(),
            batch_size=1,
            seed=self.seed,
            shards=self._shards,
            replicated=self.method.replicated,
            survives_loss=self.method.survives_loss,
            dtypes=[self._by_name[name].dtype for name in layout.names],
            # A journal's messages must not depend on the bucket size.
            in_buckets=self.trained.nbytes >= LARGE_MODEL_BYTES and not self.is_recorded,
            backends=self.backends,
            offloads_outer=self.offloads_outer,
            overwrites_gradient=applies_mean_gradient(self.method),
        )
        if self.guard is not None and not node.is_server:
            node.make_own = self._own_optimizer
            node.take_optimizer(node.make_optimizer())
        return node

    def _own_optimizer(self, x: Tensor) -> OwnOptimizer:
        assert self.guard is not None
        return OwnOptimizer(x, self.trained, self.optimizer, self.guard)

    def _copy_optimizer_for(self, named: Iterable[tuple[str, nn.Parameter]]) -> Optimizer:
        """Return a copy of the user's optimizer that updates these parameters of the same names."""
        counterparts: dict[Tensor, nn.Parameter] = {self._by_name[name]: p for name, p in named}
        require_copyable(self.optimizer, "a server or torch.distributed.checkpoint")
        return copy_for_parameters(self.optimizer, counterparts, settings_of(self.optimizer))
