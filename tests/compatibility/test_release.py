"""Programs written against release c58828b still run, and the files it stored still open.

The folder `c58828b` was written by that release. Never regenerate it.
"""

import contextlib
import importlib
import inspect
import json
import re
import shutil
from pathlib import Path

import pytest
import torch

import offbeat
from offbeat.cli import main

RELEASE = Path(__file__).with_name("c58828b")
INTERFACE = json.loads((RELEASE / "interface.json").read_text())


@pytest.fixture
def stored(tmp_path, monkeypatch):
    shutil.copytree(RELEASE, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def command(line):
    assert main(line.split()) == 0


def assert_close(actual, expected):
    # The last bits depend on the processor that wrote the files.
    torch.testing.assert_close(actual, expected, atol=1e-4, rtol=1e-3)


def model_of(folder):
    return offbeat.load_run(Path(folder)).vector


def test_every_module_path_imports():
    for path in (RELEASE / "modules.txt").read_text().split():
        # Importing this one configures the process as a fork server.
        if path != "offbeat.runtime.fork_server":
            assert inspect.ismodule(importlib.import_module(path))


def test_public_names_keep_their_arguments_and_attributes():
    for place, released in INTERFACE["names"].items():
        module, name = place.split(":")
        value = getattr(importlib.import_module(module), name)
        present = {f".{attribute}" for attribute in dir(value)}
        with contextlib.suppress(ValueError, TypeError):
            present.update(inspect.signature(value).parameters)
        assert not set(released) - present, place


@pytest.mark.parametrize("name", INTERFACE["flags"])
def test_commands_keep_their_flags(name, capsys):
    command(f"{name} --help")
    flags = re.findall(r"^  (--[\w.-]+)", capsys.readouterr().out, re.M)
    assert not set(INTERFACE["flags"][name]) - set(flags)


def test_a_saved_experiment_repeats(stored):
    command("simulate --config simulated/experiment.yaml --out again")
    assert_close(model_of("again"), model_of("simulated"))


def test_a_real_run_replays(stored):
    assert_close(offbeat.replay(Path("real")).vector, model_of("real"))


def test_a_checkpoint_resumes(stored):
    command("simulate --config checkpointed/experiment.yaml --budget.samples 6400 --out whole")
    command("run --resume checkpointed --budget.samples 6400")
    assert_close(model_of("checkpointed"), model_of("whole"))


@pytest.mark.parametrize("folder", ["comparison", "sweep", "real"])
def test_saved_results_are_reported(stored, folder):
    command(f"report {folder} --out report.html")
    assert "AsyncSGD" in Path("report.html").read_text()


def test_a_distribute_state_dict_resumes():
    saved = torch.load(RELEASE / "loop-state.pt")
    torch.manual_seed(0)
    model, inputs = torch.nn.Linear(4, 2), torch.randn(8, 4)
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)
    method = offbeat.methods.DiLoCo(local_steps=2)
    with offbeat.distribute(model, inner, method=method) as optimizer:
        optimizer.load_state_dict(saved["state"])
        for _ in range(3):
            model(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        assert_close(model.weight.detach(), saved["after_six"])


def test_character_text_keeps_the_vocabulary_of_saved_models(tmp_path):
    path = tmp_path / "book.txt"
    path.write_bytes(("\ufeff" + "ab\0\r\n" * 400).encode())
    model = offbeat.problems.CharacterText(text=str(path), length=4).model()
    assert model(torch.zeros(1, 4, dtype=torch.int64)).shape == (1, 6, 4)
