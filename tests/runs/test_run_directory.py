"""A run directory is written atomically, and loads exactly as it was saved."""

from __future__ import annotations

import dataclasses
import json
import math
from pathlib import Path

import pytest
import torch

import offbeat
from offbeat import Budget, Cluster, Fault
from offbeat.core.trace import Trace
from offbeat.methods import ADPSGD
from offbeat.runs.files import load_parameters
from offbeat.runs.run import Run, load_run
from offbeat.tensors.parameters import Layout

FILES = ("experiment.yaml", "metrics.csv", "trace.npz", "model.safetensors", "run.json")


@pytest.fixture(scope="module")
def run() -> Run:
    made = offbeat.simulate(
        ADPSGD(),
        cluster=Cluster(workers=3, faults=(Fault(kind="crash", rank=2, at=0.01),)),
        budget=Budget(samples=1600),
    )
    assert made.notes
    return made


def test_saved_run_loads_unchanged(run: Run, tmp_path: Path):
    run.save(tmp_path / "first")
    stored = load_run(tmp_path / "first")
    assert stored.metrics == run.metrics
    assert stored.trace.hash() == run.trace.hash()
    assert torch.equal(stored.vector, run.vector)
    assert stored.layout == run.layout
    for name in ("mode", "seconds", "stop", "error", "notes"):
        assert getattr(stored, name) == getattr(run, name)
    assert stored.experiment.method == run.experiment.method
    assert stored.experiment.cluster == run.experiment.cluster
    assert stored.experiment.evaluator == run.resolved["evaluator"], "that it ran with"
    stored.save(tmp_path / "second")
    for name in FILES:
        if name != "trace.npz":
            first, second = (tmp_path / folder / name for folder in ("first", "second"))
            assert first.read_bytes() == second.read_bytes()


def test_non_finite_metrics_are_loaded(run: Run, tmp_path: Path):
    run.save(tmp_path)
    path = tmp_path / "metrics.csv"
    header, *rows = path.read_text().splitlines()
    rows.append("1.5,10,1,nan,nan,inf,3" + 6 * ",nan")
    path.write_text("\n".join([header, *rows]) + "\n")
    resize(tmp_path, "metrics.csv")
    last = load_run(tmp_path).metrics[-1]
    assert math.isnan(last.loss)
    assert math.isnan(last.accuracy)
    assert last.consensus == math.inf
    assert last.bytes == 3


def resize(folder: Path, name: str) -> None:
    """Record a file's current size in run.json."""
    summary = json.loads((folder / "run.json").read_text())
    summary["bytes"][name] = (folder / name).stat().st_size
    (folder / "run.json").write_text(json.dumps(summary))


@pytest.mark.parametrize("name", FILES)
def test_a_file_that_is_missing_is_named(name: str, run: Run, tmp_path: Path):
    run.save(tmp_path)
    (tmp_path / name).unlink()
    expected = f"{tmp_path / name} is missing"
    if name == "run.json":
        expected = f"{tmp_path} has no run.json: not a run directory, or the run did not finish"
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        load_run(tmp_path)
    assert str(caught.value) == expected


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("kept", [0.0, 0.5, 0.99])
def test_a_file_that_is_truncated_is_named(name: str, kept: float, run: Run, tmp_path: Path):
    run.save(tmp_path)
    whole = (tmp_path / name).read_bytes()
    (tmp_path / name).write_bytes(whole[: int(kept * len(whole))])
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        load_run(tmp_path)
    text = str(caught.value)
    assert text.startswith(f"{tmp_path / name} cannot be read: ")
    assert "\n" not in text
    if name != "run.json":
        assert f"it has {int(kept * len(whole)):,} bytes, but had {len(whole):,} when" in text


@pytest.mark.parametrize("name", FILES)
def test_file_with_invalid_contents_is_named(name: str, run: Run, tmp_path: Path):
    run.save(tmp_path)
    (tmp_path / name).write_bytes(b"- \xff nonsense\n")
    if name != "run.json":
        resize(tmp_path, name)
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        load_run(tmp_path)
    assert str(caught.value).startswith(f"{tmp_path / name} ")
    assert "\n" not in str(caught.value)


def test_run_json_with_missing_keys_is_reported_as_corrupt(run: Run, tmp_path: Path):
    run.save(tmp_path)
    (tmp_path / "run.json").write_text("{}")
    with pytest.raises(ValueError, match=r"run\.json is corrupt: missing 'bytes'"):
        load_run(tmp_path)


def test_corrupt_or_mismatched_model_file_is_named(run: Run, tmp_path: Path):
    run.save(tmp_path)
    assert torch.equal(load_parameters(tmp_path, run.layout), run.vector)
    with pytest.raises(ValueError, match=r"model\.safetensors is corrupt: missing 'w'"):
        load_parameters(tmp_path, Layout(("w",), ((1,),)))
    path = tmp_path / "model.safetensors"
    path.write_bytes(path.read_bytes()[:100])
    with pytest.raises(ValueError, match=r"model\.safetensors cannot be read: "):
        load_parameters(tmp_path, run.layout)


def test_interrupted_save_keeps_the_earlier_run(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    run.save(tmp_path)
    before = (tmp_path / "trace.npz").read_bytes()

    def interrupted(self: Trace, path: Path) -> None:
        path.write_bytes(before[:10])
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(Trace, "save", interrupted)
        with pytest.raises(KeyboardInterrupt):
            run.save(tmp_path)
    assert (tmp_path / "trace.npz").read_bytes() == before
    assert sorted(p.name for p in tmp_path.iterdir()) == sorted(FILES)
    assert load_run(tmp_path).metrics == run.metrics


@pytest.mark.linux
def test_a_model_that_does_not_fit_the_disk_is_named(run: Run, tmp_path: Path):
    import resource

    large = dataclasses.replace(run, buffers={"table": torch.zeros(1 << 25, dtype=torch.uint8)})
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 24, before[1]))
    try:
        with pytest.raises(OSError, match=r"File too large: .*/model\.safetensors"):
            large.save(tmp_path)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert {path.name for path in tmp_path.iterdir()} == set(FILES[:2])


@pytest.mark.parametrize("release", ["0.2.0", "current"])
def test_a_run_loads_after_its_line_endings_or_csv_dialect_change(
    release: str, run: Run, tmp_path: Path
):
    run.save(tmp_path)
    summary = json.loads((tmp_path / "run.json").read_text())
    if release == "0.2.0":
        del summary["evaluations"]
    (tmp_path / "run.json").write_text(json.dumps(summary))
    config, path = tmp_path / "experiment.yaml", tmp_path / "metrics.csv"
    config.write_text(config.read_text(), newline="\r\n")
    saved = path.read_bytes()
    path.write_bytes(saved.replace(b"\r\n", b"\n"))
    assert load_run(tmp_path).metrics == run.metrics
    options = {"sep": ";", "decimal": ",", "float_format": "%.9G", "lineterminator": "\r\n"}
    run.to_dataframe().to_csv(path, index=False, encoding="utf-8-sig", **options)
    for row, expected in zip(load_run(tmp_path).metrics, run.metrics, strict=True):
        assert row.as_dict() == pytest.approx(expected.as_dict(), nan_ok=True)
    path.write_bytes(b"".join(saved.splitlines(keepends=True)[:-1]))
    with pytest.raises(ValueError, match=r"metrics\.csv cannot be read: .* when saved"):
        load_run(tmp_path)
