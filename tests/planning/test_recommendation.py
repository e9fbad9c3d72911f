"""The recommended method and the printed command for typical clusters."""

import functools
import shlex
from dataclasses import replace

import pytest

import offbeat
from offbeat import Cluster
from offbeat import methods as m
from offbeat.cli.commands import launch
from offbeat.cli.spec import build_from_spec
from offbeat.cluster import Access, Backbone, Lognormal, Site
from offbeat.compression import E3M0, Half
from offbeat.planning import links, planner
from offbeat.problems import Digits
from offbeat.real.transport.wire.streams import stream_count
from offbeat.report.plan import text

plan = functools.partial(offbeat.plan, steps=4, winner_map=False)
HOMES = Cluster(workers=8, bandwidth="100Mbit/s", latency="20ms", parameters="1B")
REGIONS = Cluster(workers=2, bandwidth="5Gbit/s", latency="35ms", parameters="7B", dtype="bfloat16")
INFINIBAND = replace(REGIONS, workers=64, bandwidth="400Gbit/s", latency="5us")


@pytest.fixture(autouse=True)
def few_defaults(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(planner, "default_methods", lambda: [m.AllReduceSGD(), m.StreamingDiLoCo()])


def reasons(result):
    return " ".join(text.reasons(result))


def launched(command, monkeypatch):
    """Parse a printed `offbeat launch` command. Return its options and its node and rank counts."""
    seen = []
    monkeypatch.setattr(launch.Settings, "export", lambda settings, _: seen.append(settings))
    monkeypatch.setattr(launch, "_start_ranks", lambda parsed, _: seen.append(parsed))
    words = shlex.split(command.replace("$NODE_RANK", "0"))
    assert words[:2] == ["offbeat", "launch"]
    launch.launch([*words[2:-1], __file__])
    settings, parsed = seen
    return {"method": settings.method, **settings.options}, (parsed.nnodes, parsed.nproc_per_node)


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "kept"), [("80GB", "DDP"), ("40GB", "FSDP")])
def test_ddp_or_fsdp_is_recommended_on_infiniband_despite_jitter(memory, kept):
    cluster = replace(INFINIBAND, compute=Lognormal(seconds=1, sigma=0.05))
    result = plan(
        [m.AllReduceSGD(), m.StreamingDiLoCo()],
        cluster=cluster,
        gpu_memory=memory,
        utilization=None,
    )
    assert text.recommendation(result).startswith(f"Keep {kept}")
    assert result.command is None
    assert "GB per GPU" in result.failures["StreamingDiLoCo"]
    passes = 3 if kept == "FSDP" else 2
    assert result.best.prediction.bytes_per_step == pytest.approx(passes * 14e9, rel=0.02)


@pytest.mark.slow
def test_ddp_is_recommended_if_the_speedup_is_small():
    cluster = replace(INFINIBAND, compute=Lognormal(seconds=1, sigma=0.05))
    result = plan([m.AllReduceSGD(), m.StreamingDiLoCo()], cluster=cluster, utilization=None)
    assert (result.rows[0].name, result.best.name) == ("StreamingDiLoCo", "AllReduceSGD")
    assert "no estimate of its steps: the published runs" in reasons(result)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bandwidth", "task", "keeps"),
    [("100Gbit/s", None, True), ("100Gbit/s", "other", False), ("1Gbit/s", None, False)],
)
def test_recommendation_uses_time_to_equal_loss_if_it_is_estimated(bandwidth, task, keeps):
    cluster = Cluster(workers=8, bandwidth=bandwidth, parameters="1.3B")
    result = plan(cluster=cluster, step_seconds=1, task=task)
    tuned, ddp = result.alternative, result["AllReduceSGD"]
    assert (tuned.is_tuned, tuned.deployment.method.outer_lr) == (True, 0.8)
    assert ddp.prediction.step_seconds > 1.2 * tuned.prediction.step_seconds
    assert result.best is (ddp if keeps else tuned)
    verdict, record = reasons(result), result.records()[result.rows.index(tuned)]
    assert "worth it unless it needs over" in verdict
    assert ("To the same loss" in verdict) == (record["loss_gap"] is not None) == (task is None)
    if task is None:
        assert record["loss_gap_low"] < record["loss_gap"] < record["loss_gap_high"]
        assert record["seconds_to_loss"] == record["steps_factor"] * record["step_seconds"]


@pytest.mark.slow
def test_ddp_is_recommended_if_it_beats_the_pessimistic_estimate():
    cluster = Cluster(workers=8, bandwidth="80Gbit/s", latency="5us", parameters="1.3B")
    streaming = m.StreamingDiLoCo(outer_lr=0.8, mixing=0)
    methods = [m.AllReduceSGD(), streaming, m.LocalSGD(local_steps=100)]
    result = plan(methods, cluster=cluster, step_seconds=1, utilization=None)
    assert result.best.name == "AllReduceSGD"
    assert result.alternative.seconds_to_loss < result.best.seconds_to_loss


@pytest.mark.slow
def test_tuned_method_is_also_trained_on_the_proxy_problem(monkeypatch):
    monkeypatch.setattr(planner, "default_methods", lambda: [m.AllReduceSGD()])
    proxy = {
        "problem": Digits(),
        "target": 0.5,
        "rates": (),
        "budget": offbeat.Budget(samples=6000),
    }
    homes = replace(HOMES, workers=2)
    best = plan(cluster=homes, step_seconds=4, **proxy).best
    assert best.deployment.method == plan(cluster=homes, step_seconds=4).best.deployment.method
    assert best.deployment.method.fragments > len(list(Digits().model().parameters()))
    steps = best.seconds_to_target / best.prediction.step_seconds
    assert 5 < steps <= 6000 / (2 * Digits().batch_size)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cluster", "gpus", "memory", "settings", "layout"),
    [
        (HOMES, 1, "24GB", (100, Half()), (None, True)),
        (replace(HOMES, bandwidth="30Mbit/s"), 1, None, (100, E3M0()), (None, False)),
        (REGIONS, 8, "80GB", (30, m.StreamingDiLoCo().compressor), ("machine", False)),
    ],
)
def test_tuned_method_has_the_fewest_local_steps_and_least_compression_that_suffice(
    cluster, gpus, memory, settings, layout, monkeypatch
):
    result = plan(cluster=cluster, step_seconds=4, gpus_per_machine=gpus, gpu_memory=memory)
    best, deployment = result.best, result.best.deployment
    assert best.is_tuned
    assert best.prediction.utilization >= 0.9
    assert (deployment.method.local_steps, deployment.method.compressor) == settings
    assert (deployment.sharding, deployment.offload_outer) == layout
    assert deployment.options["all_reduce"] == "ring"
    options, shape = launched(result.command, monkeypatch)
    assert (options, shape) == (deployment.options, (str(cluster.workers), str(gpus)))


@pytest.mark.slow
@pytest.mark.parametrize(("slow", "shares"), [({0: 4.0}, True), ({}, False)])
def test_the_recommended_command_has_share_batches_only_if_the_prediction_assumes_it(slow, shares):
    cluster = Cluster(workers=4, bandwidth="100Gbit/s", parameters="1M", slow=slow)
    result = plan([m.ADPSGD()], cluster=cluster, step_seconds=1)
    assert ("--share-batches" in result.command) == shares
    assert ("optimizer.share(loader)" in result.snippet) == shares


@pytest.mark.slow
def test_plan_with_min_workers_reaches_the_target_and_prints_elastic_commands():
    cluster = Cluster(workers=3, bandwidth="100Mbit/s", latency="50ms", parameters="1M")
    result = plan(cluster=cluster, step_seconds=0.05, min_workers=2)
    assert result.best.prediction.utilization >= 0.9
    assert "min_workers=2" in result.snippet
    assert "OFFBEAT_WORKERS=3 torchrun" in result.command
    ((_, comparison),) = text.measurement(result)
    compared = build_from_spec(shlex.split(comparison)[3], offbeat.Method)
    assert compared == replace(result.best.deployment.method, min_workers=None)


@pytest.mark.slow
def test_unreachable_utilization_is_reported_and_adds_no_useless_local_steps():
    cluster = Cluster(workers=2, bandwidth="100Gbit/s", parameters="1B", slow={0: 2.0})
    result = plan(cluster=replace(cluster, timed_batch_size=1), step_seconds=1)
    assert [row.deployment.method.local_steps for row in result.rows if row.is_tuned] == [16]
    result = plan(cluster=replace(HOMES, workers=2, bandwidth="1Mbit/s"), step_seconds=1)
    assert "No published setting reaches 90%" in reasons(result)


@pytest.mark.slow
def test_explicitly_listed_methods_are_planned_without_tuning():
    method = m.StreamingDiLoCo(compressor=Half())
    result = plan([method], cluster=HOMES, step_seconds=4, steps=1)
    assert [row.deployment.method for row in result.rows] == [method]
    assert any("reduce_scatter=True would send 4 times less" in note for note in result.notes)


@pytest.mark.slow
def test_high_latency_step_time_includes_the_tcp_window_and_bucket_latency():
    cluster = Cluster(workers=2, bandwidth="100Gbit/s", latency="100ms", parameters="40M")
    methods = {"ddp": m.AllReduceSGD(), "diloco": m.DiLoCo(local_steps=1)}
    methods["elastic"] = m.DiLoCo(local_steps=1, min_workers=1)
    result = plan(methods, cluster=cluster, step_seconds=1e-6, overlap=False, utilization=None)
    one = 160e6 / (links.TCP_WINDOW_BYTES / 0.2)
    expected = {"ddp": one / 2 + 0.2, "diloco": one / 16 + 2 * 0.2, "elastic": one / 16 + 0.8}
    for name, seconds in expected.items():
        low, high = result[name].step_range
        assert low < result[name].prediction.step_seconds == pytest.approx(seconds, rel=0.01)
        assert high > seconds
    assert all(links.connection_count(t) == stream_count(t) for t in (0, 0.004, 0.011, 0.05, 1))


@pytest.mark.slow
def test_balanced_batches_are_recommended_first_for_a_permanent_straggler(monkeypatch):
    cluster = Cluster(workers=4, slow={0: 4}, parameters="1M", network="measured", latency=0)
    cluster = replace(cluster, bandwidth="1Tbit/s", timed_batch_size=13)
    result = plan([m.AsyncSGD(), m.AllReduceSGD()], cluster=cluster, step_seconds=1)
    assert {row.name for row in result.rows} == {"AsyncSGD", "AllReduceSGD", result.best.name}
    assert result.best.name == "AllReduceSGD (balanced)"
    assert result.best.prediction.step_seconds == pytest.approx(4 / (3 + 1 / 4), rel=1e-3)
    assert result.command.endswith(" --balance-batches train.py")
    assert launched(result.command, monkeypatch)[0] == {"method": m.AllReduceSGD()}
    assert "optimizer.balance(loader)" in result.snippet
    assert text.recommendation(result) == (
        "Keep DDP with balanced batches. Per step, it is about 1.1 times as fast as DDP on 3 "
        "machines. That assumes ideal balancing, so also try DDP on 3 machines."
    )

    # With two samples per GPU, the fast one takes 2.5 s for five of them, and asynchrony wins.
    methods, coarse = [m.AsyncSGD(), m.AllReduceSGD()], replace(cluster, timed_batch_size=2)
    result = plan(methods, cluster=replace(coarse, slow={0: 3, 1: 3, 2: 3}), step_seconds=1)
    first, second, *_ = (command for _, command in text.next_steps(result))
    assert "--balance-batches" in first
    assert "--share-batches" in second
    assert text.recommendation(result).endswith("try DDP with --balance-batches first.")

    # Slow links also need local steps, and DDP gains too little from balancing to get a row.
    result = plan(cluster=replace(HOMES, slow={0: 4}), step_seconds=4)
    assert result.best.title == "Tuned StreamingDiLoCo (balanced)"
    assert "--balance-batches --method" in result.command
    assert result.balanced_baseline is None

    for settings in ({"min_workers": 2}, {"cluster": replace(cluster, timed_batch_size=1)}):
        result = plan([m.AllReduceSGD()], **{"cluster": cluster, **settings}, step_seconds=1)
        assert len(result.rows) == 1


IDEAL = Cluster(workers=4, parameters="1M", network="measured", latency=0, bandwidth="1Tbit/s")
FAR = Backbone(bandwidth="1Mbit/s", latency=0)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, {(0,): 4}),
        ({"slow": {0: 4}}, {(1,): 4, (1, 2, 3): 4 / 3}),
        ({"slow": {0: 2, 2: 2}}, {(1,): 4, (1, 3): 2}),
        ({"slow": {0: 1.1, 3: 9}}, {(1,): 4, (0, 1, 2): 1.1 * 4 / 3}),
        ({"access": {2: Access(up="1Mbit/s")}}, {(0,): 4, (0, 1, 3): 4 / 3}),
        ({"sites": (Site(name="far", nodes=(0,)),), "backbone": FAR}, {(0,): 4, (1, 2, 3): 4 / 3}),
        ({"optimizer_seconds": 0.5}, {(0,): 4.5}),
        ({"workers": 1}, {}),
    ],
)
def test_baselines_leave_out_slow_machines_and_keep_the_global_batch(settings, expected):
    cluster = replace(IDEAL, **settings)
    result = plan([m.LocalSGD()], cluster=cluster, step_seconds=1, utilization=None)
    found = {row.machines: row.prediction.step_seconds for row in result.baselines}
    assert found == pytest.approx(expected, rel=1e-3)
    for row in result.baselines:
        assert row.prediction.throughput == pytest.approx(4 / found[row.machines])


@pytest.mark.slow
def test_one_machine_is_advised_first_if_it_wins_and_fits():
    cluster = replace(HOMES, parameters="150M")
    planned = functools.partial(plan, cluster=cluster, step_seconds=0.5, utilization=None)
    result = planned([m.AllReduceSGD(), m.DiLoCo()])
    assert text.recommendation(result).startswith("Use one machine. Per step, it is about")
    gain = 4 / result["DiLoCo"].prediction.step_seconds
    assert f"it is {gain:.2f} times as fast as one machine and" in reasons(result)
    assert (result.best.name, result.best.loss) == ("DiLoCo", None)
    assert "--method DiLoCo " in result.command
    alone, *others = (code for _, code in text.next_steps(result) + text.measurement(result))
    assert alone == "torchrun --standalone --nproc-per-node 1 train.py"
    assert all("DiLoCo(outer_lr=1" in code for code in others)

    result = planned([m.AllReduceSGD()], gpu_memory="2GB")
    assert not result.baselines
    assert "does not fit on one machine: 2.5 GB per GPU" in result.notes[-1]


@pytest.mark.slow
@pytest.mark.parametrize(("slowdown", "is_advised"), [(4, False), (8, True)])
def test_leaving_out_a_machine_is_advised_if_it_is_within_five_percent(slowdown, is_advised):
    # Balanced batches take 4 / (3 + 1 / slowdown) seconds, against 4 / 3 without the machine.
    cluster = replace(IDEAL, slow={0: slowdown}, timed_batch_size=325)
    result = plan([m.AllReduceSGD()], cluster=cluster, step_seconds=1, utilization=None)
    assert result.best.name == "AllReduceSGD (balanced)"
    assert text.recommendation(result).startswith("Use DDP on 3 machines") == is_advised
    assert (
        text.next_steps(result)[0][0].startswith("Leave out machine 0, and take 1.33") == is_advised
    )
