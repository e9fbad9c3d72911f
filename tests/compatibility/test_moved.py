"""Released module paths are aliases of the current modules."""

import importlib
import importlib.util
import pickle
from pathlib import Path

import pytest

import offbeat
from offbeat.experiments import runs
from offbeat.tensors import vectors
from offbeat.transport.shm import queues
from offbeat.util.moved import MOVES, current_path


def test_importing_an_old_module_path_returns_the_moved_module():
    assert importlib.import_module("offbeat.runs") is runs
    assert runs.__spec__.name == "offbeat.experiments.runs"


def test_old_paths_resolve_as_attributes():
    assert offbeat.spectra.spectral_gap.__module__ == "offbeat.topology.spectra"
    assert offbeat.runtime.errors.RunError.__module__ == "offbeat.util.errors"
    with pytest.raises(AttributeError, match="no attribute 'missing'"):
        _ = offbeat.runtime.missing


def test_pickles_with_old_paths_load():
    assert pickle.loads(b"coffbeat.experiment\nBudget\n.") is offbeat.Budget


@pytest.mark.linux
def test_submodules_of_a_moved_package_import_under_their_old_paths():
    assert current_path("offbeat.runtime.loop.step.nodes") == "offbeat.distributed.step.nodes"
    assert current_path("offbeat.runtime.looped") == "offbeat.runtime.looped"
    from offbeat.runtime.loop import gradient_log  # It had moved within the folder before.

    assert gradient_log.replay_loop is offbeat.replay_loop
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("offbeat.runtime.loop.missing")


@pytest.mark.linux
def test_every_old_path_in_the_table_of_moved_modules_maps_to_an_existing_module():
    for old in MOVES:
        assert importlib.util.find_spec(current_path(old)), old


def test_no_old_module_path_still_exists_as_a_source_file():
    source = Path(offbeat.__file__).parents[1]
    for old in MOVES:
        path = source.joinpath(*old.split("."))
        assert not path.with_suffix(".py").exists()
        assert not (path / "__init__.py").exists()


@pytest.mark.linux
def test_both_c_extensions_are_in_use():
    """They are optional, so a stale module name would disable them without an error."""
    assert queues.AVAILABLE
    assert queues.FrameQueue.__module__ == "offbeat.transport.shm._queues"
    assert vectors._vectors.__name__ == "offbeat.tensors._vectors"
