"""Fitting a trace recovers the cluster that produced it."""

import shutil

import pytest

from offbeat.calibration import fit_run
from offbeat.cli import main
from offbeat.core.trace import DELIVERED, Trace
from offbeat.runs.run import load_run


@pytest.fixture(autouse=True)
def released_run(first_release, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(first_release / "real", "real")


@pytest.mark.parametrize("method", ["SyncSGD", "AsyncSGD", "DPSGD", "SyncSGD(colocated=True)"])
def test_fit_run_recovers_the_bandwidth_despite_queued_messages(method, tmp_path):
    cluster = "{workers: 3, bandwidth: 1.0e+6, slow: {2: 2}, compute: {class_path: Constant}}"
    options = ["--method", method, "--cluster", cluster, "--budget.samples=960"]
    assert main(["simulate", *options, "--evaluate_every=960", f"--out={tmp_path}/run"]) == 0
    run = load_run(tmp_path / "run")
    run.mode = "processes"
    found = fit_run(run).cluster
    assert found.compute.seconds == pytest.approx(0.01)
    assert found.slow == pytest.approx({2: 2})
    assert found.bandwidth == pytest.approx(1e6, rel=0.05)


def traced(sizes, offset=0):
    """Worker 0 and the server exchange messages at 1 MB/s and 2 ms, with different clocks."""
    run = load_run("real")
    run.trace = Trace()
    rows = run.trace.rows
    for k, size in enumerate(sizes * 4):
        start = k * 10**9
        rows["gradients"].append((0, start, start + (10**7 if k else 10**8), 1.0))
        rows["steps"].append((2, start + 10**9 - 3 * 10**6, k, 0, 0))
        for source, to, skew in ((0, 2, offset), (2, 0, -offset)):
            end = start + 2 * 10**6 + 1000 * size + skew
            rows["messages"].append((source, to, 0, size, start, start, end, DELIVERED))
    return fit_run(run)


def test_clock_offsets_and_warm_up_do_not_bias_the_fit():
    result = traced([0, 50_000], offset=5 * 10**6)
    found = result.cluster
    assert (found.latency, found.bandwidth) == pytest.approx((2e-3, 1e6))
    assert (found.compute.seconds, found.optimizer_seconds) == pytest.approx((0.01, 3e-3))
    assert result.notes == ["Workers without traced gradients get the typical speed: 1."]


def test_fit_run_notes_when_the_trace_cannot_determine_latency_or_bandwidth():
    one_size, no_tensors = traced([2000]), traced([0])
    assert (one_size.cluster.latency, one_size.cluster.bandwidth) == pytest.approx((0, 5e5))
    assert "about 2,000 bytes" in one_size.notes[0]
    assert "bandwidth" not in no_tensors.settings
    assert "bandwidth keeps its default" in no_tensors.notes[0]
    with pytest.raises(ValueError, match="no gradients"):
        traced([])


def test_cluster_fitted_to_a_run_of_the_first_release_reproduces_its_gradient_times():
    assert main(["calibrate", "real"]) == 0
    options = ["--config", "real/experiment.yaml", "--config=cluster.yaml", "--out=again"]
    assert main(["simulate", *options]) == 0
    real, simulated = (load_run(path).trace.gradients for path in ("real", "again"))
    means = [(rows["end_ns"] - rows["start_ns"]).mean() for rows in (real, simulated)]
    assert means[1] == pytest.approx(means[0], rel=0.25)  # 125 draws with sigma 0.8.
