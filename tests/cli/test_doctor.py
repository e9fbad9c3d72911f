"""`offbeat doctor`."""

import tomllib
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from offbeat.cli import main
from offbeat.cli.commands.doctor import EXTENSIONS
from offbeat.methods import LocalSGD

RUNS = count()


@dataclass(frozen=True, kw_only=True)
class Unrepeatable(LocalSGD):
    family = "faulty"

    def model(self, nodes):
        return super().model(nodes) + 0.01 * next(RUNS)


def test_doctor_prints_versions_and_names_the_methods_that_differ(monkeypatch, capsys):
    methods = {"LocalSGD": LocalSGD, "Unrepeatable": Unrepeatable}
    monkeypatch.setattr("offbeat.cli.commands.doctor.METHODS", methods)
    assert main(["doctor"]) == 1
    output = " ".join(capsys.readouterr().out.split())
    assert " torch 2." in output
    assert "local updates ok, 1 of 1 methods match faulty FAILED, 0 of 1 methods match" in output
    assert "Unrepeatable: the parameters on cpu differ from the CPU's by" in output


def test_doctor_prints_versions_even_without_the_device(capsys):
    assert main(["doctor", "--device", "cuda:99"]) == 2
    printed = capsys.readouterr()
    assert printed.out.startswith("offbeat")
    assert "device 'cuda:99' cannot be used" in printed.err


def test_doctor_looks_for_every_extension_of_the_package():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    assert set(EXTENSIONS) == {ext["name"] for ext in project["tool"]["setuptools"]["ext-modules"]}
