"""Predictions match closed forms."""

from dataclasses import dataclass, replace

import pytest
from torch import Tensor

from offbeat import Fault, Method, message
from offbeat import methods as m
from offbeat.cluster import Backbone, Lognormal, Site
from offbeat.planning import predict
from tests.support.predictions import BANDWIDTH, CLUSTER, LATENCY, RING_BYTES, SIZE, N, Periodic

TRANSFER = SIZE / BANDWIDTH


def ring(share=1.0, n=N):
    return 2 * (n - 1) * (share * TRANSFER / n + LATENCY)


@message
class Broadcast:
    parameters: Tensor


@dataclass(frozen=True, kw_only=True)
class NeverWaits(Method):
    messages = (Broadcast,)
    synchronous = False

    async def step(self, node):
        node.apply(await node.gradient())
        node.send((node.rank + 1) % node.size, Broadcast(node.parameters))
        node.poll(Broadcast)


@pytest.mark.parametrize(
    ("method", "seconds", "sent"),
    [
        (m.AllReduceSGD(), 1 + ring(), RING_BYTES),
        (m.LocalSGD(local_steps=7), 1 + ring() / 7, RING_BYTES / 7),
        (m.DiLoCo(local_steps=500), 1 + ring() / 500, RING_BYTES / 500),
        (m.PostLocalSGD(local_steps=5, switch=12), 1 + ring() / 5, RING_BYTES / 5),
        (m.StreamingDiLoCo(overlap=1), 1 + 2 * (ring(1 / 2) - 1) / 16, RING_BYTES / 16),
        (m.StreamingDiLoCo(fragments=3), 1, RING_BYTES / 16),
        (m.StochasticGradientPush(), 1 + TRANSFER + LATENCY, SIZE),
        (m.StochasticGradientPush(overlap=2), TRANSFER, SIZE),
        (m.StochasticGradientPush(send_every=5), 1 + (TRANSFER + LATENCY) / 5, SIZE / 5),
        (m.AsyncSGD(), N * TRANSFER, 2 * SIZE),
        (Periodic(), 1 + ring() / 37, RING_BYTES / 37),
        (NeverWaits(), TRANSFER, SIZE),
    ],
)
def test_step_time_and_traffic_match_closed_forms(method, seconds, sent):
    found = predict(method, replace(CLUSTER, backward=0), steps=16)
    assert found.step_seconds == pytest.approx(seconds, rel=1e-5)
    assert found.throughput == pytest.approx(N / seconds, rel=1e-5)
    assert found.utilization == pytest.approx(1 / seconds, rel=1e-5)
    assert found.bytes_per_step == pytest.approx(sent, rel=1e-5)
    assert bool(found.notes) == isinstance(method, NeverWaits)
    assert found.staleness_mean == (N - 1 if method.server_count else 0)


def test_a_straggler_sets_the_pace_of_synchronous_methods_only():
    cluster = replace(CLUSTER, workers=16, bandwidth=1e18, latency=0, slow={3: 4.0})
    for method in (m.DiLoCo(), m.DPSGD(), m.StochasticGradientPush(overlap=1)):
        found = predict(method, cluster, steps=4)
        assert (found.step_seconds, found.utilization) == pytest.approx((4, (15 + 4) / 64))
    found = predict(m.StochasticGradientPush(), replace(cluster, bandwidth=1e10), steps=4)
    assert found.bytes_per_step == pytest.approx(SIZE)
    found = predict(m.ADPSGD(), cluster, steps=4)
    assert (found.throughput, found.slowest_step_seconds) == pytest.approx((15.25, 4))


@pytest.mark.parametrize(
    "method",
    [
        m.LocalSGD(local_steps=6),
        m.DiLoCo(local_steps=6),
        m.BMUF(local_steps=6),
        m.NoLoCo(local_steps=6),
        m.HierarchicalLocalSGD(local_steps=3, block_steps=2),
        m.StreamingDiLoCo(local_steps=10, fragments=3, overlap=2),
    ],
)
def test_simulating_local_steps_as_one_gives_the_same_predicted_step_time(method, monkeypatch):
    cluster = replace(
        CLUSTER,
        compute=Lognormal(seconds=0.3, sigma=0.01),
        slow={1: 1.5},
        optimizer_seconds=0.1,
        average_seconds=0.05,
    )
    merged = predict(method, cluster, steps=60)
    monkeypatch.setattr("offbeat.planning.prediction.merge_local_steps", lambda own: (own, (1,)))
    full = predict(method, cluster, steps=60)
    assert merged.step_seconds == pytest.approx(full.step_seconds, rel=2e-3)
    assert merged.utilization == pytest.approx(full.utilization, rel=2e-3)


def test_the_backbone_limits_a_ring_across_sites():
    sites = (Site(name="west", nodes=(0, 1)),)
    backbone = Backbone(latency=0, bandwidth=BANDWIDTH / 10)
    found = predict(m.AllReduceSGD(), replace(CLUSTER, sites=sites, backbone=backbone), steps=4)
    assert found.step_seconds == pytest.approx(1 + RING_BYTES / backbone.bandwidth, rel=0.02)
    assert found.busiest_link == "backbone"


def test_predicted_utilization_counts_a_crashed_worker_as_idle():
    crash = Fault(kind="crash", rank=0, at=24.5)
    cluster = replace(CLUSTER, bandwidth=1e18, latency=0, faults=(crash,))
    found = predict(m.LocalSGD(local_steps=5, min_workers=2), cluster)
    assert found.utilization == pytest.approx((3 * 30 + 24) / (4 * 30))


def test_dry_run_stopped_at_the_message_limit_predicts_the_same_step_time(monkeypatch):
    monkeypatch.setattr("offbeat.planning.prediction.MAX_MESSAGES", 10)
    found = predict(m.RingAllReduceSGD(), CLUSTER, steps=10**9)
    assert found.step_seconds == pytest.approx(1 + ring())
