"""Rankings, suggestions, the winner map and the generated code."""

import functools
import math
from dataclasses import replace

import pytest
import torch

import offbeat
from offbeat import methods as m
from offbeat.cluster import preset
from offbeat.compression import E3M0, TopK
from offbeat.planning.deployment import deploy
from offbeat.planning.source import source_of
from offbeat.problems import Digits
from offbeat.topology import Torus
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.predictions import CLUSTER, RING_BYTES, N, Periodic

plan = functools.partial(offbeat.plan, cluster=CLUSTER, steps=4, utilization=None, winner_map=False)


@pytest.mark.parametrize(
    "value",
    [
        m.DiLoCo(local_steps=7, compressor=TopK()),
        [Torus(), (1,), (2.5, "text"), ()],
        -math.inf,
        torch.bfloat16,
        torch.optim.AdamW,
    ],
)
def test_generated_source_evaluates_to_the_value(value):
    imports, namespace = {"import offbeat"}, {}
    source = source_of(value, imports)
    exec("\n".join(imports), namespace)
    assert eval(source, namespace) == value


def test_a_plan_says_what_non_blocking_gossip_costs():
    result = plan([m.ADPSGD(), m.ADPSGD(blocking=False)])
    (note,) = (note for note in result.notes if "costs accuracy" in note)
    assert note.startswith("ADPSGD(blocking=False): ")
    assert result.rows[0].prediction.utilization == pytest.approx(1)


def test_memory_and_suggested_overlap_of_push_sum_follow_its_sends():
    push = m.StochasticGradientPush
    one, other = plan([push(overlap=1), push(overlap=8, send_every=8)]).rows
    assert one.memory_bytes == other.memory_bytes
    cluster = replace(CLUSTER, bandwidth=4 * CLUSTER.parameters / 6.5)  # A send takes 6.5 steps.
    (row,) = plan([push(send_every=8)], cluster=cluster, utilization=0.99).rows
    assert [(each.setting, each.value) for each in row.suggestions] == [("overlap", 7)]


def test_all_reduce_beats_gossip_only_if_it_overlaps_with_backward():
    cluster = replace(CLUSTER, workers=64, bandwidth="100Gbit/s", latency=0)
    methods = [m.AllReduceSGD(), m.StochasticGradientPush()]
    for overlap, expected in ((False, [1.32, 1.63]), (True, [1.01, 1.32])):
        result = plan(methods, cluster=cluster, overlap=overlap, steps=1)
        assert list(result.to_dataframe().step_seconds) == pytest.approx(expected, abs=0.01)
        assert f"sync_gradients={overlap}" in result["AllReduceSGD"].deployment.code


def test_suggestions_are_the_smallest_sufficient_settings():
    methods = [m.DiLoCo(), m.StreamingDiLoCo(overlap=1), m.AllReduceSGD()]
    result = plan(methods, cluster=replace(CLUSTER, latency=0), utilization=0.9, overlap=False)
    ring = RING_BYTES / CLUSTER.bandwidth
    found = {(row.name, s.setting): s.value for row in result.rows for s in row.suggestions}
    assert found == {
        ("DiLoCo", "local_steps"): math.ceil(9 * ring),
        ("StreamingDiLoCo(overlap=1)", "local_steps"): math.ceil(9 * 2 * (ring / 2 - 1)),
        ("StreamingDiLoCo(overlap=1)", "overlap"): 2,
        ("AllReduceSGD", "bandwidth"): pytest.approx(9 * RING_BYTES, rel=0.02),
    }


@pytest.mark.slow
def test_no_suggestion_reaches_the_target_utilization_with_a_straggler():
    cluster = replace(CLUSTER, slow={0: 10.0}, timed_batch_size=1)  # Too small to balance.
    for row in plan([m.LocalSGD(), m.AllReduceSGD()], cluster=cluster, utilization=0.9).rows:
        assert row.bottleneck == "stragglers"
        assert [suggestion.reached for suggestion in row.suggestions] == [False]


def test_breakdown_splits_the_step_time_by_cause():
    cluster = replace(CLUSTER, latency=1, average_seconds=0.4, optimizer_seconds=0.2)
    row = plan([m.LocalSGD(local_steps=2)], cluster=cluster).best
    expected = {"compute": 1.2, "processing": 0.2, "latency": 30 * 3, "bandwidth": 2.4}
    assert row.breakdown == pytest.approx(expected | {"stragglers": 0, "faults": 0}, abs=1e-5)
    assert row.bottleneck == "latency"
    assert row.bucketed_step_seconds == row.prediction.step_seconds


@pytest.mark.parametrize(
    ("method", "dtype", "measured"),
    [
        (m.AllReduceSGD(), "float32", 26.5),
        (m.DiLoCo(), "bfloat16", 36),
        (m.DiLoCo(min_workers=1, outer_warmup=8), "float32", 34.7),
        (m.DiLoCo(compressor=E3M0()), "float32", 59),
        (m.StreamingDiLoCo(), "float32", 41),
        (m.StochasticGradientPush(), "float32", 27.6),
        (m.AsyncSGD(), "float32", 36.9),
    ],
)
def test_memory_is_close_to_the_measured_bytes_per_parameter(method, dtype, measured):
    cluster = replace(CLUSTER, workers=2, dtype=dtype)
    row = plan([method], cluster=cluster, parameters="40M", steps=1).best
    assert row.memory_bytes == pytest.approx(measured * 40e6, rel=0.2)


@pytest.mark.slow
def test_memory_counts_the_state_of_every_fragment_and_server():
    streaming = functools.partial(m.StreamingDiLoCo, local_steps=200, fragments=20, outer_warmup=8)
    methods = [streaming(), streaming(compressor=E3M0(), reduce_scatter=True)]
    methods += [m.AsyncSGD(servers=2), m.DelayCompensatedSGD()]
    rows = plan(dict(zip("abcd", methods, strict=True)), steps=1)
    served = 16 + 4 * (2 * N - 1)
    expected = [24 + 4 * 6 / 20, 24 + 4 * 13 / 20, 8 + served / 2, 8 + served + 4 * (N + 1)]
    assert [rows[name].memory_bytes / 1e9 for name in "abcd"] == pytest.approx(expected, rel=0.01)


@pytest.mark.slow
def test_winner_map_picks_diloco_on_slow_links_and_balances_batches_for_stragglers():
    result = plan([m.AllReduceSGD(), m.DiLoCo(), m.ADPSGD()], winner_map=True)
    winners = {(cell.bandwidth_factor, cell.straggler): cell.winner for cell in result.cells}
    assert winners[0.01, 1] == winners[1, 1] == result.best.name == "DiLoCo"
    assert winners[100, 1] == "AllReduceSGD"
    assert winners[100, 4] == "AllReduceSGD"
    for cell in result.cells:
        balanced = {name for name, p in cell.predictions.items() if p.is_balanced}
        assert balanced == ({"AllReduceSGD", "DiLoCo"} if cell.straggler > 1 else set())


def test_async_sgd_step_time_is_bound_by_server_bandwidth_despite_a_colocated_worker():
    row = plan([m.AsyncSGD()], cluster=replace(CLUSTER, bandwidth=4e7)).best
    assert row.prediction.step_seconds == pytest.approx(N * 100)
    assert row.bottleneck == "server bandwidth"


def test_ranking_is_kept_if_the_winner_map_fails():
    result = plan([m.DiLoCo()], cluster=replace(CLUSTER, bandwidth=1000), winner_map=True)
    assert (result.best.name, result.cells) == ("DiLoCo", [])
    assert "left out of the map" in result.notes[-1]


def test_spot_instances_enable_min_workers_and_report_methods_that_cannot_run():
    cluster = replace(preset("spot-instances"), bandwidth="100Gbit/s")
    result = plan([m.DiLoCo(), m.DPSGD()], cluster=cluster, parameters="1B", step_seconds=1)
    assert "DiLoCo(min_workers=1)" in result.snippet
    assert result.best.bottleneck == "faults"
    assert max(fault.at for fault in result.cluster.faults) == pytest.approx(170)
    assert list(result.failures) == ["DPSGD"]


@pytest.mark.slow
def test_proxy_problem_ranks_methods_by_time_to_target():
    methods = {"frozen": m.DiLoCo(local_steps=2, outer_lr=1e-6), "ddp": m.AllReduceSGD()}
    budget = offbeat.Budget(samples=4000)
    result = plan(methods, problem=Digits(), target=0.6, rates=(), budget=budget)
    (ddp, frozen), (alone,) = result.rows, result.baselines
    assert (ddp.name, frozen.seconds_to_target) == ("ddp", None)
    assert frozen.prediction.step_seconds < ddp.prediction.step_seconds
    steps = ddp.seconds_to_target / ddp.prediction.step_seconds
    assert 10 < steps < 4000 / (N * Digits().batch_size)  # Timed as the full-size model.
    assert alone.seconds_to_target == pytest.approx(steps * N)


def run_generated_code(out):
    rank, _ = rank_and_size()
    for method in (
        m.AllReduceSGD(),
        m.AsyncSGD(),
        m.StreamingDiLoCo(pattern="strided", fragments=1, compressor=TopK(fraction=1 / 3)),
        Periodic(),
    ):
        planned = deploy(method, replace(CLUSTER, backward=0.5))
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        names = {"offbeat": offbeat, "model": model, "optimizer": optimizer}
        body = "model(x).backward(); grad = model.weight.grad.item(); optimizer.step()"
        names["x"] = torch.tensor([float(rank)])
        exec(f"{planned.code}\n    {body}", names)
        # Overlap averages the gradient within backward.
        assert names["grad"] == (0.5 if planned.cluster.backward else rank)


@pytest.mark.linux
def test_the_generated_code_runs_on_two_ranks(tmp_path):
    assert_fine(run_ranks(run_generated_code, 2, tmp_path))


def test_the_generated_code_rebuilds_the_planned_method(monkeypatch):
    calls = []
    monkeypatch.setattr(offbeat, "distribute", lambda *_, **k: calls.append(k) or torch.no_grad())
    method = m.SlowMo(inner=m.ChocoSGD(topology=Torus(rows=2), compressor=TopK(fraction=1 / 3)))
    code = deploy(method, replace(CLUSTER, all_reduce="tree")).code
    exec(f"{code} pass", {"offbeat": offbeat, "model": None, "optimizer": None})
    assert calls == [{"method": method, "all_reduce": "tree"}]
