"""Run the scripts in examples/, in one process and on two ranks."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from offbeat.engine.node_state import read_state
from offbeat.problems import MNIST
from offbeat.problems.mnist import IDXSet
from tests.support.examples import TEXT, run
from tests.support.loop_ranks import VARIABLES, assert_fine, run_ranks
from tests.support.published import idx, published
from tests.support.torchvision_data import generate_downloads

pytestmark = pytest.mark.slow


def run_in_turn(out: Path, name: str, *lines: list[str]) -> None:
    for arguments in lines:
        run(out, name, *arguments)


@pytest.fixture(autouse=True)
def alone(monkeypatch: pytest.MonkeyPatch):
    for variable in VARIABLES:
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr(sys, "argv", sys.argv[:1])
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def test_train_example_learns_in_one_process(tmp_path: Path, capsys):
    run(tmp_path, "train.py")
    assert re.fullmatch(r"1 ranks, test accuracy 9\d\.\d%\n", capsys.readouterr().out)


def test_train_example_learns_on_two_ranks(tmp_path: Path):
    ended = run_ranks(run, 2, tmp_path, "train.py")
    assert_fine(ended)
    accuracy = re.search(r"2 ranks, test accuracy ([\d.]+)%", ended[0].output)
    assert accuracy is not None
    assert float(accuracy[1]) > 90


def test_cifar_example_learns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys):
    monkeypatch.chdir(tmp_path)
    generate_downloads(monkeypatch)
    run(tmp_path, "cifar100_local_sgd.py", "12")
    accuracy = re.search(r"test accuracy ([\d.]+)% after 12 epochs", capsys.readouterr().out)
    assert accuracy is not None
    assert float(accuracy[1]) > 40


# MNIST


def bars(folder: Path) -> IDXSet:
    """Write a data set in MNIST's format, in which the position of a bright bar gives the class."""
    random = np.random.default_rng(0)
    contents = []
    for count in (640, 100):
        labels = random.integers(0, 10, count)
        images = random.integers(0, 50, (count, 28, 28))
        for image, label in zip(images, labels, strict=True):
            image[2 * label + 2 : 2 * label + 6] += 200
        contents += [idx(images), idx(labels)]
    names = MNIST.published.files
    files = []
    for file, content in zip(names, contents, strict=True):
        made, packed = published(file.name, content)
        (folder / file.name).write_bytes(packed)
        files.append(made)
    return IDXSet(name="bars", files=tuple(files), subfolders=(".",), mean=0.1, deviation=0.2)


def run_on_bars(out: Path, *arguments: str) -> None:
    folder = out / f"data-{os.environ.get('RANK', 0)}"
    folder.mkdir()
    MNIST.published = bars(folder)
    for name, slurm in (("RANK", "SLURM_PROCID"), ("WORLD_SIZE", "SLURM_STEP_NUM_TASKS")):
        if name in os.environ:  # As under srun.
            os.environ[slurm] = os.environ.pop(name)
    run(out, "mnist_cnn.py", "--data-dir", str(folder), *arguments)


def test_mnist_cnn_runs_in_one_process(tmp_path: Path, capsys, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(MNIST, "published", MNIST.published)
    run_on_bars(tmp_path, "--epochs", "2")
    assert re.search(r"epoch 2: loss [\d.]+\n1 ranks, test accuracy", capsys.readouterr().out)


def test_mnist_cnn_learns_on_two_ranks(tmp_path: Path):
    arguments = ("--epochs", "3", "--method", "LocalSGD")
    ended = run_ranks(run_on_bars, 2, tmp_path, *arguments)
    assert_fine(ended)
    accuracy = re.search(r"2 ranks, test accuracy ([\d.]+)%", ended[0].output)
    assert accuracy is not None
    assert float(accuracy[1]) > 80
    assert ended[1].output == ""


def test_mnist_cnn_exits_with_an_error_that_names_the_missing_data_file(tmp_path: Path):
    with pytest.raises(SystemExit) as caught:
        run(tmp_path, "mnist_cnn.py", "--data-dir", str(tmp_path))
    assert re.match(r"mnist_cnn\.py: .*train-images-idx3-ubyte", str(caught.value))


# The Transformer


def test_transformer_on_two_ranks_resumes_from_its_checkpoint(tmp_path: Path):
    (tmp_path / "text").write_text(TEXT)
    arguments = ["--text", str(tmp_path / "text"), "--length", "16"]
    lines = [
        [*arguments, "--checkpoint", str(tmp_path / name), "--steps", steps]
        for name, steps in (("whole", "24"), ("parts", "11"), ("parts", "13"))
    ]
    ended = run_ranks(run_in_turn, 2, tmp_path, "transformer.py", *lines)
    assert_fine(ended)
    whole, _, resumed = re.findall(r"2 ranks, last loss ([\d.]+)", ended[0].output)
    assert float(whole) < 2.9
    assert whole == resumed, "interrupted or not"
    held = [torch.load(tmp_path / f"{name}.1.pt")["optimizer"] for name in ("whole", "parts")]
    whole, parts = (read_state(part["nodes"][1].numpy().tobytes()) for part in held)
    for name, parameter in whole.parameters.items():
        assert torch.equal(parameter, parts.parameters[name])


def test_transformer_runs_in_one_process_and_rejects_bad_text_files(tmp_path: Path, capsys):
    (tmp_path / "text").write_text(TEXT)
    text = ["--text", str(tmp_path / "text")]
    run(tmp_path, "transformer.py", *text, "--steps", "2", "--length", "16", "--method", "SGD")
    assert "1 ranks, last loss" in capsys.readouterr().out
    with pytest.raises(SystemExit, match="file nowhere not found; pass a text file to --text"):
        run(tmp_path, "transformer.py", "--text", "nowhere")
    with pytest.raises(SystemExit, match="2520 characters; use a longer text"):
        run(tmp_path, "transformer.py", *text, "--length", "400")
