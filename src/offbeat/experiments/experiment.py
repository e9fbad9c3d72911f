"""The configuration of a run."""

from __future__ import annotations

import functools
import math
import operator
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch.optim import Optimizer

from ..cluster import Cluster
from ..core.method import Method
from ..problems import IID, Partition, Problem
from ..schedule import Constant, Schedule
from ..tensors.flat_optimizer import UNUSABLE
from ..util.arguments import require_made

OptimizerClass = Callable[[Iterable[Any]], Optimizer]
"""A `torch.optim` class with its settings bound: `functools.partial(torch.optim.SGD, lr=0.1)`."""

DEFAULT_SAMPLES = 30_000
"""Budget where none is given."""


@dataclass(frozen=True, kw_only=True)
class Budget:
    """When a run ends: at whichever comes first.

    Args:
        samples: gradients asked for, times the batch size; synchronous methods share it evenly.
        seconds: of virtual time, or of wall time in a real run.
        accuracy: reached at an evaluation.
    """

    samples: int | None = None
    seconds: float | None = None
    accuracy: float | None = None

    def __post_init__(self) -> None:
        for name in ("samples", "seconds", "accuracy"):
            value = getattr(self, name)
            if value is not None and not value > 0:
                raise ValueError(f"budget.{name} is {value:g}; it must be positive")
        if self.samples is None and self.seconds is None:
            raise ValueError(
                "the budget has no limit: set budget.samples, budget.epochs or budget.seconds"
            )


_PARTS = {
    "method": (Method, "AsyncSGD()"),
    "problem": (Problem, "Digits(); offbeat.problems.Supervised wraps your own model and data"),
    "cluster": (Cluster, "Cluster(workers=4)"),
    "budget": (Budget, "Budget(samples=30_000)"),
    "schedule": (Schedule, "Cosine(total=30_000)"),
    "partition": (Partition, "IID()"),
}
"""Of an experiment: what each is, and an example."""


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """Everything that decides a run.

    Args:
        method: the algorithm, with its own settings.
        problem: model, loss, data and batch size.
        cluster: workers, links and faults.
        optimizer: the inner optimizer, any first-order one of torch.optim or offbeat.optim.
        schedule: of the learning rate.
        budget: when the run ends.
        partition: how the training samples are dealt out to the workers.
        seed: decides the initial model, the order of the data and every random choice.
        evaluate_every: samples between evaluations; a thirtieth of the budget if not given.
        evaluate_on: the part of the data that evaluations use.
        evaluator: how the simulator computes gradients: one by one, batched, or on a pool of
            threads; chosen from the model if not given. Bits depend on it.
        threads: number of threads that PyTorch may use. Bits depend on it.
        device: where models, data and parameters live, such as cpu or cuda:0. In a real run
            cuda alone gives each process of a machine a GPU of its own, in turn.
        inject: whether in a real run gradients take at least as long as the cluster says; the
            simulator knows no other times.
    """

    method: Method
    problem: Problem
    cluster: Cluster
    optimizer: OptimizerClass
    budget: Budget
    schedule: Schedule = Constant()
    partition: Partition = IID()
    seed: int = 0
    evaluate_every: int | None = None
    evaluate_on: Literal["validation", "test"] = "test"
    evaluator: Literal["auto", "serial", "vmap", "pool"] = "auto"
    threads: int = 1
    device: str = "cpu"
    inject: bool = False

    def __post_init__(self) -> None:
        for part, (kind, example) in _PARTS.items():
            require_made(part, getattr(self, part), kind, example)
        if isinstance(self.optimizer, Optimizer):
            made = type(self.optimizer).__name__
            raise ValueError(
                f"optimizer is an instance, but each worker needs its own: pass the class "
                f"{made} and its settings, as in functools.partial(torch.optim.{made}, lr=0.1)"
            )
        # Of numpy, say, which `range` gives none of.
        object.__setattr__(self, "seed", operator.index(self.seed))
        if self.seed < 0:
            raise ValueError(f"seed is {self.seed}; it must not be negative")
        try:
            torch.empty(0, device=self.device)
        except (RuntimeError, AssertionError) as error:
            reason = str(error).splitlines()[0]
            raise ValueError(f"device {self.device!r} cannot be used: {reason}") from error
        if torch.device(self.device).type == "meta":
            raise ValueError("device 'meta' cannot be used: its tensors have no data")
        if self.threads < 1:
            raise ValueError(f"threads is {self.threads}; it must be at least 1")
        if self.evaluate_every is not None and self.evaluate_every < 1:
            raise ValueError(f"evaluate_every is {self.evaluate_every}; it must be at least 1")
        name = getattr(optimizer_class(self.optimizer), "__name__", "")
        if name in UNUSABLE:
            raise ValueError(f"optimizer {name} cannot be used: {UNUSABLE[name]}")
        workers = self.cluster.workers
        self.method.validate(workers)
        nodes = workers + self.method.server_count
        for fault in self.cluster.faults:
            if not 0 <= fault.rank < nodes:
                raise ValueError(
                    f"fault {fault.kind} refers to node {fault.rank}; there are {workers} workers"
                    f" and {self.method.server_count} servers, 0 to {nodes - 1}"
                )
            if fault.kind in ("join", "slow", "leave") and fault.rank >= workers:
                raise ValueError(
                    f"fault {fault.kind} refers to node {fault.rank}, a server; only workers "
                    f"(0 to {workers - 1}) can {fault.kind}"
                )
            if fault.kind == "join" and not self.method.survives_loss:
                raise ValueError(
                    f"{type(self.method).__name__} does not support late joins; remove the fault or "
                    "use a method that tolerates node failure (see `offbeat methods`)"
                )
        self.cluster.require_nodes(nodes)
        quota = self.quota
        if quota is not None and quota < 1:
            raise ValueError(
                f"budget.samples {self.budget.samples} is less than one minibatch of "
                f"{self.problem.batch_size} for each of {workers} workers"
            )

    @property
    def quota(self) -> int | None:
        """Gradients of each worker of a synchronous method."""
        if self.budget.samples is None or not self.method.synchronous:
            return None
        return self.budget.samples // (self.problem.batch_size * self.cluster.workers)

    @property
    def gradients(self) -> float:
        """Gradients of all workers together that the budget allows."""
        if self.budget.samples is None:
            return math.inf
        quota = self.quota
        if quota is not None:
            return quota * self.cluster.workers
        return max(1, self.budget.samples // self.problem.batch_size)

    @property
    def evaluation_interval(self) -> int:
        """Samples between evaluations."""
        if self.evaluate_every is not None:
            return self.evaluate_every
        samples = self.budget.samples or 100 * self.problem.batch_size * self.cluster.workers
        return max(self.problem.batch_size, samples // 30)


def optimizer_class(optimizer: OptimizerClass | type[Optimizer]) -> Any:
    """The class that an optimizer with bound settings makes."""
    while isinstance(optimizer, functools.partial):
        optimizer = optimizer.func
    return optimizer
