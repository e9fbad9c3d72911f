"""`offbeat doctor`."""

import tomllib
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import pytest

from offbeat.cli import main
from offbeat.cli.commands.doctor import EXTENSIONS, PRIVATE_NAMES
from offbeat.methods import LocalSGD
from offbeat.testing.jobs import backend_for
from offbeat.util.torch_private import JOINABLES

RUNS = count()


@dataclass(frozen=True, kw_only=True)
class Unrepeatable(LocalSGD):
    family = "faulty"

    def model(self, nodes):
        return super().model(nodes) + 0.01 * next(RUNS)


@pytest.fixture
def without_optional_libraries(monkeypatch):
    """Skip the checks of optional libraries, whose imports take most of the command's time."""
    required = {"jsonargparse": PRIVATE_NAMES["jsonargparse"]}
    monkeypatch.setattr("offbeat.cli.commands.doctor.PRIVATE_NAMES", required)


@pytest.mark.slow
def test_doctor_finds_the_private_names_of_every_installed_library(monkeypatch, capsys):
    monkeypatch.setattr("offbeat.cli.commands.doctor.METHODS", {})
    assert main(["doctor"]) == 0
    assert "private names ok" in " ".join(capsys.readouterr().out.split())


@pytest.mark.usefixtures("without_optional_libraries")
def test_doctor_reports_versions_missing_private_names_and_unrepeatable_methods(
    monkeypatch, capsys
):
    methods = {"LocalSGD": LocalSGD, "Unrepeatable": Unrepeatable}
    monkeypatch.setattr("offbeat.cli.commands.doctor.METHODS", methods)
    monkeypatch.setitem(vars(JOINABLES), "name", "_renamed")
    assert main(["doctor"]) == 1
    output = " ".join(capsys.readouterr().out.split())
    assert output.count("offbeat needs") == 1
    assert "private names FAILED offbeat needs torch.distributed.algorithms.join" in output
    assert " torch 2." in output
    assert "local updates ok, 1 of 1 methods match faulty FAILED, 0 of 1 methods match" in output
    assert output.endswith("Paste this output into a bug report.")
    assert "jobs untested" in output
    assert "thread kernels ok" in output
    assert "real run ok" in output
    assert "typical models" not in output
    assert "Unrepeatable: the parameters on cpu differ from the CPU's by" in output


@pytest.mark.linux
@pytest.mark.usefixtures("without_optional_libraries")
def test_doctor_reports_its_launch_and_distribute_checks_and_rejects_a_single_rank(
    monkeypatch, capsys
):
    def check_job(method, device_type, ranks, *, launches, limit):
        assert (device_type, ranks) == ("cpu", 3)
        assert launches or method != "DeMo", "training hangs"

    monkeypatch.setattr("offbeat.cli.commands.doctor.METHODS", {})
    monkeypatch.setattr("offbeat.cli.commands.doctor.check_job", check_job)
    assert main(["doctor", "--ranks", "3"]) == 1
    output = " ".join(capsys.readouterr().out.split())
    assert "private names ok" in output
    assert "launch ok, DeMo distribute FAILED, DeMo: training hangs" in output
    assert main(["doctor", "--ranks", "1"]) == 2
    assert "--ranks is 1; it must be 0 or at least 2" in capsys.readouterr().err


@pytest.mark.usefixtures("without_optional_libraries")
def test_doctor_finds_thread_kernels_without_effect(monkeypatch, capsys):
    monkeypatch.setattr("offbeat.cli.commands.doctor.METHODS", {})
    monkeypatch.setattr("offbeat.cli.commands.doctor.thread_kernels", nullcontext)
    assert main(["doctor"]) == 1
    assert "FAILED, dropout ignores the thread's generator" in capsys.readouterr().out


def test_ranks_that_share_a_gpu_use_gloo(monkeypatch):
    monkeypatch.setattr("torch.distributed.is_nccl_available", lambda: True)
    monkeypatch.setattr("torch.cuda.device_count", lambda: 2)
    assert [backend_for("cuda", ranks) for ranks in (2, 3)] == ["nccl", "gloo"]


def test_doctor_prints_versions_even_without_the_device(capsys):
    assert main(["doctor", "--device", "cuda:99"]) == 2
    printed = capsys.readouterr()
    assert printed.out.startswith("offbeat")
    assert "device 'cuda:99' cannot be used" in printed.err


def test_doctor_looks_for_every_extension_of_the_package():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    assert set(EXTENSIONS) == {ext["name"] for ext in project["tool"]["setuptools"]["ext-modules"]}
