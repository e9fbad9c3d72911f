"""The estimate of the loss gap to DDP, and the jobs for which there is none."""

import importlib
import math
from dataclasses import asdict, replace
from pathlib import Path

import pytest

import offbeat
from offbeat import methods as m
from offbeat.compression import E3M0, TopK
from offbeat.planning import loss
from offbeat.report.plan import text
from offbeat.studies import load_results

ROOT = Path(__file__).parents[2]
CLUSTER = offbeat.Cluster(workers=8, parameters="1.3B")


@pytest.mark.slow
def test_stored_loss_fit_and_documented_coverage_match_the_source_data():
    benchmark = importlib.import_module("benchmarks.accuracy.published_losses")
    known = benchmark.results()
    assert asdict(benchmark.fitted(known)) == pytest.approx(asdict(loss.published_fit()), rel=0.01)
    page = (ROOT / "docs/how-to/plan.md").read_text()
    coverage = benchmark.held_out_table(known)[-1].split(" | ")[1]
    assert f"it contains {coverage} of the results" in page
    assert loss.EVIDENCE_FILE.read_text().endswith(
        benchmark.benchmark_section(load_results("communication"))
    )


def test_local_steps_and_compression_raise_only_the_pessimistic_loss_gap():
    settings = {"local_steps": 30}, {"local_steps": 100}, {"local_steps": 100, "compressor": E3M0()}
    first, second, third = (loss.estimate(m.DiLoCo(outer_lr=0.8, **s), CLUSTER) for s in settings)
    assert first.gap_range[0] < 2.493 / 2.46 - 1 < first.gap_range[1]  # As published for 1.3B.
    assert first.gap == second.gap == third.gap
    assert first.gap_range[1] < second.gap_range[1] < third.gap_range[1]


def test_steps_factor_is_the_extra_training_that_offsets_a_loss_gap_in_the_scaling_law():
    def law(tokens):
        return 1.69 + 406.4 / 1e9**0.34 + 410.7 / tokens**0.28

    assert 1.02 * law(20e9 * loss.steps_factor(0.02, 1e9)) == pytest.approx(law(20e9))
    assert [loss.steps_factor(gap, 1e9) for gap in (-0.01, 1)] == [1, math.inf]


def test_no_loss_estimate_for_jobs_unlike_the_published_runs():
    unlike = {"outer_lr": 0.01}, {"local_steps": 1000}, {"compressor": TopK(fraction=0.01)}
    diloco, streaming = m.DiLoCo(outer_lr=0.8), m.StreamingDiLoCo(outer_lr=0.8, mixing=0)
    assert loss.estimate(diloco, CLUSTER).gap == loss.estimate(streaming, CLUSTER).gap
    untuned = m.DiLoCo(), m.StreamingDiLoCo(mixing=0), replace(streaming, mixing=0.5)
    for method in (m.LocalSGD(), replace(streaming, overlap=10), *untuned):
        assert loss.estimate(method, CLUSTER) is None
    for settings in unlike:
        assert loss.estimate(replace(diloco, **settings), CLUSTER) is None
    assert loss.outside_evidence(CLUSTER, None, "AdamW") is None
    assert "AdamW or Muon" in loss.outside_evidence(CLUSTER, None, "SGD")
    assert "workers" in loss.outside_evidence(replace(CLUSTER, workers=64), None, "AdamW")
    assert "parameters" in loss.outside_evidence(replace(CLUSTER, parameters="1M"), None, "AdamW")
    vision = offbeat.Cluster(workers=8, shapes=((4096, 4096, 3, 3),))
    assert "language model" in loss.outside_evidence(vision, None, "AdamW")
    assert loss.outside_evidence(vision, "pretraining", "AdamW") is None
    with pytest.raises(ValueError, match="task is 'vision'; it must be"):
        offbeat.plan(parameters="1B", step_seconds=1, task="vision")


def test_benchmark_estimate_applies_only_to_similar_jobs_and_settings():
    small = replace(CLUSTER, parameters="110K")
    assert loss.outside_evidence(small, None, "AdamW") is None
    assert "8 workers" in loss.outside_evidence(replace(small, workers=3), None, "AdamW")
    tuned = m.DiLoCo(local_steps=20, outer_lr=1.0, outer_momentum=0.7, outer_warmup=8)
    default, found = (loss.estimate(each, small) for each in (m.DiLoCo(local_steps=20), tuned))
    assert found.gap == pytest.approx(1.344 / 1.265 - 1, abs=0.001)  # The mean test losses.
    assert 1 < found.steps_range[0] < found.steps_factor < found.steps_range[1]
    assert found.steps_range[1] < default.steps_range[0]
    assert loss.estimate(replace(tuned, outer_lr=0.8), small, "Muon").gap < found.gap
    for unlike in ({"local_steps": 100}, {"outer_warmup": 0}, {"outer_lr": 0.8}):
        assert loss.estimate(replace(tuned, **unlike), small) is None
    streaming = m.StreamingDiLoCo(**loss.outer_settings(m.StreamingDiLoCo()))
    assert (streaming.mixing, loss.estimate(streaming, small).source) == (0, "benchmark")
    assert loss.estimate(replace(streaming, mixing=0.5), small) is None


@pytest.mark.slow
def test_plan_for_a_small_model_uses_and_cites_the_benchmark():
    cluster = offbeat.Cluster(workers=8, parameters="110K", bandwidth="100Mbit/s")
    result = offbeat.plan(cluster=cluster, step_seconds=0.02, steps=4, winner_map=False)
    assert (result.best.is_tuned, result.best.loss.source) == (True, "benchmark")
    assert "outer_warmup=8" in result.command
    assert "offbeat's communication benchmark suggests" in " ".join(text.reasons(result))
