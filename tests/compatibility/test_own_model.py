"""What 0.5.0 stored for a user's `TensorDataset` and `forward`, before both had fast paths."""

import json
import shutil
import sys
import tarfile
from pathlib import Path

import pandas as pd
import pytest
import torch
import yaml

import offbeat
from offbeat.runs.files import versions
from offbeat.simulator.checkpoints import Checkpointing
from offbeat.simulator.simulation import Simulation
from tests.support.releases import FOLDER

from .stored import assert_close, command, model_of

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch):
    with tarfile.open(FOLDER / "0.5.0/own-model.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    yield
    sys.modules.pop("own_model", None)


def test_a_sweep_keeps_its_checksums_and_trains_its_missing_cells_on_the_same_samples():
    lost = {cell: model_of(cell) for cell in sorted(Path("sweep/cells").iterdir())[1:]}
    for path in Path("sweep").rglob("*.yaml"):  # A sweep resumes only where it was started.
        path.write_text(path.read_text().replace("/project", str(Path.cwd())))
    manifest = Path("sweep/sweep.yaml")
    text = manifest.read_text()
    for library, version in yaml.safe_load(text)["versions"].items():
        text = text.replace(f"{library}: {version}\n", f"{library}: {versions()[library]}\n")
    manifest.write_text(text)
    old = pd.read_csv("sweep/sweep.csv")
    for cell in lost:
        shutil.rmtree(cell)
    command(json.loads(Path("commands.json").read_text())["sweep"] + " --out sweep")
    for cell, model in lost.items():
        assert_close(model_of(cell), model)
    metrics = ["loss", "accuracy", "train_loss", "seconds"]
    pd.testing.assert_frame_equal(pd.read_csv("sweep/sweep.csv")[metrics], old[metrics], rtol=1e-4)


def test_a_recording_replays_without_the_fusion_that_it_did_not_have():
    replayed = offbeat.replay(Path("real"))
    assert not replayed.fused_conv
    assert_close(replayed.vector, model_of("real"))


def test_a_checkpoint_resumes_without_the_fusion_that_it_did_not_have():
    simulation = Simulation(offbeat.load_run("whole").experiment)
    assert simulation.setup.fused_conv
    resumed = simulation.run(Checkpointing.resuming(Path("paused"), 1e9).drive)
    assert not resumed.fused_conv
    torch.testing.assert_close(resumed.vector, model_of("whole"))
