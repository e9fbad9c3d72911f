"""Saved work notices an edit behind any form of import, including Python 3.15's lazy ones."""

import subprocess
import sys
from pathlib import Path

import pytest

import offbeat
from offbeat.methods import AsyncSGD
from offbeat.system.pickling import Pickler

needs_lazy = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")

PROGRAM = """
import torch
from offbeat.problems import Split, Supervised
{lazy}import torch.nn.functional as F
{lazy}{imports}
{optional}

def loss(outputs, targets):
    value = F.mse_loss(outputs, targets)
    if value < 0:
        not_installed.report(value)
    return {scale}(value) if value < 0.3 else value

rows = torch.linspace(0, 1, 96).reshape(32, 3)
data = Split(rows, rows)
problem = Supervised(
    model_factory=lambda: torch.nn.Linear(3, 3),
    train=data, test=data, loss_function=loss, batch_size=4,
)
"""
IMPORTS = {
    "scale": "from helpers.late import scale",
    "late.scale": "from helpers import late",
    "helpers.late.scale": "import helpers.late",
    "helpers.front.scale": "import helpers.front",
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("helpers").mkdir()
    yield
    forget_helpers()


def forget_helpers():
    for name in ("helpers", "helpers.front", "helpers.late"):
        sys.modules.pop(name, None)


def load(name, lazy, factor):
    """Run the program as a new process would."""
    forget_helpers()
    Path("helpers/late.py").write_text(f"def scale(value): return {factor} * value")
    Path("helpers/front.py").write_text(f"{lazy}from helpers.late import scale")
    optional = "lazy import not_installed" if lazy else ""
    source = PROGRAM.format(lazy=lazy, imports=IMPORTS[name], optional=optional, scale=name)
    exec(source, namespace := {"__name__": "__main__"})
    return namespace["problem"]


def sweep(problem, directory):
    over = {"cluster.workers": [2]}
    budget = offbeat.Budget(samples=256)
    return offbeat.run_sweep(AsyncSGD(), problem, over=over, budget=budget, directory=directory)


@pytest.mark.parametrize("lazy", ["", pytest.param("lazy ", marks=needs_lazy)])
@pytest.mark.parametrize("name", IMPORTS)
def test_only_an_edit_of_the_imported_module_changes_a_sweep(name, lazy):
    (row,) = sweep(load(name, lazy, 2), "saved")
    assert sweep(load(name, "", 2), None)[0].loss == row.loss
    assert sweep(load(name, lazy, 2), "saved")[0].loss == row.loss
    with pytest.raises(ValueError, match=r"late\.py.* changed"):
        sweep(load(name, lazy, 0.5), "saved")


@needs_lazy
@pytest.mark.slow
def test_worker_processes_run_a_function_that_names_a_missing_import():
    problem = load("scale", "lazy ", 2)
    settings = {"over": {"cluster.workers": [1, 2]}, "budget": offbeat.Budget(samples=64)}
    rows = offbeat.run_sweep(AsyncSGD(), problem, jobs=2, **settings)
    expected = offbeat.run_sweep(AsyncSGD(), load("scale", "", 2), jobs=1, **settings)
    assert [row.loss for row in rows] == [row.loss for row in expected]


def call_in_new_process(imports, expression):
    """Send a function that evaluates `expression` only on request, and return what it prints."""
    source = f"{imports}\ndef function(evaluate): return {expression} if evaluate else 'unused'"
    exec(source, namespace := {"__name__": "cell"})
    with open("function.pickle", "wb") as file:
        Pickler(file).dump(namespace["function"])
    program = "import pickle; f = pickle.load(open('function.pickle', 'rb'))\n"
    program += "print(f(False)); print(f(True))"
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)


@needs_lazy
@pytest.mark.slow
@pytest.mark.parametrize(
    ("imports", "name", "error"),
    [
        ("lazy import absent", "absent", "No module named 'absent'"),
        ("lazy import absent.part", "absent.part", "No module named 'absent'"),
        ("lazy import absent.part as part", "part", "No module named 'absent'"),
        ("lazy from json import absent", "absent", "cannot import name 'absent' from 'json'"),
        ("lazy import broken", "broken", "OSError: no driver"),
    ],
)
def test_a_failed_import_raises_in_a_worker_only_when_it_is_used(imports, name, error):
    Path("broken.py").write_text("raise OSError('no driver')")
    done = call_in_new_process(imports, name)
    assert done.stdout == "unused\n"
    assert error in done.stderr.splitlines()[-1]


@needs_lazy
@pytest.mark.slow
def test_a_worker_gets_the_lazy_submodules_of_a_library():
    imports = "lazy import xml.dom.pulldom\nlazy import wsgiref.headers"
    done = call_in_new_process(imports, "xml.dom.pulldom.COMMENT + wsgiref.headers.__name__")
    assert done.stdout == "unused\nCOMMENTwsgiref.headers\n", done.stderr
