"""Progress bars."""

import io
import os
import re
import sys
from contextlib import redirect_stderr
from functools import partial
from types import SimpleNamespace

import pytest

import offbeat
from offbeat.grid import tasks
from offbeat.methods import AsyncSGD
from offbeat.util import progress
from offbeat.util.notices import say
from offbeat.util.progress import progress_bar


@pytest.mark.linux
def test_a_terminal_without_a_size_shows_the_bar(monkeypatch):
    reader, writer = os.openpty()
    with open(writer, "w", encoding="utf-8") as terminal, open(reader, "rb", 0) as screen:
        assert os.get_terminal_size(writer) == (0, 0)
        monkeypatch.setattr("sys.stderr", terminal)
        with progress_bar("training", transient=True):
            pass
        print(file=terminal, flush=True)
        assert b"training:   0%" in screen.read(4096)


class Terminal(io.StringIO):
    def isatty(self):
        return True


SETTINGS = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}
simulate = partial(offbeat.simulate, AsyncSGD(), **SETTINGS)
CALLS = {
    "AsyncSGD": simulate,
    "sweep": partial(offbeat.run_sweep, AsyncSGD(), over={"seed": [0]}, **SETTINGS),
    "compare": partial(offbeat.compare_methods, [AsyncSGD()], tune="none", seeds=[0], **SETTINGS),
    "analyze": lambda **options: offbeat.analyze(
        simulate(progress=False), measures=["eigenvalues"], **options
    ),
}


def bars(work, stream=Terminal):
    """Return the labels of the bars that `work` draws, and what follows the last of them."""
    with redirect_stderr(stream()) as screen:
        work()
    text = screen.getvalue()
    return set(re.findall(r"(\w+): +\d+%\|", text)), text.rpartition("remaining")[2]


@pytest.fixture
def no_delay(monkeypatch):
    monkeypatch.setattr(progress, "DELAY_SECONDS", 0)


@pytest.mark.parametrize("label", CALLS)
def test_long_work_shows_a_bar_in_a_terminal_and_erases_it(label, no_delay):
    labels, rest = bars(CALLS[label])
    assert labels == {label}
    assert re.search(r"\r +\r", rest)
    assert not bars(partial(CALLS[label], progress=False))[0]


def test_short_work_a_callback_and_a_file_show_no_bar(monkeypatch):
    monkeypatch.setattr(progress, "DELAY_SECONDS", 1e6)
    assert bars(simulate) == (set(), "")
    monkeypatch.setattr(progress, "DELAY_SECONDS", 0)
    assert not bars(partial(simulate, progress=lambda row: None))[0]
    assert not bars(simulate, io.StringIO)[0]
    with redirect_stderr(SimpleNamespace(write=len, flush=list)):  # A logger without `isatty`.
        assert simulate().error is None


def test_a_notebook_shows_a_bar_but_a_worker_process_does_not(no_delay, monkeypatch):
    stream = type("OutStream", (io.StringIO,), {})
    monkeypatch.setitem(sys.modules, "ipykernel.iostream", SimpleNamespace(OutStream=stream))
    assert bars(simulate, stream)[0] == {"AsyncSGD"}
    monkeypatch.setattr("multiprocessing.parent_process", object)
    assert not bars(simulate, stream)[0]


def test_a_notice_erases_the_bar_first():
    with redirect_stderr(Terminal()) as shown, progress_bar("work", transient=True):
        say("notice")
    assert re.search(r"remaining\r +\roffbeat: notice\n", shown.getvalue())


def test_no_bar_is_added_to_one_that_is_open(no_delay):
    def nested():
        with progress_bar("outer"):
            simulate()

    assert bars(nested)[0] == {"outer"}


def test_the_remaining_time_comes_from_the_runs_that_train(monkeypatch, tmp_path):
    clock, statuses, simulate_group = SimpleNamespace(now=0), [], tasks.simulate_group
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))

    def slowly(*arguments, **options):
        clock.now += 50
        runs = simulate_group(*arguments, **options)
        clock.now += 50
        return runs

    monkeypatch.setattr(tasks, "simulate_group", slowly)
    for seeds in (3, 6):
        counter = progress.Counter(lambda _, text: statuses.append(text), 0, "run", log=False)
        over = {"seed": list(range(seeds))}
        offbeat.run_sweep(AsyncSGD(), over=over, directory=tmp_path, progress=counter, **SETTINGS)
    assert "? remaining, run 3 of 6: seed=2" in statuses
    assert "03:20 remaining, run 4 of 6: seed=3" in statuses


def test_a_file_gets_one_line_a_minute(monkeypatch, capsys):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(progress, "REPORT_SECONDS", 60)
    for choice in (None, False):
        with progress.count_runs(choice, "sweep", 5) as advance:
            for _ in range(5):
                clock.now += 30
                advance("cell")
    assert capsys.readouterr().err.splitlines() == [
        "offbeat: sweep: 2 of 5 runs done, about 01:30 remaining",
        "offbeat: sweep: 4 of 5 runs done, about 00:30 remaining",
    ]
