"""Recompute the README's figures from the committed result files."""

import json

import numpy as np
import pandas as pd
import pytest

from tests.docs.pages import ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8").replace("**", "")
BENCHMARKS = ROOT / "benchmarks" / "results"


def study(name: str) -> pd.DataFrame:
    return pd.read_csv(ROOT / "src/offbeat/studies/catalog/results" / name / "results.csv")


def size(runs: pd.DataFrame) -> str:
    (count,) = runs.parameters.dropna().unique()
    return f"{count:,.0f} parameters"


def test_the_example():
    results = pd.read_csv(BENCHMARKS / "readme.csv")
    for method, runs in results.groupby("method"):
        (row,) = (line for line in README.splitlines() if line.startswith(f"| `{method}` |"))
        accuracy, seconds = 100 * runs.accuracy, runs.seconds_to_target
        assert f"| {accuracy.mean():.1f}% ± {accuracy.std():.1f} |" in row
        assert f"| {seconds.mean():.1f} ± {seconds.std():.1f} " in row
        assert f"--num_seeds {len(runs)} " in README
        assert seconds.count() == len(runs) or f"{seconds.count()} of {len(runs)} seeds" in row
    means = results.groupby("method")[["seconds_to_target", "rate"]].mean()
    winner = means.seconds_to_target.idxmin()
    assert f"{winner} --problem model.py:make --optimizer.lr {means.rate[winner]:g} " in README


def test_delay():
    runs = study("delay").query("part == 'grid' and delay == 8")
    low, high = sorted((1 / runs.groupby("arm").stable_ratio.median()).round(-1))
    assert f"{size(runs)} is about {low:.0f} to {high:.0f} times smaller" in README


def test_stalls():
    runs = study("stragglers")
    times = runs.query("part == 'stalls' and slowdown == 10").groupby("arm").time.mean()
    half = runs.query("share == 0.5 and slow == 'Stalls of 10 times'").time.mean()
    ddp = times["All-reduce"]
    assert f"{ddp / times['Asynchronous server']:.1f} times as fast as DDP" in README
    assert f"half of the workers is {ddp / half:.1f} times as fast" in README
    assert times["One worker"] < ddp
    assert f"The MLP has {size(runs)}" in README


@pytest.mark.parametrize(("arm", "link"), [("DiLoCo", ", but"), ("Default DiLoCo", " and")])
def test_traffic_at_equal_loss(arm, link):
    runs = study("communication").query("part == 'main' and inner == 'AdamW'")
    means = runs.groupby("arm")[["sent", "step_ratio"]].mean()
    steps = means.step_ratio[arm]
    saving = means.sent["All-reduce"] / means.sent[arm] / steps
    assert f"1/{saving:.0f} of the traffic{link} {steps:.1f} times the steps" in README
    assert f"GPT of {size(runs)}" in README


def test_speed_against_a_plain_loop():
    speedups = {
        model: [
            np.median(np.divide(times[loop], times[method]))
            for loop in ("DataLoader", "indexed")
            for method in ("AllReduceSGD", "AsyncSGD")
        ]
        for model, times in json.loads((BENCHMARKS / "own_models.json").read_text()).items()
    }
    assert f"[{min(speedups['lenet']):.1f} to {max(speedups['lenet']):.1f} times as fast]" in README
    assert speedups["transformer"] == pytest.approx([1] * 4, abs=0.1)
    assert f"up to {1 / min(speedups['mlp']):.1f} times as long for an MLP" in README


def test_speed_against_pfl():
    ratios = [
        (pd.DataFrame(case["offbeat"]) / pd.DataFrame(case["pfl"]))["ms per gradient"].median()
        for case in json.loads((BENCHMARKS / "federated.json").read_text()).values()
    ]
    assert f"[{min(ratios):.1f} to {max(ratios):.1f} times as long]" in README


@pytest.mark.parametrize(
    ("page", "figures"),
    [("performance", ["within 3%", " 14%"]), ("plan", ["median error is 19%", "the worst 36%"])],
)
def test_figures_without_a_result_file_match_their_page(page, figures):
    text = (ROOT / "docs" / "reference" / f"{page}.md").read_text(encoding="utf-8")
    assert all(figure in text and figure in README for figure in figures)
