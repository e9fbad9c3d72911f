"""Compare methods with trajectories that their authors' code produced on two ranks."""

import json
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn

from offbeat.compression import BlockTopK
from offbeat.methods import DESLOC, SPARTA, DeMo, DiLoCo, SparseLoCo
from offbeat.methods.compressed_all_reduce import ErrorMemory
from offbeat.methods.outer_compression import OuterErrors
from offbeat.schedule import Schedule
from offbeat.simulator.simulation import Simulation
from offbeat.testing import Quadratic, small_experiment

TRACES = Path(__file__).with_name("traces")
close = partial(torch.testing.assert_close, rtol=0, atol=1e-5)


def follow(trace, kind, optimizer=None, factors=(1.0,) * 8, **settings):
    """Run the method on the trace's losses, check every step, and return the nodes."""
    curvature, targets = torch.tensor(trace["curvature"]), torch.tensor(trace["targets"])
    shapes, seen = list(trace["shapes"].values()), torch.full((8, *targets.shape), torch.nan)

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            parts = torch.tensor(trace["initial"]).split([torch.Size(s).numel() for s in shapes])
            self.parts = nn.ParameterList(map(torch.reshape, parts, shapes))

        def forward(self, inputs):
            return inputs[:, 0] * sum(part.sum() for part in self.parts)

    class Problem(Quadratic):
        def model(self):
            return Model()

    class Factors(Schedule):
        def factor(self, samples):
            return factors[min(7, samples // 8)]

    @dataclass(frozen=True, kw_only=True)
    class Traced(kind):
        async def step(self, node):
            async def gradient():
                found = await type(node).gradient(node)
                found.vector.copy_(curvature[node.rank] * (node.parameters - targets[node.rank]))
                return found

            node.gradient = gradient
            await super().step(node)
            seen[node.round, node.rank] = node.parameters

    if optimizer is None:
        inner = dict(trace["inner_optimizer"])
        optimizer = partial(getattr(torch.optim, inner.pop("name")), **inner)
    simulation = Simulation(
        small_experiment(
            Traced(**settings),
            workers=2,
            steps=8,
            problem=Problem(double=False),
            optimizer=optimizer,
            schedule=Factors(),
        )
    )
    assert simulation.run().error is None
    close(seen, torch.tensor(trace["parameters"]))
    return simulation.nodes


def read(name):
    trace = json.loads((TRACES / f"{name}.json").read_text())
    return trace, trace["settings"]


def check_errors(trace, errors):
    close(torch.stack(errors), torch.tensor(trace["final_error"]))


@pytest.mark.parametrize("name", ["demo-1", "demo-2"])
def test_demo_matches_the_reference_trace(name):
    trace, given = read(name)
    nodes = follow(
        trace,
        DeMo,
        partial(torch.optim.SGD, lr=1.0, weight_decay=given["weight_decay"]),
        given["lr"] if isinstance(given["lr"], list) else [given["lr"]] * 8,
        k=given["compression_topk"],
        block=given["compression_chunk"],
        momentum=given["compression_decay"],
    )
    check_errors(trace, [node.state(ErrorMemory).error for node in nodes])


@pytest.mark.parametrize("name", ["sparseloco-1", "sparseloco-2"])
def test_sparseloco_matches_the_reference_trace(name):
    trace, given = read(name)
    nodes = follow(
        trace,
        SparseLoCo,
        local_steps=given["local_steps"],
        outer_lr=given["lr"],
        error_decay=given["error_decay"],
        k=given["top_k"],
        block=given["chunk_size"],
        bits=2 if given["use_quantization"] else None,
    )
    check_errors(trace, [node.state(ErrorMemory).error for node in nodes])


def test_diloco_with_error_feedback_is_the_outer_step_of_muloco():
    trace, given = read("muloco-outer-1")
    nodes = follow(
        trace,
        DiLoCo,
        local_steps=given["local_steps"],
        outer_lr=given["lr"] ** 2,  # The authors' code applies it twice.
        outer_momentum=given["momentum"],
        compressor=BlockTopK(k=18, block=8),  # 30% of each tensor, rounded down: 9 and 2.
        error_feedback=True,
        error_decay=given["error_decay"],
    )
    check_errors(trace, [given["lr"] * node.state(OuterErrors).errors[0] for node in nodes])


def test_desloc_matches_the_reference_trace():
    trace, given = read("desloc-1")
    steps = given["param_sync_every"]
    follow(trace, DESLOC, local_steps=steps, state_steps=given["optimizer_sync_every"])


def test_sparta_matches_the_reference_trace():
    trace, _ = read("sparta-1")

    class Recorded(SPARTA):
        def selected(self, node):
            return torch.tensor(trace["averaged_indices"][node.round])

    follow(trace, Recorded)
