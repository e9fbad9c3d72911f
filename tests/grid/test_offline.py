"""A grid tries a download that fails only once."""

from dataclasses import dataclass

import pytest

import offbeat
from offbeat.methods import SGD, AsyncSGD
from offbeat.problems import LeastSquares
from offbeat.problems.fetch import obtain_files
from tests.conftest import QuietHandler
from tests.support.published import idx, published

SMALL = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=32)}


@dataclass(frozen=True, kw_only=True)
class Downloaded(LeastSquares):
    base: str = ""

    def data(self):
        if self.base:
            obtain_files("tiny", [published("a.gz", idx([1]), self.base)[0]])
        return super().data()


@pytest.fixture
def requests(monkeypatch):
    paths = []
    monkeypatch.setattr(QuietHandler, "log_request", lambda self, *_: paths.append(self.path))
    return paths


@pytest.mark.parametrize("jobs", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_cells_that_need_the_file_fail_and_the_next_sweep_tries_again(jobs, site, requests):
    folder, base = site
    over = {"problem": [Downloaded(base=base), Downloaded()], "seed": [0, 1, 2]}
    rows = offbeat.run_sweep(SGD(), over=over, jobs=jobs, **SMALL)
    assert ["run once on the login node" in row.error for row in rows[:3]] == [True] * 3
    assert not any(row.error for row in rows[3:])
    assert 1 <= len(requests) <= jobs  # The jobs may try at the same time.
    (folder / "a.gz").write_bytes(published("a.gz", idx([1]))[1])
    assert not offbeat.run_sweep(SGD(), over=over, **SMALL).failures


@pytest.mark.parametrize("is_saved", [False, True])
def test_a_comparison_tries_once(is_saved, site, requests, tmp_path):
    options = SMALL | {"directory": tmp_path / "out" if is_saved else None}
    comparison = offbeat.compare_methods(
        [SGD(), AsyncSGD()], Downloaded(base=site[1]), seeds=[0], **options
    )
    assert all("run once on the login node" in entry.error for entry in comparison.entries)
    assert requests == ["/a.gz"]
