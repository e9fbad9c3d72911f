"""Ranks must have the same model, method and optimizer. Every rank reports a difference."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch
from torch import nn

from offbeat.methods import SGD, AllReduceSGD, AsyncSGD, LocalSGD, SyncSGD
from offbeat.optim import LARS
from offbeat.util.errors import RunError
from offbeat.util.labels import label
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import distribute

DIFFERENT = {
    "dtype": "the models differ: weight is float32 of shape (2, 3) on rank 0 and "
    "float64 of shape (2, 3) on rank 1",
    "buffer": "the models differ: scale is float32 of shape (1,) on rank 0 and "
    "float32 of shape (3,) on rank 1",
    "buffer's dtype": "the models differ: scale is float32 of shape (3,) on rank 0 and "
    "int64 of shape (3,) on rank 1",
    "frozen": "the models differ: teacher.weight is missing on rank 0 and "
    "float32 of shape (1, 2) on rank 1",
    "method": "method differs between ranks: AsyncSGD on rank 0 and SyncSGD on rank 1",
    "setting": "method differs between ranks: LocalSGD(local_steps=4) on rank 0 and "
    "LocalSGD(local_steps=5) on rank 1",
    "optimizer": "optimizer differs between ranks: SGD on rank 0 and LARS on rank 1",
    "seed": "seed differs between ranks: 0 on rank 0 and 1 on rank 1",
    "groups": "the optimizers differ: 1 parameter groups on rank 0 and 2 on rank 1",
    "rate": "the optimizers differ: lr is 0.1 on rank 0 and 0.2 on rank 1; AllReduceSGD "
    "requires the same hyperparameters on all ranks",
}


def differ(out: Path) -> None:
    rank, _ = rank_and_size()
    for case in DIFFERENT:
        model, method, make = nn.Linear(3, 2), LocalSGD(local_steps=4), torch.optim.SGD
        if case == "dtype" and rank:
            model.double()
        if case == "buffer":
            model.register_buffer("scale", torch.ones(3 if rank else 1))
        if case == "buffer's dtype":
            model.register_buffer("scale", torch.arange(3) if rank else torch.ones(3))
        if case == "frozen" and rank:
            model.teacher = nn.Linear(2, 1).requires_grad_(False)
        if case == "method":
            method = SyncSGD() if rank else AsyncSGD()
        if case == "setting" and rank:
            method = LocalSGD(local_steps=5)
        if case == "optimizer" and rank:
            make = LARS
        seed = rank if case == "seed" else 0
        if case == "rate":
            method = AllReduceSGD()
        groups = [{"params": list(model.parameters())}]
        if case == "groups" and rank:
            groups = [{"params": [parameter]} for parameter in model.parameters()]
        optimizer = make(groups, lr=0.2 if rank and case == "rate" else 0.1)
        with pytest.raises(RunError) as raised:
            distribute(model, optimizer, method=method, seed=seed, timeout=60)
        assert str(raised.value) == DIFFERENT[case], case


def test_different_models_methods_or_optimizers_are_reported_on_all_ranks(tmp_path: Path):
    assert_fine(run_ranks(differ, 2, tmp_path))


def step_by_other_kernels(out: Path) -> None:
    rank, _ = rank_and_size()
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, foreach=rank == 0)
    with distribute(model, sgd, method=AllReduceSGD(), timeout=60) as optimizer:
        model(torch.ones(1, 3)).sum().backward()
        optimizer.step()


def test_ranks_may_differ_in_the_foreach_flag(tmp_path: Path):
    assert_fine(run_ranks(step_by_other_kernels, 2, tmp_path))


def remember_other_steps(out: Path) -> None:
    rank, _ = rank_and_size()
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for _ in range(rank):
        model(torch.ones(1, 3)).sum().backward()
        sgd.step()
    with distribute(model, sgd, method=AllReduceSGD(), timeout=60) as optimizer:
        for _ in range(2):
            model(torch.ones(1, 3)).square().sum().backward()
            optimizer.step()
        torch.save(model.state_dict(), out / f"inside-{rank}.pt")


def test_all_reduce_replicas_start_from_the_same_optimizer_state(tmp_path: Path):
    assert_fine(run_ranks(remember_other_steps, 3, tmp_path))
    first, *others = (torch.load(tmp_path / f"inside-{rank}.pt") for rank in range(3))
    assert all(torch.equal(other["weight"], first["weight"]) for other in others)


class Scaled(nn.Linear):
    """A layer with an expanded buffer, whose columns share their memory."""

    def __init__(self, scale: float) -> None:
        super().__init__(3, 2)
        self.register_buffer("scale", torch.tensor([[scale], [2 * scale]]).expand(2, 3))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs * self.scale[0])


def expanded(out: Path) -> None:
    rank, _ = rank_and_size()
    model = Scaled(1.0 + rank)
    method = LocalSGD(local_steps=2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, sgd, method=method, timeout=60) as optimizer:
        for _ in range(3):
            model(torch.ones(1, 3)).square().sum().backward()
            optimizer.step()
        with optimizer.consensus() as common:
            assert common is model
    assert torch.equal(model.scale, torch.tensor([[1.0] * 3, [2.0] * 3]))


def test_model_with_a_buffer_made_by_expand_trains_and_gets_the_values_of_rank_0(tmp_path: Path):
    assert_fine(run_ranks(expanded, 2, tmp_path))


def left(out: Path) -> None:
    model = nn.Linear(3, 2)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    with distribute(model, sgd, method=SGD(), timeout=60) as optimizer:
        model(torch.ones(1, 3)).sum().backward()
        optimizer.step()
    # These calls must not wait for the other ranks, which have left the block.
    with pytest.raises(RunError, match=r"^consensus\(\) was called after the with block ended"):
        optimizer.consensus().__enter__()
    optimizer.load_state_dict(optimizer.state_dict())


@pytest.mark.parametrize("size", [1, 2])
def test_calls_after_the_block_do_not_wait_for_other_ranks(size: int, tmp_path: Path):
    assert_fine(run_ranks(left, size, tmp_path))


@dataclass(frozen=True, kw_only=True)
class Odd(SGD):
    """A method whose fields, a set and a tensor, are hard to print and to compare."""

    names: frozenset[str] = frozenset()
    weights: torch.Tensor = field(default_factory=lambda: torch.ones(2))


def test_method_label_is_deterministic_with_set_and_tensor_fields():
    assert label(Odd(names=frozenset("dacb"))).startswith("Odd(names={a, b, c, d}")
    model = nn.Linear(3, 2)
    with distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), method=Odd(), timeout=60):
        pass
