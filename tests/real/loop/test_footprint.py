"""The modules that a `distribute` script imports, and the calls that one of its steps makes."""

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch

import offbeat
from offbeat import methods
from offbeat.encoding import encode
from tests.support.leaks import folders_of

pytestmark = pytest.mark.slow

MAX_MODULES, MAX_CALLS, MAX_FILES = 259, 168, 40
SOURCE = Path(offbeat.__file__).parent
SCRIPT = """
import os, sys, torch, offbeat
from offbeat.encoding import decode
from offbeat.methods import AsyncSGD

model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with offbeat.distribute(model, optimizer, method=AsyncSGD()) as optimizer:
    model(torch.ones(2)).sum().backward()
    optimizer.step()
print(*sorted(name for name in sys.modules if name.startswith("offbeat")))
print(*(type(value).__name__ for value in decode(sys.stdin.buffer.read())))
print(os.getpid())
offbeat.distribute(model, optimizer, method=offbeat.methods.SGD())  # It is left open.
"""


@pytest.fixture(scope="module")
def script_output():
    state = encode([offbeat.compression.TopK(), methods.sgp.PushSum()])
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], input=state, stdout=subprocess.PIPE, check=True, timeout=300
    )
    return [line.split() for line in done.stdout.decode().splitlines()]


def test_a_script_imports_few_modules(script_output):
    modules = script_output[0]
    assert len(modules) <= MAX_MODULES, "\n".join(modules)
    unused = ("experiments", "cluster", "real.loop.elastic", "real.loop.ddp_group")
    assert not {f"offbeat.{name}" for name in (*unused, "methods.sgp")}.intersection(modules)


def test_the_state_of_a_method_that_was_not_imported_can_be_read(script_output):
    assert script_output[1] == ["TopK", "PushSum"]


def test_a_script_that_leaves_a_block_open_ends_and_leaves_no_file(script_output):
    assert not folders_of(*script_output[2])


def test_offbeat_methods_lazily_resolves_every_method_and_submodule():
    assert set(methods.__all__) == {"METHODS", "method_class", *methods.METHODS}
    assert set(methods.__all__) <= set(dir(methods))
    assert all(getattr(methods, name).__name__ == name for name in methods.METHODS)
    # Type checkers see only these imports.
    text = Path(methods.__file__).read_text()
    assert [name for name in methods.METHODS if f"import {name} as {name}\n" not in text] == []
    assert methods.staleness.__name__ == "offbeat.methods.staleness"
    for name in ("Missing", "sgp.PushSum", ""):
        assert not hasattr(methods, name)


def test_a_distributed_step_makes_a_bounded_number_of_python_calls():
    """Counts what `sys.setprofile` reports, which includes each resumption of a coroutine."""
    model, calls = torch.nn.Linear(2, 2), Counter()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def count(frame, event, _):
        file = Path(frame.f_code.co_filename)
        if event == "call" and file.is_relative_to(SOURCE):
            calls[str(file.relative_to(SOURCE))] += 1

    def step():
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()

    with offbeat.distribute(model, optimizer, method=methods.AsyncSGD()) as optimizer:
        for _ in range(3):
            step()
        # The whole step runs in this thread. The transport thread's timers are not counted.
        sys.setprofile(count)
        try:
            step()
        finally:
            sys.setprofile(None)
    assert calls["methods/async_sgd.py"] > 0
    listing = "\n".join(f"{number:3} {file}" for file, number in calls.most_common())
    assert calls.total() <= MAX_CALLS, listing
    assert len(calls) <= MAX_FILES, listing
