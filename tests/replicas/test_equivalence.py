"""Every replica's run equals its single run."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn, optim

from offbeat import methods
from offbeat.cluster import Cluster, Fault
from offbeat.collectives import ALGORITHMS
from offbeat.compression import Half
from offbeat.experiments.experiment import Budget
from offbeat.models import lenet5
from offbeat.optim import LAMB, LARS, NormalizedMomentumLARS
from offbeat.replicas import gradients
from offbeat.replicas.layers import forward, stackable_layers
from offbeat.replicas.simulation import ReplicaSimulation
from offbeat.schedule import Cosine
from offbeat.testing import Quadratic, fingerprint
from offbeat.testing.replicas import assert_replicas_match
from offbeat.testing.resumption import is_same_run, run_with_resumptions

from .cases import cells, mlp, problem

DECAYS = [{"lr": 0.05, "weight_decay": 0.0}, {"lr": 0.01, "weight_decay": 0.2}]
MOMENTA = [{"lr": 0.05, "momentum": 0.0}, {"lr": 0.05, "momentum": 0.8}]
OPTIMIZERS = {
    "dampening": (partial(optim.SGD, dampening=0.3), MOMENTA),
    "nesterov": (partial(optim.SGD, nesterov=True, momentum=0.9), DECAYS),
    "maximize": (partial(optim.SGD, maximize=True), DECAYS),
    "amsgrad": (partial(optim.Adam, amsgrad=True, betas=(0.5, 0.5)), DECAYS),
    "betas": (optim.Adam, [{"betas": (0.5, 0.9)}, {}]),
    "RMSprop": (optim.RMSprop, MOMENTA),
    **{
        kind.__name__: (kind, DECAYS)
        for kind in (optim.Adam, optim.AdamW, optim.Adagrad, LARS, LAMB, NormalizedMomentumLARS)
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_replicas_match_for_each_optimizer_with_shards_and_a_schedule(name):
    optimizer, settings = OPTIMIZERS[name]
    schedule = Cosine(total=120, warmup=20)
    assert_replicas_match(cells(methods.DANA(servers=2), settings, optimizer, schedule=schedule))


@pytest.mark.parametrize(
    ("optimizer", "delay"), [(optim.Adam, 0), (LAMB, 0), (partial(optim.SGD, momentum=0.5), 3)]
)
@pytest.mark.parametrize("method", [methods.SlowMo(period=2), methods.SoftsyncSGD(splitting=4)])
def test_replicas_match_for_methods_that_reset_or_scale_the_optimizer(method, optimizer, delay):
    assert_replicas_match(cells(method, (0.05, 0.0, 0.01), optimizer, delay=delay))


def test_replicas_match_with_random_delays():
    assert_replicas_match(cells(delay=2, delay_std=1.0))


def test_delayed_replicas_resume_from_the_separate_optimizers_of_earlier_releases(monkeypatch):
    group = cells(rates=MOMENTA, delay=2, workers=2)
    monkeypatch.setattr("offbeat.replicas.optimizers._BATCHED", {})
    expected = ReplicaSimulation(group).run_all()

    def make():
        simulation = ReplicaSimulation(group)
        monkeypatch.undo()  # Only the first simulation is that of an earlier release.
        return simulation

    runs, resumptions = run_with_resumptions(make, ReplicaSimulation.run_all, 0.03)
    assert resumptions
    assert all(map(is_same_run, runs, expected))


@dataclass(frozen=True, kw_only=True)
class WithBarrier(methods.LocalSGD):
    supports_replicas = True

    async def step(self, node):
        await node.barrier()
        await super().step(node)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("collectives", ["priced", "messages"])
def test_replicas_match_for_each_all_reduce_algorithm(algorithm, collectives):
    cluster = Cluster(workers=4, bandwidth=1e5, all_reduce=algorithm, collectives=collectives)
    assert_replicas_match(cells(WithBarrier(local_steps=2), cluster=cluster, steps=4))


@pytest.mark.parametrize(
    "method", [methods.AsyncSGD(), methods.StochasticGradientPush(overlap=2), methods.Hogwild()]
)
def test_replicas_match_with_faults_and_a_time_limit(method):
    faults = (
        Fault(kind="crash", rank=1, at=0.025),
        Fault(kind="leave", rank=2, at=0.04),
        Fault(kind="join", rank=1, at=0.06),
    )
    cluster = Cluster(workers=4, faults=faults, server_work=1e-6)
    runs = assert_replicas_match(
        cells(method, MOMENTA, cluster=cluster, budget=Budget(seconds=0.1))
    )
    assert runs[0].stop == "seconds"


@pytest.mark.parametrize(
    "method",
    [
        methods.CompressedAllReduceSGD(compressor=Half()),
        methods.ChocoSGD(compressor=Half()),
        methods.StreamingDiLoCo(compressor=Half(), local_steps=3, pattern="strided"),
    ],
)
def test_replicas_match_with_elementwise_compression(method):
    assert_replicas_match(cells(method))


def convolutional():
    return nn.Sequential(
        nn.Sequential(nn.Conv2d(2, 3, 3, padding=1), nn.ReLU(inplace=True), nn.MaxPool2d(2)),
        nn.Conv2d(3, 4, 2, stride=2, padding=1, bias=False),
        nn.GELU(),
        nn.AvgPool2d(2, stride=1),
        nn.Flatten(),
        nn.Linear(16, 3, bias=False),
    )


def frozen():
    model = mlp()
    model[0].bias.requires_grad_(False)
    return model


def tied():
    first, second = nn.Linear(6, 6), nn.Linear(6, 6)
    second.weight = first.weight
    return nn.Sequential(first, nn.Tanh(), second)


def hooked():
    model = mlp()
    model[0].register_forward_hook(lambda layer, inputs, outputs: 2 * outputs)
    return model


IMAGES = problem(convolutional, (2, 8, 8))
STACKED = {
    "convolutions": IMAGES,
    "flattened inputs": problem(lambda: nn.Sequential(nn.Flatten(), mlp()), (2, 3)),
    "ignored targets": problem(loss=nn.CrossEntropyLoss(), ignored=True),
    "custom loss": problem(loss=partial(F.cross_entropy, label_smoothing=0.2)),
    "augmentation": problem(augment=lambda x, y: (x + torch.randn_like(x), y)),
    "custom metric": problem(metrics={"peak": lambda outputs, targets: outputs.view(-1).max()}),
}
VMAPPED = {
    "batch norm": problem(lambda: nn.Sequential(mlp(), nn.BatchNorm1d(3))),
    "frozen": problem(frozen),
    "tied": problem(tied),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", STACKED | VMAPPED)
def test_replicas_match_for_stacked_and_vmapped_models(name):
    task = (STACKED | VMAPPED)[name]
    layers = stackable_layers(task.model(), task.data().train.inputs.ndim)
    assert (layers is not None) == (name in STACKED)
    assert_replicas_match(cells(problem=task))


def test_a_model_with_a_hook_gets_no_replicas():
    with pytest.raises(ValueError, match="replicas require code with a proof: a hook in Linear"):
        ReplicaSimulation(cells(problem=problem(hooked)))


def test_thread_count_does_not_affect_the_result(monkeypatch):
    monkeypatch.setattr(gradients, "BATCH_BYTES", 1)
    cluster = Cluster(workers=4, faults=(Fault(kind="crash", rank=1, at=0.025),))
    experiments = cells(rates=(0.1, 1e300), problem=IMAGES, evaluator="pool", cluster=cluster)
    monkeypatch.setattr(gradients, "available_cores", lambda: 3)
    healthy, diverged = assert_replicas_match(experiments)
    assert (healthy.stop, diverged.stop) == ("samples", "error")
    monkeypatch.setattr(gradients, "available_cores", lambda: 1)
    assert fingerprint(ReplicaSimulation(experiments).run_all()[0]) == fingerprint(healthy)


def test_another_worker_may_step_between_a_forward_and_its_backward_pass(monkeypatch):
    monkeypatch.setattr(gradients, "BATCH_BYTES", 1)
    simulation = ReplicaSimulation(cells(rates=(0.1, 0.2), problem=IMAGES, evaluator="pool"))
    backward = gradients.gradients

    def interrupted(loss, parameters):
        torch.autograd.graph.increment_version(simulation.matrix)
        return backward(loss, parameters)

    monkeypatch.setattr(gradients, "gradients", interrupted)
    assert [run.stop for run in simulation.run_all()] == ["samples", "samples"]


def test_each_replica_diverges_at_its_own_time():
    runs = assert_replicas_match(cells(rates=(1e200, 0.05, 1e60, 50.0), problem=Quadratic()))
    assert [run.stop for run in runs] == ["error", "samples", "error", "error"]
    assert runs[0].seconds < runs[2].seconds < runs[1].seconds == runs[3].seconds


def test_fused_convolutions_give_each_replica_its_own_outputs_and_gradients():
    torch.manual_seed(0)
    models, inputs = [lenet5() for _ in range(3)], torch.randn(2, 4, 1, 28, 28)
    parameters = [list(model.parameters()) for model in models]
    stacked = [
        torch.stack(same).expand(2, 3, *same[0].shape) for same in zip(*parameters, strict=True)
    ]
    found = forward(stackable_layers(models[0], 4), stacked, inputs, fuse=True)
    expected = torch.stack([torch.stack([model(batch) for model in models]) for batch in inputs])
    torch.testing.assert_close(found, expected)
    leaves = [p for own in parameters for p in own]
    torch.testing.assert_close(
        *(torch.autograd.grad(y.square().sum(), leaves) for y in (found, expected))
    )


@pytest.mark.parametrize("fuse", [False, True])
def test_float32_kernels_do_not_leak_nan_between_replicas(fuse):
    model = lenet5()  # Unlike float64, float32 uses oneDNN, which pads channels to blocks.
    layers, inputs = stackable_layers(model, 4), torch.randn(1, 4, 1, 28, 28)
    stacked = [p.detach().expand(1, 3, *p.shape).clone() for p in model.parameters()]
    for tensor in stacked:
        tensor[:, 1] = torch.nan
        tensor.requires_grad_()
    forward(layers, stacked, inputs, fuse=fuse).square().sum().backward()
    assert all(tensor.grad[:, ::2].isfinite().all() for tensor in stacked)


def test_simulation_ends_when_all_replicas_have_diverged():
    runs = assert_replicas_match(cells(rates=(1e200, 1e60), problem=Quadratic(), steps=10**9))
    assert all(run.error.startswith("diverged") for run in runs)


WORK = {
    f"{work}_seconds": 1e-3
    for work in ("optimizer", "average", "compress", "decompress", "transfer")
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "timing",
    [
        {"parameters": 1_000_003, "dtype": "bfloat16", "bucket_size": 300_000},
        {"shapes": ((301, 7), (13,), (1001, 11), (5,)), "bucket_size": "auto"},
        {},
    ],
)
@pytest.mark.parametrize(
    "method",
    [
        methods.AllReduceSGD(),
        methods.Downpour(servers=3),
        methods.StochasticGradientPush(),
        methods.SlowMo(inner=WithBarrier(local_steps=2), period=2),
        methods.StreamingDiLoCo(local_steps=3, overlap=1),
        methods.StreamingDiLoCo(compressor=Half(), local_steps=3, overlap=1),
        methods.CompressedAllReduceSGD(compressor=Half()),
    ],
)
def test_replicas_match_under_the_timing_model(method, timing):
    cluster = Cluster(workers=4, bandwidth=1e7, backward=0.6, **WORK, **timing)
    assert_replicas_match(cells(method, (0.1, 0.05, 0.02), cluster=cluster, steps=4))
