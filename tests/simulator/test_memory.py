import functools
import gc
import itertools
import os
import sys
import tracemalloc
import weakref
from dataclasses import replace

import pytest
import torch
from torch import nn

from offbeat.cluster import Cluster, Fault
from offbeat.encoding import decode, encode_spooled
from offbeat.methods import (
    ADPSGD,
    DPSGD,
    AllReduceSGD,
    AsyncSGD,
    BackupSyncSGD,
    ChocoSGD,
    DiLoCo,
    Hogwild,
)
from offbeat.problems import Split, Supervised
from offbeat.simulator import simulation
from offbeat.simulator.backend_plan import choose_backend
from offbeat.tensors import vectors
from offbeat.testing import fingerprint, small_experiment
from offbeat.testing.resumption import check_resume
from offbeat.training import experiment_setup

ROWS = Split(torch.linspace(0, 1, 8 * 256).view(8, 256), torch.zeros(8, 256))
WIDE = Supervised(
    model_factory=lambda: nn.Sequential(*(nn.Linear(256, 256) for _ in range(8))),
    train=ROWS,
    validation=ROWS,
    test=ROWS,
    loss_function=nn.functional.mse_loss,
    batch_size=1,
)


@pytest.fixture
def treat_as_large(monkeypatch):
    def patch():
        large = vectors.LARGE
        for name, module in list(sys.modules.items()):
            if name.startswith("offbeat.") and vars(module).get("LARGE") is large:
                monkeypatch.setattr(module, "LARGE", 0)

    return patch


@pytest.mark.slow
def test_peak_memory_is_close_to_the_training_state(treat_as_large):
    """Parameters, gradients and Adam's moments, plus DiLoCo's outer parameters and momentum."""
    treat_as_large()
    size = sum(parameter.nbytes for parameter in WIDE.model().parameters())
    adam = functools.partial(torch.optim.Adam, fused=True)
    # An asynchronous worker has no optimizer state, but its messages are copies.
    limits = {AllReduceSGD(): 7.4, DiLoCo(local_steps=2): 1.3 * 12, AsyncSGD(): 11.4}
    kept = []  # Freeing an earlier simulation would lower the count.
    for method, limit in limits.items():
        experiment = small_experiment(
            method, workers=2, steps=4, problem=WIDE, optimizer=adam, evaluate_every=5
        )
        with torch.autograd.profiler.profile(profile_memory=True) as profile:
            kept.append(simulation.Simulation(experiment))
            assert kept[-1].run().error is None
        events = [e for e in profile.kineto_results.events() if e.name() == "[memory]"]
        changes = (event.nbytes() for event in sorted(events, key=lambda e: e.start_ns()))
        assert 5 < max(itertools.accumulate(changes)) / size <= limit, method


@pytest.mark.slow
def test_memory_optimizations_for_large_models_do_not_change_results(treat_as_large):
    def clipping(parameters):
        optimizer = torch.optim.SGD(parameters := list(parameters), lr=0.1)
        optimizer.register_step_pre_hook(lambda *_: [p.grad.mul_(0.5) for p in parameters] and None)
        return optimizer

    methods = DiLoCo(local_steps=2), AsyncSGD(), ADPSGD(), Hogwild(), BackupSyncSGD()
    experiments = [small_experiment(method, steps=5, evaluate_every=32) for method in methods]
    crash = Cluster(workers=2, faults=(Fault(kind="crash", rank=2, at=0.03),))
    experiments.append(replace(small_experiment(AsyncSGD(), workers=2, steps=8), cluster=crash))
    experiments.append(
        small_experiment(AllReduceSGD(), workers=2, steps=2, problem=WIDE, optimizer=clipping)
    )

    def results():
        runs = (simulation.Simulation(experiment).run() for experiment in experiments)
        return [(fingerprint(run), repr(run.metrics), run.error) for run in runs]

    expected = results()
    treat_as_large()
    assert results() == expected


@pytest.mark.parametrize("count", [1, 2, 5, 19])
@pytest.mark.parametrize("size", [1 << 15, (1 << 15) + 1, 50_021])
def test_mean_and_consensus_of_large_models_equal_the_stacked_computation(
    treat_as_large, count, size
):
    rows = list(torch.randn(count, size, generator=torch.Generator().manual_seed(0)))
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        treat_as_large()
        assert torch.equal(vectors.stacked_mean(rows), torch.stack(rows).mean(dim=0))
        distance = torch.stack(rows).double().var(dim=0, correction=0).sum().sqrt().item()
        shifted = [row + 100 for row in rows]  # The distance is small beside the parameters.
        assert experiment_setup.consensus_distance(shifted) == pytest.approx(distance, rel=1e-5)
    finally:
        torch.set_num_threads(threads)


def test_the_consensus_of_many_small_models_is_computed_in_blocks(monkeypatch):
    rows = torch.randn(19, 10, generator=torch.Generator().manual_seed(0))
    monkeypatch.setattr(experiment_setup, "COPIED", 4 * rows[0].nbytes)
    distance = rows.var(dim=0, correction=0).sum().sqrt().item()
    assert experiment_setup.consensus_distance(list(rows)) == pytest.approx(distance, rel=1e-5)


@pytest.mark.parametrize("method", [DPSGD(), ChocoSGD()], ids=["DPSGD", "ChocoSGD"])
def test_validating_a_ring_takes_memory_in_proportion_to_its_edges(method):
    tracemalloc.start()
    try:
        method.validate(2000)
        assert tracemalloc.get_traced_memory()[1] < 2000 * 3000
    finally:
        tracemalloc.stop()


def test_a_large_model_resumes_from_spooled_checkpoints(treat_as_large, monkeypatch):
    treat_as_large()
    monkeypatch.setattr("offbeat.encoding.write.SPOOLED", 0)
    spooled = encode_spooled(b"data")
    assert isinstance(spooled, memoryview) == (os.name == "posix")
    assert decode(decode(encode_spooled([spooled]))[0]) == b"data"
    check_resume(AllReduceSGD(), workers=2)


def test_auto_evaluator_is_serial_for_a_very_large_model(monkeypatch):
    experiment = small_experiment(AsyncSGD(), problem=WIDE, evaluator="auto")
    assert choose_backend(experiment_setup.ExperimentSetup(experiment)).name == "pool"
    monkeypatch.setattr("offbeat.simulator.backend_plan.MAX_POOL_MODEL_BYTES", 1 << 20)
    assert choose_backend(experiment_setup.ExperimentSetup(experiment)).name == "serial"
    assert (
        choose_backend(experiment_setup.ExperimentSetup(replace(experiment, evaluator="pool"))).name
        == "pool"
    )


def test_finished_simulations_are_freed_once_their_frozen_tensors_add_up(monkeypatch):
    def model():
        return nn.Sequential(nn.Linear(256, 256).requires_grad_(False), nn.LayerNorm(256))

    experiment = small_experiment(AsyncSGD(), steps=1, problem=replace(WIDE, model_factory=model))
    monkeypatch.setattr(simulation, "LARGE_BYTES", 400_000)  # One and a half models.
    monkeypatch.setattr(simulation, "_UNFREED_BYTES", weakref.WeakKeyDictionary())
    alive, counts = weakref.WeakSet(), []
    gc.disable()
    try:
        for _ in range(3):
            latest = simulation.Simulation(experiment)
            latest.run()
            alive.add(latest.setup)
            counts.append(len(alive))
            del latest
        assert counts == [1, 2, 1]
    finally:
        gc.enable()


def test_garbage_collection_is_less_frequent_only_during_a_run():
    before, during = gc.get_threshold(), []
    experiment = small_experiment(AsyncSGD(), workers=8)
    gc.set_threshold(100)
    try:
        simulation.Simulation(experiment, lambda _: during.append(gc.get_threshold()[0])).run()
        assert min(during) > gc.get_threshold()[0] == 100
    finally:
        gc.set_threshold(*before)
