"""What 0.5.0 stored for a user's `TensorDataset` and `forward`, before both had fast paths."""

import json
import sys
import tarfile
from pathlib import Path

import pytest
import torch

import offbeat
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


def test_the_cells_of_a_sweep_train_again_on_the_same_samples():
    line = json.loads(Path("commands.json").read_text())["sweep"]
    command(f"{line} --data_version 1 --budget.counts begun --out again")
    for cell in Path("sweep/cells").iterdir():
        assert_close(model_of(f"again/cells/{cell.name}"), model_of(cell))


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
