from dataclasses import replace

import pytest

from offbeat.cluster import Cluster, Constant, Fault
from offbeat.experiments.experiment import Budget
from offbeat.methods import AllReduceSGD
from offbeat.studies.runners.restarts import RestartRunner, train_with_restarts
from offbeat.studies.schema import StudyError
from offbeat.testing import simulated, small_experiment


def experiment(*faults):
    cluster = Cluster(workers=3, compute=Constant(), latency=0, faults=faults)
    method = AllReduceSGD(min_workers=1)
    return small_experiment(method, cluster=cluster, budget=Budget(seconds=0.2), evaluate_every=12)


def test_training_with_restarts_matches_the_simulator_without_faults():
    planned = replace(experiment(), evaluate_every=48)
    history = train_with_restarts(planned, 0.05, 4).history
    expected = [(row.samples, row.loss) for row in simulated(planned).metrics]
    assert [(row["samples"], row["loss"]) for row in history] == expected


@pytest.mark.parametrize(
    ("kind", "kept", "workers"), [("leave", 7 * 3, 2), ("crash", 4 * 3, 2), ("join", 7 * 2, 3)]
)
def test_training_with_restarts_loses_steps_after_a_crash_but_not_after_a_leave_or_join(
    kind, kept, workers
):
    history = train_with_restarts(experiment(Fault(kind=kind, rank=0, at=0.075)), 0.05, 4).history
    resumed = next(row for row in history if row["seconds"] > 0.075)
    assert (resumed["seconds"], resumed["samples"]) == (0.125, 4 * kept)
    saved = next(row for row in history if row["samples"] == 4 * kept)
    assert saved is not resumed
    assert resumed["parameter_norm"] == pytest.approx(saved["parameter_norm"])
    assert history[-1]["samples"] == 4 * (kept + 7 * workers)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"restart.checkpoint_steps": 0}, "checkpoint_steps is 0"),
        ({"method": "DiLoCo"}, "require method: AllReduceSGD"),
        ({"cluster": "one-straggler"}, "identical workers"),
    ],
)
def test_unsupported_restart_settings_are_rejected(change, message):
    settings = {"restart.seconds": 0, "restart.checkpoint_steps": 1, "budget.seconds": 1}
    with pytest.raises(StudyError, match=message):
        RestartRunner().build(settings | {"method": "AllReduceSGD"} | change)
