"""Code decides by the kind of a note or failure, whatever its words."""

import json
import pickle
import re
from dataclasses import replace

import pytest

import offbeat
from offbeat import Budget, compare_runs, load_run, run_sweep
from offbeat.charts.model import Chart, Exhibits, Mark, Panel, Series
from offbeat.encoding import decode, encode
from offbeat.experiments.class_notes import with_class_notes
from offbeat.methods import SGD, AsyncSGD, DelayCompensatedSGD, LocalSGD
from offbeat.migrations.kinds import read_error, read_notes
from offbeat.results.reading.comparison_files import entries_from_tables
from offbeat.results.reading.sweep_files import load_sweep
from offbeat.runs.curves import OTHER_CODE, caveats, failure_label
from offbeat.runs.notes import notes_beyond_caveats, other_notes
from offbeat.studies.runners.base import Record
from offbeat.sweep.directory import needs_retry
from offbeat.testing import simulated, small_experiment
from offbeat.training.schedulers import unfit_schedule
from offbeat.util.errors import Failure, failure_of
from offbeat.util.notices import Note, NoteKind, kind_of, with_advice, without_advice

MISLEADING = "diverged: ValueError; schedule: tuned for other code"
FAILURES = [kind for kind in Failure if kind is not Failure.NONE]


class Plain(LocalSGD):
    def __init__(self):
        super().__init__()
        object.__setattr__(self, "gamma", 1)


@pytest.fixture(scope="module")
def run():
    """A run with notes on an artifact, and on how it fell short."""
    return simulated(replace(small_experiment(SGD()), budget=Budget(samples=64, accuracy=1)))


def reworded(run):
    notes = [Note(f"note {k}", kind_of(note)) for k, note in enumerate(run.notes)]
    return replace(run, notes=notes)


def reword_files(directory, old):
    """Replace the start of the saved errors, as another release might have worded them."""
    for path in [*directory.rglob("*.json"), *directory.rglob("*.csv")]:
        text = path.read_text(encoding="utf-8")
        path.write_text(re.sub(old, "Oops:", text), encoding="utf-8")


@pytest.mark.parametrize("kind", FAILURES)
def test_a_failure_keeps_its_kind_in_files_and_jobs(kind, run, tmp_path):
    failed = replace(run, error=Note(MISLEADING, kind), stop="error")
    failed.save(tmp_path)
    record = Record(error=failed.error)
    for copy in (load_run(tmp_path), *pickle.loads(pickle.dumps([failed, record]))):
        assert (copy.error, failure_of(copy.error)) == (MISLEADING, kind)
    assert failure_label([failed]) != "diverged" or kind is Failure.DIVERGED


def test_words_alone_decide_nothing(run):
    assert failure_of(MISLEADING) is Failure.OTHER
    assert caveats(replace(run, notes=[f"{OTHER_CODE}: x"])) == caveats(run)


def test_a_note_keeps_its_kind_and_fact(run, tmp_path):
    note = with_advice("one; two", "three", NoteKind.OTHER_CODE)
    noted = replace(run, notes=[note, "plain", *run.notes])
    noted.save(tmp_path)
    for copy in (load_run(tmp_path), pickle.loads(pickle.dumps(noted))):
        assert copy.notes == noted.notes
        assert list(map(kind_of, copy.notes)) == list(map(kind_of, noted.notes))
        assert without_advice(copy.notes[:2]) == ["one; two", "plain"]
        assert (OTHER_CODE, note) in caveats(copy)
    assert decode(encode(noted.notes)) == noted.notes


def test_a_reworded_note_is_not_repeated(run):
    assert set(map(kind_of, run.notes)) == {NoteKind.ARTIFACT, NoteKind.ENDING}
    other = reworded(run)
    assert other.notes == ["note 0", "note 1"]
    assert other_notes(other) == ("note 0",)
    assert notes_beyond_caveats(other) == []
    (note,) = with_class_notes([], Plain())
    assert with_class_notes([Note("x", kind_of(note))], Plain()) == ["x"]


def test_reworded_notes_give_the_same_answer():
    delayed = simulated(replace(small_experiment(DelayCompensatedSGD()), delay=2))
    other = simulated(replace(small_experiment(AsyncSGD()), delay=2))
    runs = [delayed, replace(other, notes=unfit_schedule("it ended early"))]
    answer = compare_runs(runs).answer
    assert "schedule does not fit" in answer
    assert "not of delay" in answer
    assert compare_runs(list(map(reworded, runs))).answer == answer


def test_a_reworded_divergence_is_not_trained_again(tmp_path):
    def sweep():
        return run_sweep(small_experiment(SGD()), over={"optimizer.lr": [1e30]}, directory=tmp_path)

    (first,) = sweep()
    reword_files(tmp_path, "diverged:")
    assert not needs_retry(tmp_path / "cells" / first.cell)
    for (row,) in (load_sweep(tmp_path), sweep()):
        assert row.error.startswith("Oops:")
        assert failure_of(row.error) is Failure.DIVERGED


def test_reworded_trials_and_rows_keep_their_kinds(tmp_path):
    def compare():
        settings = {"rates": [1e30], "seeds": [0], "directory": tmp_path}
        return offbeat.compare_methods([SGD()], small_experiment(SGD()), **settings).entries

    compare()
    reword_files(tmp_path, "diverged:|failed at every learning rate:")
    for (entry,) in (entries_from_tables(tmp_path).values(), compare()):
        assert failure_of(entry.error) is Failure.NO_RATE
        assert entry.trials[0].error.startswith("Oops:")
        assert {failure_of(trial.error) for trial in entry.trials} == {Failure.DIVERGED}


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ("AssertionError: ", Failure.EXCEPTION),
        ("Mine on node 0 (worker) raised KeyError: 'x' (mine.py:3)", Failure.EXCEPTION),
        ("the simulation ran out of memory; reduce cluster.workers", Failure.EXCEPTION),
        ("training raised KeyError: 'x'", Failure.CUT_SHORT),
        (None, Failure.NONE),
        ("diverged: worker 0 had loss nan at gradient 3", Failure.DIVERGED),
        ("AllReduceSGD on node 0 (worker) cannot continue: node 1 was lost", Failure.OTHER),
        ("stopped early: the loss went from 2 to 2", Failure.STOPPED),
        ("interrupted", Failure.INTERRUPTED),
        ("failed at every learning rate: diverged", Failure.NO_RATE),
    ],
)
def test_errors_of_earlier_releases_get_a_kind(error, kind):
    assert failure_of(read_error({"error": error})) is kind


def test_notes_of_earlier_releases_get_a_kind():
    kinds = {
        "only 40% of the budget was used: workers were absent": NoteKind.ENDING,
        "schedule: the learning rate was 0 for the last 20% of the run": NoteKind.UNFIT_SCHEDULE,
        "the method can see the staleness of workers, not of delay": NoteKind.UNSEEN_DELAY,
        "a/b: the code or data has changed since the run: its": NoteKind.CHANGED_PROBLEM,
        "Mine has no @dataclass of its own, so": "plain class Mine",
        "node 1 left": None,
        "tuned for other code: net.py; remove tuned to tune again": NoteKind.OTHER_CODE,
    }
    notes = read_notes({"notes": list(kinds)})
    assert {note: kind_of(note) for note in notes} == kinds
    assert without_advice(notes)[-1] == "tuned for other code: net.py"


def test_charts_of_earlier_releases_mark_divergence(tmp_path):
    marks = [Mark(0, [], "1 of 3\ndiv."), Mark(1, [], "n/a")]
    chart = Chart(kind="heatmap", x="", panels=[Panel(y="", series=[Series("", marks)])])
    Exhibits({"map": chart}, {}).save(tmp_path)
    path = tmp_path / "exhibits.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": 1}))
    (series,) = Exhibits.load(tmp_path).charts["map"].panels[0].series
    assert [mark.has_diverged for mark in series.marks] == [True, False]
