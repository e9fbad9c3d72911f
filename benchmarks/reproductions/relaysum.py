"""Steps of RelaySum on random quadratics: Vogels et al., NeurIPS 2021, figure 2."""

from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import torch
from torch import Tensor, nn

import offbeat
from offbeat.core.node import Node
from offbeat.methods import AllReduceSGD, RelaySGD
from offbeat.problems import Data, Problem, Split
from offbeat.problems.least_squares import LinearModel
from offbeat.problems.partition import Partition
from offbeat.topology import Graph, Line

from .tables import Row

D = 10
TARGET = 1e-6


@cache
def system(workers: int) -> tuple[Tensor, Tensor]:
    """Return the stacked A (n d, d) and b (n d,). Worker i minimizes |A_i x - b_i|^2."""
    normal = partial(torch.randn, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    U, _, Vh = torch.linalg.svd(normal(workers, D, D))
    A = U * torch.linspace(0.5, 1, D, dtype=torch.float64) @ Vh
    b = A @ normal(workers, D, 1)
    b -= A @ torch.linalg.lstsq(A.view(-1, D), b.view(-1, 1)).solution
    b *= (0.01 / (2 * A.mT @ b).square().sum((1, 2)).mean()).sqrt()
    optimum = normal(D, 1)
    return A.view(-1, D), (b + A @ (100 * optimum / optimum.norm())).view(-1)


@dataclass(frozen=True, kw_only=True)
class Quadratics(Problem):
    workers: int
    batch_size: int = D

    def model(self) -> nn.Module:
        return LinearModel(D, torch.float64)

    def data(self) -> Data:
        split = Split(*system(self.workers))
        return Data(split, split, split)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return D * (outputs - targets).square().mean()


@dataclass(frozen=True, kw_only=True)
class Consecutive(Partition):
    def shards(self, targets: Tensor, workers: int, seed: int) -> list[Tensor]:
        return list(torch.arange(len(targets)).tensor_split(workers))


def run(row: Row, folder: Path) -> dict[str, object]:
    workers = int(row["workers"])
    steps = 4 * workers + 20
    tree = Graph(edges=[(i, i // 2) for i in range(1, workers)])
    kind, settings = {
        "all-reduce": (AllReduceSGD, {}),
        "chain": (RelaySGD, {"topology": Line(), "padding": True}),
        "tree": (RelaySGD, {"topology": tree, "padding": True}),
    }[row["topology"]]
    means = torch.zeros(steps, D, dtype=torch.float64)

    class Observed(kind):
        """Averages the workers at equal steps, as the source does, not at equal times."""

        async def step(self, node: Node) -> None:
            await super().step(node)
            means[node.round] += node.parameters / workers

    problem, (A, b) = Quadratics(workers=workers), system(workers)
    result = offbeat.simulate(
        Observed(**settings),
        problem,
        cluster=offbeat.Cluster(workers=workers),
        optimizer=partial(torch.optim.SGD, lr=float(row["lr"])),
        budget=offbeat.Budget(samples=steps * D * workers),
        partition=Consecutive(),
    )
    if result.error:
        raise RuntimeError(result.error)
    minimum = problem.loss(A @ torch.linalg.lstsq(A, b[:, None]).solution[:, 0], b)
    gaps = (problem.loss(A @ mean, b) - minimum for mean in means)
    return {"ours": next(step for step, gap in enumerate(gaps, 1) if gap < TARGET)}
