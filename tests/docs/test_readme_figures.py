"""Recompute the headline figures of the README and the manual from the committed result files."""

import json
import re

import numpy as np
import pandas as pd
import pytest

from tests.docs.pages import ROOT

BENCHMARKS = ROOT / "benchmarks" / "results"
PERFORMANCE = "docs/reference/performance"
RESULTS = "benchmarks/results/README"


def page(name: str) -> str:
    return " ".join((ROOT / f"{name}.md").read_text(encoding="utf-8").replace("**", "").split())


def study(name: str) -> pd.DataFrame:
    return pd.read_csv(ROOT / "src/offbeat/studies/catalog/results" / name / "results.csv")


def test_delay():
    runs = study("delay").query("part == 'grid' and delay == 8")
    low, high = sorted((1 / runs.groupby("arm").stable_ratio.median()).round(-1))
    assert f"learning rate about {low:.0f} to {high:.0f} times" in page("docs/studies/delay")


def test_speed_against_a_plain_loop():
    ratios = {
        model: [
            np.median(np.divide(times[method], times[loop]))
            for loop in ("DataLoader", "indexed")
            for method in ("AllReduceSGD", "AsyncSGD")
        ]
        for model, times in json.loads((BENCHMARKS / "own_models.json").read_text()).items()
    }
    for ratio in (min(ratios["lenet"]), max(ratios["transformer"])):
        assert f"| {ratio:.2f} (" in page(RESULTS)


def test_speed_against_each_methods_own_loop():
    cases = json.loads((BENCHMARKS / "against_loops.json").read_text()).values()
    for loop in ("own", "plain"):
        ratios = [np.median(method[loop]) for case in cases for method in case.values()]
        assert f"| {min(ratios):.1f}\N{EN DASH}{max(ratios):.1f} |" in page(PERFORMANCE)


def test_the_wait_with_default_options():
    rows = re.findall(r"\| (One run|A tuned)[^|]*\|[^|]*\|[^|]*\| ([\d.]+) ", page(PERFORMANCE))
    for job in ("One run", "A tuned"):
        low, high = sorted(ratio for name, ratio in rows if name == job)
        assert f"{low} to {high} times as long" in page("README")


def test_the_wait_on_a_gpu():
    ratios = re.findall(r"SGD` \| [\d.]+ \| [\d.]+ \| ([\d.]+) ", page(PERFORMANCE))
    assert f"{min(ratios)} to {max(ratios)} times as long" in page("README")


def test_wall_time_on_two_cores():
    models = json.loads((BENCHMARKS / "own_models_tutorial.json").read_text()).values()
    ratios = [
        np.median(np.divide(times[f"run, {data}"], times[f"loop, {data}"]))
        for times in models
        for data in ("tensors", "pictures")
    ]
    text = f"takes {min(ratios):.1f} to {max(ratios):.1f} times the"
    assert text in page(RESULTS)


def test_speed_against_pfl():
    ratios = [
        (pd.DataFrame(case["offbeat"]) / pd.DataFrame(case["pfl"]))["ms per gradient"].median()
        for case in json.loads((BENCHMARKS / "federated.json").read_text()).values()
    ]
    for ratio in ratios:
        assert f"| {ratio:.2f} (" in page(RESULTS)


@pytest.mark.parametrize("figure", ["median error is 19%", "the worst 36%"])
def test_figures_without_a_result_file_match_their_page(figure):
    assert figure in page("docs/how-to/plan")
    assert figure in page("docs/status")
