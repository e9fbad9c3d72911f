"""Reports hold no saved model, and an analysis at most two."""

import weakref

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.results.reading.sources import Reading
from offbeat.runs import files as run_files
from offbeat.testing import small_experiment


def test_saved_models_are_read_when_needed(tmp_path, monkeypatch):
    rows = offbeat.run_sweep(
        small_experiment(AsyncSGD(), steps=2), over={"seed": range(4)}, directory=tmp_path
    )
    held, vectors, counts, load = list(rows.runs), [], [], run_files._load_model
    options = {"measures": ["noise", "path"]}
    expected = offbeat.analyze(held, **options)
    assert all(len(run.vector) for run in held)

    def counting(*arguments, **keywords):
        vector, buffers = load(*arguments, **keywords)
        vectors.append(weakref.ref(vector))
        counts.append(sum(each() is not None for each in vectors))
        return vector, buffers

    monkeypatch.setattr(run_files, "_load_model", counting)
    for source in (rows, tmp_path):
        counts.clear()
        Reading(source)
        assert counts == [1] * 4
        found = offbeat.analyze(source, **options)
        assert max(counts) == 2
        assert repr([found.analyses, found.paths]) == repr([expected.analyses, expected.paths])
