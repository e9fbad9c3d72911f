"""The "Example:" sections that `help()` shows are short, come before the arguments, and run."""

import inspect
import re
import textwrap

import pytest

import offbeat
from tests.support.workplace import enter_workplace

NAMES = [
    *("simulate", "run", "LiveSimulation", "Run", "Experiment", "Cluster", "Budget", "Method"),
    *("compare_methods", "run_sweep", "plot", "effect", "analyze"),
    *("problems.Supervised", "optim.shareable"),
]


def docstring(name):
    value = offbeat
    for part in name.split("."):
        value = getattr(value, part)
    return inspect.getdoc(value)


def example(name):
    section = re.search(r"^Example:\n((?: {4}.*\n?|\n)+)", docstring(name), re.MULTILINE)
    return textwrap.dedent(section[1]).strip()


@pytest.mark.parametrize("name", NAMES)
def test_an_example_is_short_and_precedes_the_arguments(name):
    assert len(example(name).splitlines()) <= 8
    assert name.rpartition(".")[2].lower() in example(name).lower()
    assert "Args:" not in docstring(name).partition("Example:")[0]


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_an_example_runs_by_itself(name, tmp_path, monkeypatch, capsys):
    enter_workplace(tmp_path, monkeypatch)
    exec(compile(example(name), f"example of {name}", "exec"), {"__name__": "docs"})
    assert "failed" not in capsys.readouterr().err
