from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.simulator.backend_plan import choose_backend
from offbeat.testing import small_experiment
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.graphs.capture import has_graphs
from tests.support.layers import PROBLEMS, TOKENS, around, case, embedding

SPARSE = case(partial(embedding, sparse=True), TOKENS)
BAG = case(partial(nn.EmbeddingBag, 5, 3), TOKENS)
AUGMENTED = replace(case(around), augment=lambda inputs, targets: (-inputs, targets))


@pytest.mark.parametrize(
    ("problem", "workers", "name", "reason"),
    [
        (PROBLEMS["batch norm"], 4, "vmap", "small"),
        (PROBLEMS["attention"], 4, "vmap", "small"),
        (PROBLEMS["embedding"], 4, "vmap", "small"),
        (PROBLEMS["1D convolution"], 4, "pool", "convolutional"),
        (PROBLEMS["GRU"], 4, "pool", "vmap cannot batch"),
        (PROBLEMS["GRU"], 3, "serial", "few workers"),
        (SPARSE, 4, "pool", "vmap cannot batch"),
        (BAG, 4, "pool", "vmap cannot batch"),
        (case(lambda: around(nn.Dropout())), 4, "serial", "random numbers"),
        (AUGMENTED, 4, "serial", "augmented"),
    ],
)
def test_the_backend_follows_from_the_model_the_data_and_the_workers(
    problem, workers, name, reason
):
    experiment = small_experiment(AsyncSGD(), workers=workers, problem=problem, evaluator="auto")
    plan = choose_backend(ExperimentSetup(experiment))
    assert plan.name == name
    assert reason in plan.reason


def test_graphs_on_the_cpu_give_the_serial_run_and_say_why(tmp_path):
    settings = {"cluster": offbeat.Cluster(workers=4), "budget": offbeat.Budget(samples=48)}
    simulate = partial(offbeat.simulate, AsyncSGD(), case(around), **settings)
    run = simulate(evaluator="graph", directory=tmp_path)
    assert run.vector.equal(simulate(evaluator="serial").vector)
    assert "evaluator: serial replaced graph, since graphs need a CUDA device" in str(run.notes)
    assert offbeat.load_run(tmp_path).reasons["evaluator"].startswith("graphs need a CUDA device")


@pytest.mark.parametrize("allocator", ["native", "cudaMallocAsync"])
def test_graphs_need_the_native_allocator(allocator, monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_allocator_backend", lambda: allocator)
    assert has_graphs(torch.device("cuda")) == (allocator == "native")
