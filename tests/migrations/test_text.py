"""Work that was saved when the encoding of data files was detected."""

import re
import signal
from pathlib import Path

import pytest

import offbeat
from offbeat.cli import main
from offbeat.methods import SGD
from offbeat.migrations.text import earlier_encoding
from offbeat.problems import CSV

TABLE = "city,color\n" + "Köln,grün\nNîmes,weiß\n" * 60
SETTINGS = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=64)}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for encoding in ("utf-8", "cp1252", "utf-16"):
        Path(f"{encoding}.csv").write_bytes(TABLE.encode(encoding))


def table(file="cp1252.csv", **options):
    return CSV(path=file, layers=0, **options)


def forget_encoding(folder):
    """Make the settings in a folder those of a release that recorded no encoding."""
    for path in Path(folder).rglob("*.yaml"):
        saved = path.read_bytes().replace(b" encoding: ", b" #ncoding: ")  # Runs check the size.
        path.write_bytes(re.sub(rb"format: \d", b"format: 1", saved))


@pytest.mark.parametrize(
    ("content", "encoding"),
    [
        *[(TABLE.encode(name), name) for name in ("cp1252", "utf-16", "utf-32")],
        *[(TABLE.encode(name), None) for name in ("utf-8", "utf-8-sig", "utf-16-le")],
        (TABLE.encode() + b"\xc3", None),
        ("привет".encode("cp1251"), None),
    ],
    ids=range(8),
)
def test_only_the_encodings_that_were_detected_are_found(content, encoding):
    Path("file").write_bytes(content)
    assert earlier_encoding("absent", None, "file") == encoding


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16"])
def test_an_earlier_run_gives_its_model_and_predictions(encoding):
    problem = table(f"{encoding}.csv", encoding=encoding)
    run = offbeat.simulate(SGD(), problem, directory="run", **SETTINGS)
    expected = problem.predict(run.model(), problem.path)
    forget_encoding("run")
    loaded = offbeat.load_run("run")
    for file in (problem.path, "utf-8.csv"):
        assert loaded.experiment.problem.predict(loaded.model(), file) == expected
    again = offbeat.simulate(SGD(), table(problem.path), directory="run", resume=True, **SETTINGS)
    assert again.vector.equal(run.vector)


def test_a_checkpoint_passes_on_its_encoding():
    def interrupt(row):
        if row.samples == 32:
            signal.raise_signal(signal.SIGINT)

    settings = SETTINGS | {"directory": "run", "evaluate_every": 16}
    with pytest.raises(KeyboardInterrupt):
        offbeat.simulate(
            SGD(), table(encoding="cp1252"), checkpoint=100, progress=interrupt, **settings
        )
    assert offbeat.simulate(SGD(), table(), resume=True, **settings).metrics[-1].samples == 64


def test_an_earlier_run_of_a_function_gives_its_model():
    source = "import offbeat\ndef make():\n    return offbeat.problems.CSV(path='table.csv')\n"
    Path("earlier_table.py").write_text(source)
    Path("table.csv").write_bytes(TABLE.encode())
    options = "--method SGD --workers 1 --budget.samples 32 --optimizer.lr 0.1 --out run"
    assert main(f"simulate --problem earlier_table.py:make {options}".split()) == 0
    Path("table.csv").write_bytes(TABLE.encode("cp1252"))
    run = offbeat.load_run("run")
    assert set(run.experiment.problem.predict(run.model(), "table.csv")) <= {"grün", "weiß"}
