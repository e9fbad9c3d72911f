"""Model size, overlap and worker-side work, against closed forms and full-size simulations."""

import math
from dataclasses import dataclass, replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from offbeat import methods as m
from offbeat.cluster import Access, Backbone, Cluster, Constant, Fault, Lognormal, Outage, Site
from offbeat.collectives import cost
from offbeat.compression import E3M0, QSGD, Half, Identity, RandomK, Sign, TopK
from offbeat.core.method import Method
from offbeat.core.suspensions import Gradient
from offbeat.problems import Split, Supervised
from offbeat.simulator.simulation import Simulation
from offbeat.simulator.timing.costs import Costs
from offbeat.simulator.timing.sizes import transformer_shapes
from offbeat.tensors.parameters import SparseVector
from offbeat.testing import small_experiment

ALGORITHMS = ["ring", "whole-ring", "direct", "tree", "server", "shared"]
COMPRESSORS = [Identity(), Half(), TopK(), RandomK(), Sign(), E3M0(), QSGD(bits=4, unbiased=False)]
BASE = Cluster(workers=4, compute=Constant(seconds=1), latency=0, bandwidth="1GB/s", backward=0)
GIGABYTE = {"parameters": "250M"}
"""A model that takes one second to send."""
TWO_SITES = {
    "sites": (Site(name="west", nodes=(0, 1)),),
    "backbone": Backbone(latency="30ms", bandwidth="100MB/s"),
}


class Weights(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        self.weights = nn.ParameterList(torch.randn(shape) for shape in shapes)

    def forward(self, x):
        return x * sum(weight.square().mean() for weight in self.weights)


def simulate(method, trained=((7,), (3,)), steps=4, **settings):
    data = Split(torch.linspace(0.1, 1, 80)[:, None], torch.zeros(80, 1))
    problem = Supervised(
        model_factory=lambda: Weights(trained),
        train=data,
        test=data,
        loss_function=nn.functional.l1_loss,
        batch_size=1,
    )
    cluster = replace(BASE, **settings)
    experiment = small_experiment(
        method, problem=problem, steps=steps, workers=cluster.workers, cluster=cluster
    )
    run = Simulation(replace(experiment, evaluator="serial", evaluate_every=10**6)).run()
    assert run.error is None
    return run


def step_seconds(method, period=1, **settings):
    table = simulate(method, steps=2 * period + 2, **settings).trace.gradients
    starts = table["start_ns"][table["node"] == 0]
    return (starts[2 * period] - starts[period]) / period / 1e9


def close(value):
    return pytest.approx(value, rel=1e-4)


# Model size


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        *(method() for name, method in m.METHODS.items() if name not in ("SGD", "Hogwild")),
        *(m.CompressedAllReduceSGD(compressor=compressor) for compressor in COMPRESSORS),
        m.StreamingDiLoCo(compressor=Sign()),
        m.AsyncSGD(servers=2),
        m.SparseAsyncSGD(servers=2),
    ],
    ids=lambda method: type(method).__name__,
)
def test_small_model_with_cluster_shapes_is_timed_exactly_like_the_full_model(method):
    shapes = ((40, 24), (24, 40))
    steps = max(getattr(method, name, 8) for name in ("local_steps", "period")) + 1
    settings = {"steps": steps, "compute": Lognormal(), "bandwidth": "1MB/s", "latency": "1ms"}
    full = simulate(method, shapes, **settings).trace
    proxy = simulate(method, shapes=shapes, **settings).trace
    assert len(full.messages) > 0
    assert proxy.messages.tolist() == full.messages.tolist()
    assert proxy.gradients["end_ns"].tolist() == full.gradients["end_ns"].tolist()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_all_reduce_time_of_a_7b_model_matches_the_cost_formula(algorithm):
    settings = {"parameters": "7B", "dtype": "bfloat16", "latency": "10ms", "workers": 16}
    run = simulate(m.AllReduceSGD(), steps=1, all_reduce=algorithm, **settings)
    assert run.metrics[-1].seconds == close(1 + cost(algorithm, 16, 14e9, 0.01, 1e9))


@pytest.mark.parametrize(
    ("compressor", "parameters", "payload"),
    [
        (TopK(fraction=0.001), 2e9, 2e6 * (2 + 4)),
        (TopK(fraction=0.001), 3e9, 3e6 * (2 + 8)),
        (Half(), 1e9, 2e9),
        (Identity(), 1e9, 2e9),
    ],
)
def test_value_and_index_widths_follow_the_timed_model(compressor, parameters, payload):
    method = m.CompressedAllReduceSGD(compressor=compressor)
    run = simulate(method, steps=1, parameters=parameters, dtype="bfloat16")
    assert set(run.trace.messages["bytes"]) == {72 + payload}


def test_message_size_of_a_custom_compressor_scales_with_the_model():
    @dataclass(frozen=True, kw_only=True)
    class Custom(E3M0):
        def compress(self, x, layout, rng):
            return super().compress(x, layout, rng)

    run = simulate(m.CompressedAllReduceSGD(compressor=Custom()), steps=1, parameters="1B")
    assert set(run.trace.messages["bytes"]) == {72 + 0.5e9 + 4}


def test_power_sgd_step_time_follows_the_low_rank_factors_of_a_transformer():
    layers, width, rank = 32, 4096, 4
    settings = {"trained": ((20, 20),), "parameters": 12 * layers * width**2, "bandwidth": "1MB/s"}
    seconds = step_seconds(m.PowerSGD(rank=rank), **settings)
    assert seconds == close(1 + cost("ring", 4, 18 * width * layers * rank * 4, 0, 1e6))
    for parameters in (1, 1000, 1_300_000_001):
        assert sum(map(math.prod, transformer_shapes(parameters))) == parameters


def test_bytes_of_barriers_and_scalar_all_reduces_do_not_grow_with_the_timed_model():
    class Logging(Method):
        synchronous = False

        async def step(self, node):
            gradient = await node.gradient()
            await node.all_reduce(torch.tensor(gradient.loss))
            await node.barrier()

    assert (
        simulate(Logging(), **GIGABYTE).metrics[-1].bytes == simulate(Logging()).metrics[-1].bytes
    )


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize(
    "links",
    [
        TWO_SITES,
        TWO_SITES | {"sites": (Site(name="west", nodes=(0, 2)),)},
        # Node 0, because the seed decides the order of simultaneous messages to a server.
        {"access": {0: Access(up="10kB/s", latency="20ms")}},
    ],
    ids=["sites", "interleaved", "access"],
)
def test_collectives_on_unequal_links_agree_with_message_passing(algorithm, links):
    settings = links | {"all_reduce": algorithm, "bandwidth": "100kB/s"}
    if "backbone" in links:
        settings["backbone"] = Backbone(latency="30ms", bandwidth="10kB/s")
    passed = simulate(m.AllReduceSGD(), ((4000,),), steps=1, **settings).metrics[-1]
    modelled = simulate(m.AllReduceSGD(), steps=1, parameters=4000, **settings).metrics[-1]
    assert modelled.bytes == passed.bytes
    assert modelled.seconds - 1 == pytest.approx(passed.seconds - 1, rel=0.05)


def test_nccl_all_reduce_across_two_sites_takes_as_long_as_the_ring():
    ring, nccl = (
        step_seconds(m.AllReduceSGD(), all_reduce=name, **GIGABYTE, **TWO_SITES)
        for name in ("ring", "nccl")
    )
    assert nccl == ring == pytest.approx(1 + 15, rel=0.01)


def test_an_outage_pauses_a_collective():
    outages = (Outage(isolated=(0,), at=2, until=12),)
    run = simulate(m.AllReduceSGD(), steps=1, outages=outages, **GIGABYTE)
    assert run.metrics[-1].seconds == close(1 + 1.5 + 10)


def test_concurrent_collectives_share_the_links():
    method = m.StreamingDiLoCo(local_steps=4, fragments=2, overlap=3)
    messages = simulate(method, **GIGABYTE, **TWO_SITES).trace.messages
    assert messages["end_ns"].max() / 1e9 == pytest.approx(2 + 2 * 7.5, rel=0.01)


# Overlap


@pytest.mark.parametrize("bandwidth", [1e8, 2e9, 1e11])
@pytest.mark.parametrize("slow", [1, 3])
def test_bucketed_overlap_follows_its_closed_form(bandwidth, slow):
    buckets, backward = 40, 0.6 * slow
    each = cost("ring", 4, 25e6, 1e-4, bandwidth)
    exposed = max(each, buckets * each - backward * (1 - 1 / buckets))
    settings = {"bandwidth": bandwidth, "latency": 1e-4, "slow": {2: slow}, "bucket_size": "25MB"}
    seconds = step_seconds(m.AllReduceSGD(), backward=0.6, **settings, **GIGABYTE)
    assert seconds == close(slow + exposed)


@pytest.mark.slow
def test_overlap_puts_all_reduce_ahead_of_gossip_on_a_fast_network():
    settings = {"workers": 64, "parameters": "1B", "bandwidth": "100Gbit/s"}
    assert step_seconds(m.AllReduceSGD(), **settings) == close(1.63)
    assert step_seconds(m.StochasticGradientPush(), backward=0.67, **settings) == close(1.32)
    assert 1 < step_seconds(m.AllReduceSGD(), backward=0.67, **settings) < 1.01


@pytest.mark.parametrize("latency", [0, "50ms"])
def test_a_large_model_overlaps_by_default_and_is_never_slower(latency):
    default, automatic, without = (
        step_seconds(m.AllReduceSGD(), latency=latency, **overlap, **GIGABYTE)
        for overlap in ({"backward": None}, {"backward": 2 / 3, "bucket_size": "auto"}, {})
    )
    assert default == automatic <= without
    assert latency or default < 0.8 * without


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("model", [{"parameters": "30M"}, {"trained": ((1 << 17,), (1 << 18,))}])
def test_the_default_overlap_slows_no_algorithm_with_unequal_workers(algorithm, model):
    settings = {"all_reduce": algorithm, "workers": 5, "latency": "1ms", **model}
    for seconds, slow in ((0.002, {}), (0.01, {1: 8}), (0.2, {4: 3})):
        settings |= {"compute": Lognormal(seconds=seconds, sigma=0.6), "slow": slow}
        default, without = (simulate(m.AllReduceSGD(), backward=b, **settings) for b in (None, 0))
        assert default.seconds <= without.seconds
        default, without = (
            simulate(m.LocalSGD(local_steps=2), backward=b, **settings) for b in (None, 0)
        )
        assert default.seconds == without.seconds


@pytest.mark.parametrize("algorithm", ["ring", "whole-ring", "tree", "nccl"])
def test_the_default_overlap_hides_communication_behind_a_long_backward_pass(algorithm):
    settings = {"all_reduce": algorithm, "compute": Lognormal(seconds=4, sigma=0.1), **GIGABYTE}
    default, without = (simulate(m.AllReduceSGD(), backward=b, **settings) for b in (None, 0))
    assert default.seconds < 0.85 * without.seconds


@pytest.mark.parametrize(
    "settings",
    [
        {"parameters": 1 << 18},
        {"trained": ((1 << 19,),), "collectives": "messages"},
        TWO_SITES | GIGABYTE,
    ],
)
def test_small_models_messages_and_unequal_links_do_not_overlap_by_default(settings):
    run = simulate(m.AllReduceSGD(), backward=None, **settings)
    assert run.seconds == simulate(m.AllReduceSGD(), **settings).seconds
    assert "cluster" not in run.resolved


def test_buckets_hold_whole_tensors_in_reverse_order():
    shapes = ((200_000_000,), (50_000_000,))
    assert step_seconds(m.AllReduceSGD(), shapes=shapes, backward=0.5) == close(1 + 1.2)
    assert step_seconds(m.AllReduceSGD(), shapes=shapes[::-1], backward=0.5) == close(0.9 + 1.5)


def test_automatic_bucket_size_trades_latency_against_overlap():
    small, single, best = (
        step_seconds(m.AllReduceSGD(), backward=0.6, latency="5ms", bucket_size=size, **GIGABYTE)
        for size in ("25MiB", "1GB", "auto")
    )
    assert best < single < small


def test_only_an_unmodified_gradient_overlaps_with_the_backward_pass():
    class Clipped(Method):
        synchronous = False

        async def step(self, node):
            gradient = await node.gradient()
            node.apply(await node.all_reduce(gradient.vector.clamp_(-1, 1)), gradient.version)

    for method in (Clipped(), m.LocalSGD(local_steps=1)):
        assert step_seconds(method, backward=0.6, **GIGABYTE) == close(2.5)


def test_a_sparse_gradient_stays_sparse_until_it_is_all_reduced():
    cluster, clock = replace(BASE, backward=0.6), SimpleNamespace(now=1000)
    costs = Costs(cluster, None, clock, None)
    values = SparseVector(size=9, indices=torch.tensor([2]), values=torch.ones(1))
    gradient = Gradient(values, (0,), 0.0)
    costs.end_gradient(0, gradient)
    assert gradient._vector is None
    assert costs.backward_time(0, gradient.dense) == 600


# Work

STEP, AVERAGE, COMPRESS, DECOMPRESS = 0.1, 0.03, 0.2, 0.007
WORK = GIGABYTE | {
    "optimizer_seconds": STEP,
    "average_seconds": AVERAGE,
    "compress_seconds": COMPRESS,
    "decompress_seconds": DECOMPRESS,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "period", "extra"),
    [
        (m.AllReduceSGD(), 1, AVERAGE),
        (m.LocalSGD(local_steps=4), 4, AVERAGE),
        (m.DiLoCo(local_steps=4), 4, AVERAGE + STEP),
        (m.StreamingDiLoCo(local_steps=4), 4, AVERAGE + STEP),
        (m.BMUF(local_steps=4), 4, AVERAGE + STEP),
        (m.StochasticGradientPush(), 1, AVERAGE),
        (m.StochasticGradientPush(overlap=1), 1, AVERAGE),
        (m.DPSGD(), 1, 2 * AVERAGE),
        (m.SyncSGD(), 1, (4 + 1) * AVERAGE),
        (m.CompressedAllReduceSGD(compressor=Half()), 1, COMPRESS + 4 * DECOMPRESS + 1.5 * AVERAGE),
        (m.PowerSGD(rank=1), 1, COMPRESS + DECOMPRESS),
    ],
    ids=lambda value: type(value).__name__,
)
def test_processing_costs_on_workers_add_to_the_step_time(method, period, extra):
    seconds = step_seconds(method, period, bandwidth="inf", **WORK)
    assert seconds == close(1 + STEP + extra / period)


def test_a_message_leaves_after_the_work_that_produced_it():
    assert step_seconds(m.StochasticGradientPush(), **WORK) == close(1 + STEP + 1 + AVERAGE)


def test_optimizer_seconds_scale_from_cluster_shapes_to_cluster_parameters():
    settings = {"shapes": ((1000,),), "parameters": 5000, "optimizer_seconds": 0.1}
    assert step_seconds(m.SGD(), workers=1, **settings) == close(1.5)


def test_transfer_seconds_slow_a_worker_only_while_it_computes_a_gradient():
    settings = GIGABYTE | {"transfer_seconds": 0.05, "bandwidth": "10GB/s"}
    assert step_seconds(m.StochasticGradientPush(), **settings) == close(1.1)
    assert step_seconds(m.StochasticGradientPush(overlap=1), **settings) == close(1.05)
    seconds = step_seconds(m.AllReduceSGD(), backward=0.6, bucket_size="100MB", **settings)
    assert seconds == close(1 + 0.9 * 1.5 * 0.05 + 0.015)


def test_timing_does_not_change_synchronous_training():
    timed = simulate(m.AllReduceSGD(), backward=0.67, **WORK, **TWO_SITES)
    assert torch.equal(timed.vector, simulate(m.AllReduceSGD()).vector)


@pytest.mark.parametrize("method", [m.ADPSGD(), m.BackupSyncSGD(), m.Downpour()], ids=str)
def test_work_and_gradients_of_a_node_never_overlap(method):
    trace = simulate(method, steps=12, compute=Lognormal(seconds=1, sigma=1), **WORK).trace
    for node in range(4):
        spans = [
            t[t["node"] == node][["start_ns", "end_ns"]] for t in (trace.gradients, trace.work)
        ]
        assert np.diff(np.ravel(sorted(spans[0].tolist() + spans[1].tolist()))).min() >= 0


@pytest.mark.parametrize(("kind", "at", "sent"), [("crash", "1050ms", 0), ("leave", "500ms", 1)])
def test_message_awaiting_local_work_is_lost_in_a_crash_but_sent_before_leaving(kind, at, sent):
    faults = (Fault(kind=kind, rank=1, at=at),)
    messages = simulate(m.StochasticGradientPush(overlap=1), faults=faults, **WORK).trace.messages
    assert (messages["source"] == 1).sum() == sent


# Elastic membership


def test_an_elastic_all_reduce_overlaps_like_a_fixed_one():
    elastic = step_seconds(m.AllReduceSGD(min_workers=2), backward=0.6, **WORK)
    assert elastic == close(step_seconds(m.AllReduceSGD(), backward=0.6, **WORK))


def test_retried_all_reduce_does_not_overlap_and_a_joining_worker_gets_full_size_state():
    faults = (Fault(kind="crash", rank=3, at=1.2), Fault(kind="join", rank=3, at=4))
    trace = simulate(m.AllReduceSGD(min_workers=2), faults=faults, backward=0.6, **GIGABYTE).trace
    assert trace.steps["at_ns"].min() / 1e9 >= 1.2 + cost("ring", 3, 1e9, 0, 1e9)
    (state,) = trace.messages[trace.messages["kind"] == trace.kind("PeerState")]
    assert state["bytes"] == close(1e9)
