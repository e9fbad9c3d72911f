"""The model, data shards, nodes and evaluation that every runtime builds from an experiment."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map

from ...core.method import Holder
from ...core.node import Node, Runtime, Shard, SharedParameters
from ...core.suspensions import GradientRequest
from ...experiments.experiment import Experiment
from ...experiments.runs import Metrics
from ...problems import IID, Batches, Partition, shard, top_up
from ...tensors.batch_norm import estimation_batches, has_running_statistics, reestimate_statistics
from ...tensors.parameters import Layout, trained_parameters
from ...util.errors import RunError
from .gradient_backends import EvaluationBuffer, Job, seed_generators
from .models import Models
from .validation import require_evaluable, require_fitting, require_own_parameters

EVALUATED_AT_ONCE = 512
"""Samples."""


class World:
    """Model, data and nodes of one experiment.

    Raises:
        ValueError: in one line, for whatever of the experiment cannot work.
    """

    def __init__(self, experiment: Experiment) -> None:
        began = time.monotonic()
        self.experiment = experiment
        self.problem = experiment.problem
        self.data = self.problem.data().to(experiment.device)
        self.models = Models(self.problem, experiment.seed, torch.device(experiment.device))
        self.module = self.models.make()
        self.layout = Layout.of(self.module)
        trained = trained_parameters(self.module)
        self.initial = torch.cat([p.detach().reshape(-1) for _, p in trained])
        self.draws = require_fitting(self.problem, self.module, self.data)
        """Whether the model draws random numbers in training."""
        if self.models.are_copies:
            require_own_parameters(self.problem, self.module, self.data)
        cluster = experiment.cluster
        self.workers = range(cluster.workers)
        servers = experiment.method.server_count
        self.servers = range(cluster.workers, cluster.workers + servers)
        self.server_layouts = self.layout.split(servers) if servers else ()
        spans = self.layout.split_spans(servers) if servers else ()
        self.shards = tuple(
            Shard(i, rank, span)
            for i, (rank, span) in enumerate(zip(self.servers, spans, strict=True))
        )
        batch_size = self.problem.batch_size
        dealt, short = top_up(self._shards(experiment.partition, cluster.workers), batch_size)
        self.batches = [
            Batches(part, batch_size, experiment.seed, rank) for rank, part in enumerate(dealt)
        ]
        self.notes = [_topped_up(short, batch_size)] if short else []
        """What the user should know of this experiment, a line each."""
        self.loading = time.monotonic() - began
        """Seconds that all this took."""

    @property
    def hosts(self) -> list[int]:
        """The host of each node: its own, or for a colocated server that of a worker."""
        n = len(self.workers)
        colocate = self.experiment.method.colocate
        return [*self.workers, *(s - n if colocate else s for s in self.servers)]

    def host_count(self) -> int:
        return max(self.hosts) + 1

    def part(self, rank: int, whole: Tensor) -> Tensor:
        """What that node holds of the parameters (d,): all of them, or a server's shard."""
        if rank not in self.servers:
            return whole
        return whole[self.shards[rank - self.servers.start].span]

    def node(
        self,
        rank: int,
        runtime: Runtime,
        start: Tensor,
        storage: Tensor | None = None,
        shared: SharedParameters | None = None,
        replica: Tensor | None = None,
    ) -> Node:
        """A node that begins at the parameters `start` (d,), kept in `storage` if given.

        With `shared` it begins at what those are by now. With `replica`, which is memory (d,) of
        all workers, it steps a part of it.

        Raises:
            ValueError: the method shares its parameters and the runtime gives none to share.
        """
        method, part = self.experiment.method, None
        if method.shares_parameters and shared is None:
            raise ValueError(
                f"{type(method).__name__} updates shared parameters "
                "without locks; it supports only `simulate` and single-machine `run`, "
                "and its runs cannot be replayed"
            )
        layout = self.layout
        if rank in self.servers:
            layout = self.server_layouts[rank - self.servers.start]
        if replica is not None:
            storage, part = replica, layout.even_spans(len(self.workers))[rank]
        if shared is not None:
            parameters = shared.vector
        else:
            start = self.part(rank, start)
            parameters = torch.empty_like(start) if storage is None else storage
            parameters.copy_(start)
        return Node(
            rank=rank,
            workers=self.workers,
            servers=self.servers,
            parameters=parameters,
            layout=layout,
            runtime=runtime,
            optimizer_factory=self.make_optimizer,
            schedule=self.experiment.schedule,
            batch_size=self.problem.batch_size,
            seed=self.experiment.seed,
            shards=self.shards,
            minibatches=self.minibatch,
            shared=shared,
            replicated=method.replicated,
            part=part,
            free=not (method.synchronous or shared is not None or rank in self.servers),
            survives_loss=method.survives_loss,
        )

    def minibatch(self, number: int) -> Tensor:
        """Sample numbers (b,) of a minibatch of all training samples, as one worker has them."""
        return self._all_batches.indices(number)

    @cached_property
    def _all_batches(self) -> Batches:
        whole = self._shards(IID(), 1)[0]
        return Batches(whole, self.problem.batch_size, self.experiment.seed, rank=0)

    def _shards(self, partition: Partition, workers: int) -> list[Tensor]:
        return shard(partition, self.data.train.targets.cpu(), workers, self.experiment.seed)

    def make_optimizer(self, named: Iterable[tuple[str, nn.Parameter]]) -> torch.optim.Optimizer:
        return self.experiment.optimizer([parameter for _, parameter in named])

    def job(self, rank: int, request: GradientRequest) -> Job:
        indices = request.batch
        if indices is None:
            indices = self.batches[rank].indices(request.step)
        seed = (self.experiment.seed * 1_000_003 + rank) * 1_000_003 + request.step
        return Job(request.snapshot, indices, seed & 0x7FFF_FFFF_FFFF_FFFF)

    # Evaluation

    @cached_property
    def _judge(self) -> EvaluationBuffer:
        module = self.models.make().eval()
        require_evaluable(self.problem, module, self.data)
        return EvaluationBuffer(module)

    @contextmanager
    def _judged(self, vector: Tensor) -> Generator[nn.Module]:
        """The model with the parameters (d,) and statistics of its own, in eval mode.

        What is random in it repeats, and leaves torch's generators as they were.
        """
        module, seed = self._judge.module, self.experiment.seed
        self._judge.flat.copy_(vector)
        devices = [vector.device] if vector.is_cuda else []
        with torch.random.fork_rng(devices=devices), torch.no_grad():
            seed_generators(seed, vector.device)
            if has_running_statistics(module):
                reestimate_statistics(module, estimation_batches(self.data.train.inputs))
            yield module

    def evaluate(self, vector: Tensor) -> dict[str, float]:
        """Loss, and accuracy where there is one, of the parameters (d,)."""
        split = getattr(self.data, self.experiment.evaluate_on)
        with self._judged(vector) as module:
            # In parts whose activations stay in the cache: half the time for a convolutional net.
            outputs = [module(part) for part in split.inputs.split(EVALUATED_AT_ONCE)]
            return self.problem.evaluate(_joined(outputs), split.targets)

    def buffers(self, vector: Tensor) -> dict[str, Tensor]:
        """What the state_dict of the model with the parameters (d,) holds beside those."""
        with self._judged(vector) as module:
            state = module.state_dict()
            return {name: state[name].clone() for name in state if name not in self.layout.names}

    def measure(
        self, nodes: Sequence[Holder], seconds: float, samples: int, steps: int, sent: int
    ) -> tuple[Metrics, Tensor]:
        """One row of metrics from the live nodes, and the model (d,) that it is of.

        Raises:
            ModelLost: what the model stands on is gone.
        """
        method = self.experiment.method
        model = method.model(nodes)
        judged = self.evaluate(model)
        workers = [node.parameters for node in nodes if not node.is_server]
        if method.shares_parameters:
            workers = workers[:1]  # Copies of one vector, from different moments of a real run.
        row = Metrics(
            seconds=seconds,
            samples=samples,
            steps=steps,
            loss=judged["loss"],
            accuracy=judged.get("accuracy", float("nan")),
            consensus=consensus_distance(workers),
            bytes=sent,
        )
        return row, model


def require_same_layout(expected: Layout, found: Layout, expected_at: str, found_at: str) -> None:
    """Every node must hold the same model.

    Raises:
        RunError: naming the first parameter that differs, and both shapes.
    """
    if expected == found:
        return
    ours = dict(zip(expected.names, expected.shapes, strict=True))
    theirs = dict(zip(found.names, found.shapes, strict=True))
    for name in [*ours, *(name for name in theirs if name not in ours)]:
        if ours.get(name) != theirs.get(name):
            raise RunError(
                f"the models differ: parameter {name} has shape {ours.get(name, 'none')} on "
                f"{expected_at} and {theirs.get(name, 'none')} on {found_at}"
            )
    raise RunError(
        f"the models differ: {expected_at} and {found_at} order their parameters differently"
    )


def consensus_distance(parameters: Sequence[Tensor]) -> float:
    """Root mean square distance of vectors (d,) to their mean; NaN of none."""
    if not parameters:
        return float("nan")
    stacked = torch.stack(list(parameters))
    stacked -= stacked.mean(dim=0)
    return stacked.square_().sum(dim=1).mean().sqrt().item()


def _topped_up(short: Sequence[int], batch_size: int) -> str:
    """Which workers the partition gave too little."""
    names = [str(worker) for worker in short]
    who = f"worker {names[0]}" if len(names) == 1 else f"workers {', '.join(names[:-1])}"
    if len(names) > 1:
        who += f" and {names[-1]}"
    return (
        f"partition: {who} held fewer than batch_size {batch_size} samples and "
        f"{'was' if len(names) == 1 else 'were'} topped up from the largest shards"
    )


def _joined(outputs: Sequence[Any]) -> Any:
    """Outputs of several parts as one; each may be a tuple or dict of tensors (N, ...)."""
    return tree_map(lambda *parts: torch.cat(parts), *outputs)


Progress = Callable[[Metrics], None]
