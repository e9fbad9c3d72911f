"""A user's project in the working directory, which tests edit between sweeps and comparisons."""

import os
import sys
from pathlib import Path

import pytest

from offbeat.cli import main
from offbeat.util.notices import say_once

MODEL = """
import os
import torch
from torch import nn
from torch.utils.data import TensorDataset
from offbeat.problems import Problem, Supervised

class Net(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        with open("scale.txt") as file:
            self.scale = float(file.read())

    def forward(self, x):
        assert not (os.path.exists("outage") and os.path.exists("out"))  # After the checks.
        return self.scale * super().forward(x.tanh())

def in_eval_mode():
    return nn.Sequential(Net(), nn.BatchNorm1d(2)).eval()

def make(batch_size: int = 8, noted: bool = False) -> Problem:
    print("loading")
    x = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
    data, loss = TensorDataset(x, x[:, :2].argmax(1)), nn.CrossEntropyLoss()
    factory = in_eval_mode if noted else Net
    return Supervised(
        model_factory=factory, train=data, test=data, loss_function=loss, batch_size=batch_size
    )
"""
FAILURE = "AssertionError (my_net.py:15)"
OPTIONS = "--problem my_net.py:make --workers 1 --budget.samples 32 --evaluate_every 32"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("my_net.py").write_text(MODEL)
    # Child processes write bytecode, which Python reuses after an edit that changes neither the
    # file's size nor its mtime in seconds. Backdate the file, so that an edit changes the mtime.
    os.utime("my_net.py", (1e9, 1e9))
    Path("scale.txt").write_text("1")
    yield
    sys.modules.pop("my_net", None)


def command(line):
    """Run `sweep` or `compare` on the project, importing it afresh as a new process would."""
    sys.modules.pop("my_net", None)
    say_once.cache_clear()
    return main(f"{line} {OPTIONS} --jobs 1 --out out".split())
