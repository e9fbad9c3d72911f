"""Observe and interrupt what a comparison trains."""

import pytest

from offbeat.grid import tasks
from offbeat.util.labels import label


@pytest.fixture(autouse=True)
def trained(tmp_path, monkeypatch):
    """The label of each experiment that was simulated."""
    monkeypatch.chdir(tmp_path)
    found, simulate = [], tasks.simulate_group

    def recording(experiments, **options):
        found.extend(map(label, experiments))
        return simulate(experiments, **options)

    monkeypatch.setattr(tasks, "simulate_group", recording)
    return found


def models(comparison):
    return {
        (name, run.description.seed): run.vector.tolist()
        for name, runs in comparison.runs.items()
        for run in runs
    }


def interrupt_after(count, error=KeyboardInterrupt):
    remaining = iter(range(count))

    def progress(_):
        if next(remaining, None) is None:
            raise error

    return progress
