"""The current code reproduces single runs of the included results.

The runs need no downloaded data, and are stable: another processor's rounding errors do not grow.
If a test fails, either training has changed by mistake, or the study must be run again.
"""

import pytest

from offbeat.grid.executor import Execution
from offbeat.studies import load_results
from offbeat.studies.budget_rule import is_in_step, rule_of
from offbeat.studies.grid import select_one
from offbeat.studies.measures import Measurements, Observation
from offbeat.studies.store import open_store

pytestmark = pytest.mark.slow

TOLERANCE = 3e-4
CELLS = [
    (
        "bandwidth",
        {"part": "speed", "arm": "SGP", "workers": 16, "gbits": 1},
        ["step_time", "loss"],
    ),
    ("delay", {"part": "staleness", "workers": 33}, ["staleness_mean", "loss"]),
    ("delay-rule", {"part": "bias", "arm": "Delay 7", "rate": 0.3}, ["test_loss", "l1"]),
    ("hogwild", {"arm": "SVM 1% dense", "workers": 10}, ["collided", "gradients", "loss"]),
    ("minima", {"arm": "Adam"}, ["eigenvalue", "parameter_norm"]),
    ("one-pass", {"arm": "Averaged ASGD", "model": "Least squares", "passes": 1}, ["loss"]),
    ("regularization", {"arm": "ASGD (8 workers)", "rate": 0.04}, ["test_loss", "l1"]),
    ("stragglers", {"arm": "Asynchronous server", "slowdown": 4}, ["run_time", "loss"]),
    ("topology", {"part": "quadratic", "arm": "Ring", "rate": 0.02}, ["measured", "loss"]),
    ("worker-delays", {"part": "convex", "delays": "Unequal"}, ["distance_to_optimum", "seconds"]),
]


@pytest.mark.parametrize(("name", "selector", "measures"), CELLS, ids=[row[0] for row in CELLS])
def test_retraining_a_published_run_gives_its_published_values(name, selector, measures, tmp_path):
    published = load_results(name)
    study = published.study
    first, second, *_ = published.data.runs(study.part_of(selector), select_one(study, selector))
    rule, in_step = rule_of(study, tmp_path), is_in_step(study, tmp_path)
    with open_store(tmp_path, Execution(), lambda _: None, rule, in_step=in_step) as store:
        [record] = store.run([first.cell])
        data, run = Measurements(study), Observation(first.cell, record, store.folder(first.cell))
        values = {measure: data.value(run, measure) for measure in measures}

    def stored(run):
        return {measure: published.data.value(run, measure) for measure in measures}

    assert values == pytest.approx(stored(first), rel=TOLERANCE)
    # The tolerance is tight enough to tell two seeds apart.
    assert values != pytest.approx(stored(second), rel=TOLERANCE)
