"""What a real run refuses, or warns of, where workers are spawned and polled with `select`."""

import dataclasses
import multiprocessing
import os
from types import SimpleNamespace

import pytest

from offbeat.cluster import Cluster
from offbeat.methods import AllReduceSGD, AsyncSGD
from offbeat.system import forks, open_files, platforms
from offbeat.system.workers import WorkerContext
from tests.support.real_runs import experiment
from tests.support.runtime import run_processes, spawning


@pytest.fixture
def macos(monkeypatch):
    monkeypatch.setattr(platforms, "sys", SimpleNamespace(platform="darwin"))


@pytest.mark.usefixtures("macos")
@pytest.mark.parametrize(("files", "processes"), [(256, 39), (65_536, 231)])
def test_more_processes_than_the_open_files_allow_are_refused(files, processes, monkeypatch):
    monkeypatch.setattr(open_files, "raise_file_limit", lambda: files)
    before = multiprocessing.active_children()
    with pytest.raises(ValueError, match=f"is {processes}, but .* allows {processes} processes"):
        run_processes(experiment(AsyncSGD(), processes))
    assert multiprocessing.active_children() == before


@pytest.mark.usefixtures("macos")
def test_gloo_is_refused():
    cluster = Cluster(workers=2, all_reduce="gloo")
    with pytest.raises(ValueError, match="all_reduce gloo requires Linux"):
        run_processes(dataclasses.replace(experiment(AllReduceSGD()), cluster=cluster))


@pytest.mark.usefixtures("macos")
def test_spawned_workers_that_exceed_the_memory_get_a_warning(monkeypatch):
    monkeypatch.setattr(spawning, "memory_available", lambda: 1.1e9)
    spawner = spawning.Spawner(experiment(AsyncSGD()))
    assert spawner.memory_warning(4) is None
    assert spawner.memory_warning(8).startswith("8 processes need at least 2.0 GB")
    spawner.end(0.0, lambda: None)


@pytest.mark.usefixtures("macos")
def test_the_time_for_imports_grows_with_the_workers_per_core(monkeypatch):
    monkeypatch.setattr(forks, "available_cores", lambda: 2)
    assert forks.import_timeout(9) == 5 * forks.import_timeout(2) > 0


class Fatal:
    """Ends the process that unpickles it."""

    def __reduce__(self):
        return os._exit, (3,)


@pytest.mark.slow
def test_starting_a_worker_returns_if_it_dies_before_it_has_read_large_arguments():
    process = WorkerContext().Process(target=print, args=(Fatal(), bytes(4 << 20)))
    process.start()
    process.join()
    assert process.exitcode == 3
