"""Compressed outer gradients, DeMo, SparseLoCo, SPARTA and DES-LOC: bytes, errors and settings."""

import functools
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from offbeat import testing
from offbeat.cli.spec import build_from_spec
from offbeat.cluster import Cluster, Constant
from offbeat.collectives import compressed_mean, scattered_mean
from offbeat.compression import E3M0, QSGD, Half, Sign, TopK
from offbeat.core.method import Method
from offbeat.experiments.config import build, experiment_parser, parse
from offbeat.experiments.experiment import Budget
from offbeat.methods import DESLOC, SPARTA, DeMo, DiLoCo, LocalSGD, SparseLoCo, StreamingDiLoCo
from offbeat.models import CharacterTransformer
from offbeat.optim import float32_muon_adamw, muon_adamw
from offbeat.planning import plan
from offbeat.problems import Split, Supervised
from offbeat.simulator.simulation import Simulation
from offbeat.tensors.parameters import Layout
from offbeat.testing import simulated, small_experiment
from offbeat.util.labels import label
from tests.support.theory import close

ADAM = partial(torch.optim.Adam, lr=0.01)


def two_layers():
    return nn.Sequential(nn.Linear(64, 128), nn.Linear(128, 64))


@functools.cache
def bytes_sent(method, workers=8):
    data = Split(torch.ones(16, 64), torch.zeros(16, dtype=torch.int64))
    problem = Supervised(
        model_factory=two_layers, train=data, test=data, loss_function=F.cross_entropy, batch_size=1
    )
    run = simulated(small_experiment(method, workers=workers, steps=2, problem=problem))
    return run.trace.messages["bytes"].sum() / workers


@pytest.mark.slow
@pytest.mark.parametrize(("compressor", "bound"), [(Half(), 0.55), (E3M0(), 0.15)], ids=str)
@pytest.mark.parametrize(
    "method", [DiLoCo(local_steps=2), StreamingDiLoCo(local_steps=2, overlap=0)], ids=type
)
def test_quantized_outer_gradients_cut_traffic_at_eight_workers(method, compressor, bound):
    scatters = {} if type(method) is DiLoCo else {"reduce_scatter": True}
    compressed = bytes_sent(replace(method, compressor=compressor, **scatters))
    assert bound - 0.05 < compressed / bytes_sent(method) <= bound


@pytest.mark.parametrize("collective", [compressed_mean, scattered_mean])
@pytest.mark.parametrize(("n", "compressor"), [(1, E3M0()), (3, QSGD(bits=4)), (9, Sign())])
def test_a_compressed_mean_plus_the_mean_residual_equals_the_exact_mean(
    script, collective, n, compressor
):
    x = torch.randn(n, 7, generator=torch.Generator().manual_seed(n), dtype=torch.double)
    layout, residuals, means = Layout(("a", "b"), ((2, 2), (3,))), torch.empty_like(x), []

    async def worker(node):
        given = x[node.rank], compressor, layout, node.workers, (0, 0), residuals[node.rank]
        means.append(await collective(node, *given))

    assert script(worker, workers=n).result.error is None
    assert all(torch.equal(mean, means[0]) for mean in means)
    assert residuals.any() or n > 7  # Chunks of one element are exact.
    close(means[0] + residuals.mean(dim=0), x.mean(dim=0))


def test_reduce_scatter_rounds_the_other_chunks_and_then_the_mean(script):
    x, means = torch.randn(2, 4, generator=torch.Generator().manual_seed(0)), []

    async def worker(node):
        layout = Layout(("x",), ((4,),))
        means.append(await scattered_mean(node, x[node.rank], Half(), layout, node.workers, (0, 0)))

    script(worker, workers=2)
    sums = torch.cat([x[0, :2] + x[1, :2].half(), x[0, 2:].half() + x[1, 2:]])
    assert torch.equal(means[0], (sums / 2).half().float())


def test_one_streamed_fragment_with_error_feedback_is_diloco():
    shared = {"local_steps": 3, "compressor": TopK(fraction=0.3), "error_feedback": True}
    methods = DiLoCo(**shared), StreamingDiLoCo(fragments=1, overlap=0, mixing=0.0, **shared)
    close(*(simulated(small_experiment(method, steps=12)).vector for method in methods))


@pytest.mark.slow
def test_scattered_error_feedback_passes_the_conformance_checks():
    settings = {"compressor": E3M0(), "error_feedback": True, "local_steps": 4}
    testing.check_resume(StreamingDiLoCo(reduce_scatter=True, **settings))
    for check in (testing.check_agreement, testing.check_solves_quadratic):
        check(DiLoCo(outer_momentum=0.5, **settings))
    testing.check_loss_of_workers(DiLoCo(compressor=Half(), local_steps=4, min_workers=1))


def test_only_methods_with_elementwise_compression_do_not_need_the_whole_vector():
    assert not DiLoCo(compressor=Half(), error_feedback=True).needs_whole_vector
    others = DiLoCo(compressor=E3M0()), DeMo(), SparseLoCo(), SPARTA()
    assert all(method.needs_whole_vector for method in others)


def test_sparta_masks_depend_on_the_seed_and_the_step_and_have_the_given_density():
    def mask(seed, round):
        node = SimpleNamespace(seed=seed, round=round, layout=Layout(("x",), ((100_000,),)))
        return set(SPARTA(fraction=0.1).selected(node).tolist())

    assert mask(0, 0) == mask(0, 0)
    assert 9_600 < len(mask(0, 0)) < 10_400
    assert all(850 < len(mask(0, 0) & other) < 1_150 for other in (mask(0, 1), mask(1, 0)))


def test_desloc_averages_unnamed_states_with_the_parameters():
    method = build_from_spec("DESLOC(local_steps=2, state_steps={'exp_avg_sq': 5})", Method)
    assert build_from_spec(label(method), Method) == method
    simulation = Simulation(small_experiment(method, workers=2, steps=4, optimizer=ADAM))
    assert simulation.run().error is None
    one, other = (node.optimizer.states()[0] for node in simulation.nodes)
    assert torch.equal(one["exp_avg"], other["exp_avg"])
    assert not torch.equal(one["exp_avg_sq"], other["exp_avg_sq"])


def test_desloc_rejects_a_state_that_the_optimizer_lacks():
    run = Simulation(small_experiment(DESLOC(state_steps={"exp_av": 2}), optimizer=ADAM)).run()
    assert "names exp_av, but the optimizer's states are: exp_avg, exp_avg_sq" in run.error


@pytest.mark.slow
def test_plan_predicts_the_traffic_of_desloc_sparta_and_sparseloco_for_a_large_model():
    cluster = Cluster(workers=2, compute=Constant(seconds=1), shapes=((1024, 1024),) * 4)
    desloc = DESLOC(local_steps=2, state_steps={"exp_avg": 4, "exp_avg_sq": 8})
    methods = [LocalSGD(local_steps=1), desloc, SPARTA(), SparseLoCo()]
    rows = plan(methods, cluster=cluster, utilization=None, winner_map=False).rows
    sizes = {type(row.deployment.method): row.prediction.bytes_per_step for row in rows}
    dense, *others = (sizes[type(method)] for method in methods)
    expected = [1 / 2 + 1 / 4 + 1 / 8, 0.005, 128 / 4096 * 14 / 32 / 15]
    assert [sent / dense for sent in others] == pytest.approx(expected, rel=0.02)


def test_muloco_runs_from_the_command_line():
    parser = experiment_parser("offbeat")
    options = ["--method", "DiLoCo(local_steps=2, compressor=E3M0, error_feedback=true)"]
    options += ["--optimizer", "offbeat.optim.muon_adamw", "--optimizer.lr", "0.02"]
    experiment = build(parser, parse(parser, [*options, "--cluster.workers", "2"]))
    metrics = simulated(replace(experiment, budget=Budget(samples=512), evaluate_every=512)).metrics
    assert metrics[-1].loss < 0.8 * metrics[0].loss


def test_muon_takes_only_the_hidden_matrices():
    model = CharacterTransformer(symbols=5, length=4, width=32, layers=1)
    muon, _ = muon_adamw(model.named_parameters()).optimizers
    assert set(muon.param_groups[0]["params"]) == {
        p for p in model.layers.parameters() if p.ndim > 1
    }
    with pytest.raises(ValueError, match="no hidden matrix"):
        muon_adamw(model.named_parameters(), exclude=".")


@pytest.mark.parametrize("nesterov", [False, True])
def test_float32_muon_agrees_with_pytorch_to_the_precision_of_bfloat16(nesterov):
    changes = []
    for make in (muon_adamw, float32_muon_adamw):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(8, 24), nn.Linear(24, 12), nn.Linear(12, 2))
        start = nn.utils.parameters_to_vector(model.parameters()).detach()
        optimizer = make(model.named_parameters(), lr=0.01, momentum=0.8, nesterov=nesterov)
        for _ in range(4):
            for parameter in model.parameters():
                parameter.grad = torch.randn_like(parameter)
            optimizer.step()
        changes.append(nn.utils.parameters_to_vector(model.parameters()) - start)
    assert (changes[0] - changes[1]).norm() < 0.02 * changes[0].norm()


@pytest.mark.parametrize(
    ("method", "text"),
    [
        (DiLoCo(compressor=TopK(), reduce_scatter=True), "reduce_scatter requires a quantizer"),
        (DiLoCo(compressor=QSGD(bits=2), error_feedback=True), "requires a contractive"),
        (DiLoCo(error_feedback=True, min_workers=2), "does not support min_workers"),
        (StreamingDiLoCo(error_decay=0.5), "set error_feedback=True too"),
        (DeMo(k=0), "k is 0; it must be at least 1"),
        (DeMo(momentum=1.5), "momentum is 1.5; it must be from 0 to 1"),
        (SparseLoCo(block=0), "block is 0; it must be from 1 to 1024"),
        (SparseLoCo(bits=9), "bits is 9; it must be from 1 to 8"),
        (SparseLoCo(min_workers=2), "does not support min_workers"),
        (SPARTA(fraction=2), "fraction is 2; it must be above 0 and at most 1"),
        (DESLOC(state_steps={"exp_avg": 0}), "state_steps of exp_avg is 0"),
    ],
)
def test_invalid_settings_of_low_communication_methods_are_rejected(method, text):
    with pytest.raises(ValueError, match=text):
        method.validate(4)
