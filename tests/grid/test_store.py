"""The store loses no run, never takes one for another, and can be read while it is written."""

import errno
import os
import shutil
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from matplotlib import pyplot

import offbeat
from offbeat import Budget, Cluster
from offbeat.experiments.serialization import to_config
from offbeat.grid.key import Key
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.problems import LeastSquares
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.util.progress import Counter
from tests.support.comparisons import interrupt_after, models
from tests.support.comparisons import trained as trained
from tests.support.kills import each_kill

BASE = offbeat.Experiment(
    method=AsyncSGD(),
    problem=LeastSquares(dimension=2, batch_size=4),
    cluster=Cluster(workers=2),
    optimizer=partial(torch.optim.SGD, lr=0.1),
    budget=Budget(samples=16),
    plain=True,
)
LONGER = replace(BASE, budget=Budget(samples=32))


def sweep(experiment, over=None, **options):
    return offbeat.run_sweep(experiment, over=over or {"seed": [0, 1]}, directory="out", **options)


def compare(experiment):
    search = {"rates": [0.1], "seeds": [0, 1], "tuning_seeds": [7]}
    return offbeat.compare_methods([AsyncSGD()], experiment, directory="out", **search)


def samples():
    """Return the budgets of the runs that a reader finds."""
    with suppress(ValueError):  # There is none.
        runs = offbeat.compare_runs("out").entries[0].runs
        return {run.description.config["budget"]["samples"] for run in runs}
    return set()


def test_a_key_stays_the_same_in_every_release():
    """Otherwise, every saved run would train again."""
    assert Key("cell", to_config(BASE), {"problem": "0"}).digest == "7dfd67b9292f87c9b01f"


def test_a_key_ignores_how_its_settings_are_written():
    def digest(slow, seconds):
        changed = replace(
            BASE, cluster=Cluster(workers=2, slow=slow), budget=Budget(seconds=seconds)
        )
        return Key("cell", to_config(changed), {}).digest

    assert digest({0: 2, 1: 3}, 1) == digest({1: 3.0, 0: 2.0}, 1.0) != digest({0: 3, 1: 2}, 1)


@pytest.mark.slow
@pytest.mark.parametrize("call", [sweep, compare])
def test_a_kill_at_any_point_loses_no_run_and_mixes_none(call, trained):
    call(BASE)
    expected = models(offbeat.compare_runs("out"))
    call(LONGER)
    trained.clear()
    for _ in each_kill(Path("out"), partial(call, BASE)):
        assert len(samples()) <= 1
        call(LONGER)
        assert samples() == {32}
        call(BASE)
        assert models(offbeat.compare_runs("out")) == expected
    assert not trained


@pytest.mark.slow
@pytest.mark.parametrize("call", [sweep, compare])
def test_a_full_disk_loses_no_finished_run(call, trained, monkeypatch):
    def fill_after(count):
        remaining, original = iter(range(count)), os.replace

        def replace_or_fail(*paths):
            if next(remaining, None) is None:
                raise OSError(errno.ENOSPC, "No space left on device")
            original(*paths)

        return replace_or_fail

    call(BASE)
    for count in range(0, 20, 3):
        with monkeypatch.context() as patch, suppress(OSError):
            patch.setattr(os, "replace", fill_after(count))
            call(LONGER)
        trained.clear()
        call(BASE)
        assert (trained, samples()) == ([], {16})


def test_an_unfinished_sweep_shows_only_its_own_runs_and_counts_the_missing_ones():
    over = {"delay": [0, 1, 2], "seed": [0, 1, 2]}
    sweep(BASE, over)
    with pytest.raises(KeyboardInterrupt):
        sweep(LONGER, over, progress=interrupt_after(6))
    note = "unfinished: it has 7 of 9 runs"
    assert samples() == {32}
    assert note in offbeat.compare_runs("out").answer
    assert note in " ".join(str(offbeat.effect("out", "delay", "loss")).split())
    assert all(note in path.read_text() for path in offbeat.export_results("out", "latex", "tex"))
    (axes,) = offbeat.plot("out", "loss").axes
    assert (len(axes.get_xticks()), axes.get_title()) == (3, "(unfinished)")
    pyplot.close("all")


def test_a_sweep_without_a_finished_run_does_not_show_those_that_it_omits(monkeypatch):
    sweep(BASE)
    monkeypatch.setattr(
        "offbeat.grid.tasks.simulate_group", lambda *_, **__: interrupt_after(0)("")
    )
    with pytest.raises(KeyboardInterrupt):
        sweep(LONGER, {"seed": [5]})
    for read in (offbeat.compare_runs, offbeat.plot):
        with pytest.raises(ValueError, match="has no finished run yet"):
            read("out")


def test_a_sweep_says_its_cost_only_if_it_trains(capsys):
    sweep(BASE)
    sweep(BASE, {"seed": [0, 1, 2]})
    sweep(BASE)
    said = [line for line in capsys.readouterr().err.splitlines() if "to train" in line]
    assert said == [f"offbeat: sweep: {k} runs saved, {n} to train" for k, n in [(0, 2), (2, 1)]]


def test_the_time_left_omits_the_saved_runs(monkeypatch):
    now = [0.0]
    monkeypatch.setattr("offbeat.util.progress.time.monotonic", lambda: now[0])
    counter = Counter(None, 10, "run", log=False)
    counter.saved = 6
    counter("saved", is_reused=True)
    now[0] = 10.0
    counter("trained")
    assert counter.summary() == "2 of 10 runs done, about 00:30 remaining"


@pytest.mark.parametrize(("checkpoint", "writes"), [(None, True), (1e6, False)])
def test_checkpoint_sets_the_interval(checkpoint, writes, monkeypatch):
    written, write = [], Checkpointing._write
    monkeypatch.setattr("offbeat.simulator.checkpoints.checkpointing.INTERVAL", 1e-9)
    monkeypatch.setattr(Checkpointing, "_write", lambda *given: written.append(write(*given)))
    sweep(LONGER, checkpoint=checkpoint)
    options = {"tune": "none", "seeds": [0], "checkpoint": checkpoint}
    offbeat.compare_methods([AllReduceSGD()], LONGER, directory="compared", **options)
    assert bool(written) == writes


def test_a_run_without_its_key_is_kept_but_not_reused(trained):
    sweep(BASE)
    Path("out/cells/seed=0/key.json").write_text("{")
    sweep(BASE)
    assert len(trained) == 3
    assert offbeat.load_run("out/earlier/1/cells/seed=0").metrics


def test_the_runs_of_two_directories_can_be_copied_together(trained):
    sweep(BASE, {"seed": [0]})
    shutil.move("out", "other")
    sweep(BASE, {"seed": [1]})
    shutil.copytree("other/cells", "out/cells", dirs_exist_ok=True)
    sweep(BASE)
    assert len(trained) == 2
