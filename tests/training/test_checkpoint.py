"""Checkpoints are written atomically, pruned to the last two, and verified when loaded."""

import dataclasses
import errno
import functools
import json
import math
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
import yaml

from offbeat.experiments.config import load_experiment
from offbeat.experiments.experiment import Experiment
from offbeat.experiments.serialization import to_config
from offbeat.methods import ADPSGD, AsyncSGD
from offbeat.migrations.checkpoints import CHECKPOINT
from offbeat.migrations.configs import CONFIG
from offbeat.problems import Digits
from offbeat.runs.run import Metrics
from offbeat.testing import small_experiment
from offbeat.training.checkpoint import (
    Checkpoint,
    CheckpointError,
    _summary_checksum,
    latest_checkpoint,
    load_checkpoint,
    save_checkpoint,
)

NODES = {0: b"zero" * 100, 1: b"one", 2: b""}
ROW = Metrics(
    seconds=1.5, samples=64, steps=4, loss=0.5, accuracy=math.nan, consensus=0.25, bytes=1000
)


def experiment(method=AsyncSGD(), workers: int = 2, **settings) -> Experiment:  # noqa: B008
    return small_experiment(method, workers=workers, problem=Digits(), **settings)


def checkpoint(samples: int = 64, **changes) -> Checkpoint:
    made = Checkpoint(
        experiment=to_config(experiment()),
        samples=samples,
        seconds=2.5,
        tickets=4,
        steps=3,
        bytes=1234,
        metrics=(ROW, ROW),
        nodes=(0, 1, 2),
    )
    return dataclasses.replace(made, **changes)


def save(directory: Path, samples: int, **changes) -> Path:
    return save_checkpoint(directory, checkpoint(samples, **changes), NODES)


def kept(directory: Path) -> list[str]:
    return sorted(path.name for path in (directory / "checkpoints").iterdir())


def test_saved_checkpoint_loads_unchanged(tmp_path: Path):
    path = save(tmp_path, 64)
    assert path == tmp_path / "checkpoints" / "64"
    loaded = load_checkpoint(path)
    assert {rank: loaded.node(rank) for rank in loaded.nodes} == NODES
    for name in ("experiment", "samples", "seconds", "tickets", "steps", "bytes", "versions"):
        assert getattr(loaded, name) == getattr(checkpoint(), name), name
    assert len(loaded.metrics) == 2
    assert math.isnan(loaded.metrics[0].accuracy)
    assert dataclasses.replace(loaded.metrics[0], accuracy=0.0) == dataclasses.replace(
        ROW, accuracy=0.0
    )
    assert latest_checkpoint(tmp_path)[0].path == path
    assert latest_checkpoint(tmp_path)[1] == []


def test_checkpoint_consists_of_json_yaml_and_safetensors_files(tmp_path: Path):
    path = save(tmp_path, 64)
    listed = ["checkpoint.json", "experiment.yaml"]
    assert sorted(p.name for p in path.iterdir()) == [
        *listed,
        *(f"node-{rank}.safetensors" for rank in NODES),
    ]
    summary = json.loads((path / "checkpoint.json").read_text())
    assert summary["metrics"][0]["accuracy"] is None
    load_checkpoint(path).require_same(load_experiment(path / "experiment.yaml"))


def test_only_the_last_two_checkpoints_are_kept(tmp_path: Path):
    for samples in (8, 100, 20_000, 3000):
        save(tmp_path, samples)
    # Saving at 3,000 samples is a rollback, which discards the checkpoint at 20,000.
    assert kept(tmp_path) == ["100", "3000"]
    save(tmp_path, 3000, tickets=7)
    assert kept(tmp_path) == ["100", "3000"]
    assert latest_checkpoint(tmp_path)[0].tickets == 7


def damage(path: Path, how: str) -> None:
    file = path / "node-0.safetensors"
    data = file.read_bytes()
    if how == "short":
        file.write_bytes(data[:-1])
    elif how == "changed":
        file.write_bytes(b"Z" + data[1:])
    elif how == "missing":
        file.unlink()
    elif how == "no summary":
        (path / "checkpoint.json").unlink()
    elif how == "half a summary":
        text = (path / "checkpoint.json").read_text()
        (path / "checkpoint.json").write_text(text[: len(text) // 2])
    elif how == "empty":
        shutil.rmtree(path)
        path.mkdir()


@pytest.mark.parametrize(
    ("how", "text"),
    [
        ("short", r"200.node-0.safetensors is corrupt: found 399 bytes, expected 400"),
        ("changed", r"200.node-0.safetensors is corrupt: checksum mismatch"),
        ("missing", r"200.node-0.safetensors cannot be read: No such file or directory"),
        ("no summary", r"200 is not a checkpoint: checkpoint.json is missing"),
        ("half a summary", r"200.checkpoint.json is corrupt: "),
        ("empty", r"200 is not a checkpoint: checkpoint.json is missing"),
    ],
)
def test_corrupt_checkpoint_falls_back_to_the_previous_one(how: str, text: str, tmp_path: Path):
    save(tmp_path, 100)
    newest = save(tmp_path, 200)
    damage(newest, how)
    with pytest.raises(CheckpointError, match=text) as raised:
        load_checkpoint(newest)
    assert "\n" not in str(raised.value)
    found, notes = latest_checkpoint(tmp_path)
    assert found.samples == 100
    assert notes == [f"{raised.value}; using the previous checkpoint"]
    damage(tmp_path / "checkpoints" / "100", "no summary")
    both = f"none of the 2 checkpoints can be loaded: .*{text}.*100 is not a checkpoint: checkpoint"
    with pytest.raises(CheckpointError, match=both):
        latest_checkpoint(tmp_path)
    shutil.rmtree(tmp_path / "checkpoints" / "100")
    with pytest.raises(CheckpointError, match=f"the only checkpoint cannot be loaded: .*{text}"):
        latest_checkpoint(tmp_path)


def test_directory_without_a_complete_checkpoint_raises(tmp_path: Path):
    with pytest.raises(
        CheckpointError, match=re.escape(f"{tmp_path} has no checkpoint to resume from")
    ):
        latest_checkpoint(tmp_path)
    (tmp_path / "checkpoints").mkdir()
    (tmp_path / "checkpoints" / ".part-64").mkdir()
    with pytest.raises(CheckpointError, match="has no checkpoint to resume from"):
        latest_checkpoint(tmp_path)


def test_a_newer_format_is_refused(tmp_path: Path):
    path = save(tmp_path, 64)
    summary = json.loads((path / "checkpoint.json").read_text())
    (path / "checkpoint.json").write_text(json.dumps(summary | {"format": 99}))
    with pytest.raises(CheckpointError, match="64 has format version 99, but offbeat"):
        load_checkpoint(path)


@pytest.mark.parametrize(
    "summary",
    [
        [],
        {"format": CHECKPOINT.version},
        {"format": CHECKPOINT.version, "files": []},
        {"format": CHECKPOINT.version, "files": {"experiment.yaml": 3}},
        {"format": CHECKPOINT.version, "files": {}},
        {
            "format": CHECKPOINT.version,
            "files": {},
            "crc32": _summary_checksum({"format": CHECKPOINT.version, "files": {}}),
        },
        {"format": CHECKPOINT.version, "files": {}, "samples": "x"},
    ],
)
def test_malformed_checkpoint_json_is_reported_as_corrupt(summary, tmp_path: Path):
    path = save(tmp_path, 64)
    (path / "checkpoint.json").write_text(json.dumps(summary))
    with pytest.raises(CheckpointError, match="is corrupt: ") as raised:
        load_checkpoint(path)
    assert "\n" not in str(raised.value)


def test_checkpoint_json_cannot_refer_to_files_outside_its_directory(tmp_path: Path):
    path = save(tmp_path, 64)
    (tmp_path / "secret").write_text("x")
    summary = json.loads((path / "checkpoint.json").read_text())
    summary["files"]["../../secret"] = {"bytes": 1, "crc32": 0}
    summary["crc32"] = _summary_checksum(summary)
    (path / "checkpoint.json").write_text(json.dumps(summary))
    with pytest.raises(CheckpointError, match=r"64.secret cannot be read"):
        load_checkpoint(path)


@pytest.mark.parametrize(
    ("other", "text"),
    [
        (experiment(ADPSGD()), "method is AsyncSGD in the checkpoint and ADPSGD in this run"),
        (
            experiment(AsyncSGD(servers=2)),
            "method.servers is 1 in the checkpoint and 2 in this run",
        ),
        (experiment(workers=3), "cluster.workers is 2 in the checkpoint and 3 in this run"),
        (
            small_experiment(AsyncSGD(), workers=2),
            "problem is Digits in the checkpoint and Quadratic in this run",
        ),
        (experiment(lr=0.5), "optimizer.lr is 0.05 in the checkpoint and 0.5 in this run"),
        (experiment(momentum=0.9), "optimizer.momentum is 0 in the checkpoint and 0.9 in this run"),
        (
            experiment(optimizer=functools.partial(torch.optim.Adam, lr=0.05)),
            "optimizer is SGD in the checkpoint and Adam in this run",
        ),
        (
            experiment(optimizer=functools.partial(torch.optim.SGD, lr=0.05, nesterov=True)),
            "optimizer.nesterov is False in the checkpoint and True in this run",
        ),
        (experiment(seed=1), "seed is 0 in the checkpoint and 1 in this run"),
    ],
)
def test_different_experiment_is_rejected_with_the_setting_and_both_values(
    other, text, tmp_path: Path
):
    loaded = load_checkpoint(save(tmp_path, 64))
    with pytest.raises(CheckpointError, match=rf"64 is from a different experiment: {text}$"):
        loaded.require_same(other)


def test_resume_accepts_a_larger_budget(tmp_path: Path):
    loaded = load_checkpoint(save(tmp_path, 64))
    loaded.require_same(experiment(steps=500, evaluate_every=7, threads=2))


def test_missing_node_is_named_in_the_error(tmp_path: Path):
    with pytest.raises(CheckpointError, match="has no node 7"):
        load_checkpoint(save(tmp_path, 64)).node(7)


@pytest.fixture
def record(monkeypatch):
    """The fsync and rename calls in order, as (call, file name)."""
    calls: list[tuple[str, str]] = []
    names: dict[int, str] = {}
    real = {name: getattr(os, name) for name in ("open", "fsync", "replace")}

    def opened(path, *args, **kwargs):
        fd = real["open"](path, *args, **kwargs)
        names[fd] = Path(path).name
        return fd

    def synced(fd):
        calls.append(("fsync", names[fd]))
        real["fsync"](fd)

    def renamed(source, target):
        calls.append(("replace", Path(target).name))
        real["replace"](source, target)

    monkeypatch.setattr(os, "open", opened)
    monkeypatch.setattr(os, "fsync", synced)
    monkeypatch.setattr(os, "replace", renamed)
    return calls


def test_all_files_are_synced_before_the_checkpoint_is_renamed(tmp_path: Path, record):
    save(tmp_path, 64)
    at = record.index(("replace", "64"))
    files = {*(f"node-{rank}.safetensors" for rank in NODES), "experiment.yaml"}
    before = [name for call, name in record[:at] if call == "fsync"]
    if not hasattr(os, "O_DIRECTORY"):  # Windows cannot sync a directory.
        assert (set(before[:-1]), before[-1]) == (files, "checkpoint.json")
        return
    assert set(before[:-2]) == files
    assert before[-2:] == ["checkpoint.json", ".part-64"]
    assert ("fsync", "checkpoints") in record[at:]


@pytest.mark.parametrize("after", [0, 1, 350, 403, 404, 900])
def test_a_full_disk_loses_no_checkpoint(after: int, tmp_path: Path, monkeypatch):
    save(tmp_path, 100)
    before = {p: p.read_bytes() for p in tmp_path.rglob("*") if p.is_file()}
    room, real = after, os.write

    def write(fd, data):
        nonlocal room
        if not room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = real(fd, bytes(data[:room]))
        room -= written
        return written

    monkeypatch.setattr(os, "write", write)
    for samples in (100, 200):
        with pytest.raises(CheckpointError, match=rf"\b{samples} cannot be written: No space left"):
            save(tmp_path, samples)
    assert {p: p.read_bytes() for p in tmp_path.rglob("*") if p.is_file()} == before
    assert kept(tmp_path) == ["100"]
    assert latest_checkpoint(tmp_path)[0].samples == 100
    monkeypatch.undo()
    save(tmp_path, 200)
    assert kept(tmp_path) == ["100", "200"]


def test_short_writes_produce_a_complete_checkpoint(tmp_path: Path, monkeypatch):
    real = os.write
    monkeypatch.setattr(os, "write", lambda fd, data: real(fd, bytes(data[:100])))
    loaded = load_checkpoint(save(tmp_path, 64))
    assert {rank: loaded.node(rank) for rank in loaded.nodes} == NODES


@pytest.mark.linux
def test_full_tmpfs_keeps_the_previous_checkpoint(tmp_path: Path):
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=64k", "none", tmp_path], capture_output=True
    )
    if mounted.returncode != 0:
        pytest.skip("mounting a small tmpfs is not permitted here")
    try:
        save(tmp_path, 100)
        with pytest.raises(CheckpointError, match="200 cannot be written: No space left on device"):
            save_checkpoint(tmp_path, checkpoint(200), NODES | {0: bytes(1 << 20)})
        assert kept(tmp_path) == ["100"]
        assert latest_checkpoint(tmp_path)[0].node(0) == NODES[0]
    finally:
        subprocess.run(["umount", tmp_path], check=True)


def test_a_writer_killed_at_any_moment_leaves_a_whole_checkpoint(tmp_path: Path, monkeypatch):
    class Killed(BaseException):
        pass

    save(tmp_path, 100)
    names = ("write", "fsync", "replace")
    real = {name: getattr(os, name) for name in names}
    moments = 0
    seen: list[int] = []

    def dying(name, left):
        def call(*args):
            left[0] -= 1
            if left[0] < 0:
                raise Killed
            return real[name](*args)

        return call

    alive = True
    while alive:
        left = [moments]
        for name in names:
            monkeypatch.setattr(os, name, dying(name, left))
        try:
            save(tmp_path, 100, tickets=5)
            alive = False
        except Killed:
            moments += 1
        monkeypatch.undo()
        seen.append(latest_checkpoint(tmp_path)[0].tickets)
    # The old checkpoint is loaded up to some point, and the new one after it.
    assert seen == sorted(seen)
    assert set(seen) == {4, 5}
    assert len(seen) > (13 if hasattr(os, "O_DIRECTORY") else 11)
    assert kept(tmp_path) == ["100"]


def test_experiment_yaml_matches_the_loaded_settings(tmp_path: Path):
    path = save(tmp_path, 64)
    saved = yaml.safe_load((path / "experiment.yaml").read_text())
    assert saved == CONFIG.entry() | load_checkpoint(path).experiment
