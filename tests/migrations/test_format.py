"""Every stored format has a version, and one from a later release is refused clearly."""

import json

import pytest

import offbeat
from offbeat import hogwild
from offbeat.charts.model import Exhibits
from offbeat.engine.recording.journal import JournalError, _read_validated
from offbeat.experiments.config import load_cluster
from offbeat.grid.manifest import read_flat
from offbeat.methods import SGD
from offbeat.migrations.grids import GRID
from offbeat.migrations.runs import RUN
from offbeat.problems import LeastSquares
from offbeat.report.analysis.results import Results
from offbeat.studies.store import directory_settings

NEWER = r"has format version 99, but offbeat \S+ reads only up to version \d; upgrade offbeat$"


@pytest.mark.parametrize(
    ("name", "content", "read"),
    [
        ("run.json", '{"format": 99}', offbeat.load_run),
        ("sweep.yaml", "format: 99", lambda folder: read_flat(folder / "sweep.yaml")),
        (".study", "format: 99", directory_settings),
        ("exhibits.json", '{"format": 99}', Exhibits.load),
        ("analysis.json", '{"format": 99}', Results.load),
        ("hogwild.json", '[{"format": 99}]', hogwild.load),
        ("a.yaml", "format: 99", lambda folder: load_cluster(folder / "a.yaml")),
        ("a.yaml", "format: 99", lambda folder: offbeat.load_study(folder / "a.yaml")),
        ("a.journal", "offbeat journal 99\0", lambda folder: _read_validated(folder / "a.journal")),
    ],
)
def test_a_stored_file_with_a_newer_format_version_is_refused(name, content, read, tmp_path):
    (tmp_path / name).write_text(content)
    with pytest.raises((ValueError, JournalError), match=NEWER):
        read(tmp_path)


def test_format_versions_are_written_but_optional_on_reading(tmp_path):
    small = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=64)}
    run = offbeat.simulate(SGD(), LeastSquares(), directory=tmp_path / "run", **small)
    summary = json.loads((path := tmp_path / "run" / "run.json").read_text())
    assert summary.pop("format") == RUN.version
    path.write_text(json.dumps(summary))
    assert offbeat.load_run(path.parent).seconds == run.seconds
    path.write_text(json.dumps(summary | {"format": "x"}))
    with pytest.raises(ValueError, match="format version 'x'; expected an integer of at least 1"):
        offbeat.load_run(path.parent)
    for _ in range(2):  # The second call resumes.
        offbeat.run_sweep(run.experiment, over={"seed": [0]}, directory=tmp_path / "sweep")
    assert (tmp_path / "sweep" / "sweep.yaml").read_text().startswith(f"format: {GRID.version}\n")
    (tmp_path / "cluster.yaml").write_text("format: 1\ncluster: {workers: 3}")
    assert load_cluster(tmp_path / "cluster.yaml").workers == 3
