"""The results of an analysis can be saved and loaded."""

from pathlib import Path

import pytest

import offbeat
from offbeat.methods import SGD
from offbeat.problems import LeastSquares
from offbeat.report.analysis import Results


@pytest.mark.parametrize("kind", [str, Path])
def test_an_analysis_saves_to_a_new_directory_and_is_kept_by_the_next(kind, tmp_path):
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=64)}
    run = offbeat.simulate(SGD(), LeastSquares(), **settings)
    results = offbeat.analyze(run, measures=["eigenvalues"], eigenvalues=1)
    directory = kind(tmp_path / "new" / "analysis")
    results.save(directory)
    assert Results.load(directory).columns() == results.columns()
    offbeat.analyze(run, measures=["eigenvalues"], eigenvalues=2).save(directory)
    assert Results.load(Path(directory, "earlier/1")).columns() == results.columns()
