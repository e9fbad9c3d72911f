"""Run a batch of simulations on a Ray node that shares no file system with this machine.

The driver sends a `UserCode` snapshot, from which the node imports the user's modules. The node
calls `run_remotely`, which returns the output files as bytes, and the driver calls `save_files`.
"""

from __future__ import annotations

import importlib.util
import linecache
import os
import sys
import tempfile
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.abc import MetaPathFinder, SourceLoader
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from ..experiments.identity.sent_variables import assign_variables
from ..runs.files import versions
from ..system.process_state import apply_torch_settings, torch_settings
from ..util.user_code import is_user_file
from .backends import BackendError
from .shared_globals import SharedGlobals
from .storage import atomic_folder
from .tasks import Batch

Files = dict[Path, dict[str, bytes]]
"""The contents of files, by cell folder and relative path."""


@dataclass(frozen=True)
class _Source(SourceLoader):
    """Loads a module under its original path, which saved runs and tracebacks refer to."""

    path: str
    content: bytes

    def get_filename(self, fullname: str) -> str:
        return self.path

    def get_data(self, path: str) -> bytes:
        return self.content if path == self.path else Path(path).read_bytes()


class UserCode(MetaPathFinder):
    """A snapshot of the imported pure-Python modules that are not installed libraries.

    It also has the default dtype and the precision flags that this code has set in PyTorch.
    """

    def __init__(self) -> None:
        self.versions = _release_versions()
        self.torch_settings = torch_settings()
        self.main = getattr(sys.modules["__main__"], "__file__", None)
        files = {
            name: file
            for name, module in list(sys.modules.items())
            if type(module) is ModuleType and (file := vars(module).get("__file__"))
        }
        # Skip whole packages that contain compiled extensions, which cannot be sent as source.
        skipped = {"offbeat", "__main__", "__mp_main__"} | {
            name.partition(".")[0]
            for name, file in files.items()
            if file.endswith(tuple(EXTENSION_SUFFIXES))
        }
        self.sources = {
            name: _Source(file, Path(file).read_bytes())
            for name, file in files.items()
            if name.partition(".")[0] not in skipped and is_user_file(file)
        }

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Find a module of the snapshot, or a parent package that is not in it."""
        if source := self.sources.get(fullname):
            spec = importlib.util.spec_from_file_location(fullname, source.path, loader=source)
            # A run records the syntax of its code, whose file this node may lack.
            linecache.lazycache(source.path, {"__name__": fullname, "__loader__": source})
        elif any(name.startswith(f"{fullname}.") for name in self.sources):
            spec = ModuleSpec(fullname, None, is_package=True)
        else:
            return None
        if spec is not None and spec.submodule_search_locations is not None:
            # Also search `sys.path`, where an uploaded working directory may have more submodules.
            parts = fullname.split(".")
            spec.submodule_search_locations += [os.path.join(p, *parts) for p in sys.path]
        return spec

    def install(self) -> None:
        """Make the modules importable in a worker process, replacing an older snapshot.

        Raises:
            BackendError: if the worker's libraries would give different results.
        """
        for name, version in _release_versions().items():
            if version != self.versions[name]:
                raise BackendError(
                    f"a Ray node has {name} {version}, but this machine has "
                    f"{self.versions[name]}; install the same version on every node"
                )
        apply_torch_settings(self.torch_settings)
        for older in [finder for finder in sys.meta_path if isinstance(finder, UserCode)]:
            if older.sources == self.sources:
                return
            sys.meta_path.remove(older)
            linecache.clearcache()
            for name in older.sources:
                sys.modules.pop(name, None)
        sys.meta_path.insert(0, self)
        # Create an empty `__main__` for the script's classes and functions, which arrive by value.
        sys.modules["__main__"] = ModuleType("__main__")
        sys.modules["__main__"].__file__ = self.main


def run_remotely(item: tuple[Batch, SharedGlobals]) -> tuple[list[Any], Files]:
    """Run a batch, and return its results with the files of its cells."""
    batch, shared = item
    assign_variables(shared)
    files: Files = {}

    @contextmanager
    def capture_files(folder: Path) -> Generator[Path]:
        with tempfile.TemporaryDirectory() as scratch:
            yield Path(scratch)
            paths = [path for path in Path(scratch).rglob("*") if path.is_file()]
            files[folder] = {p.relative_to(scratch).as_posix(): p.read_bytes() for p in paths}

    # Load the data first, so that a node that lacks it raises instead of saving a failed run.
    for experiment in batch.experiments[:1]:
        try:
            experiment.problem.data()
        except (OSError, ValueError, ImportError) as error:
            raise BackendError(
                f"a Ray node cannot load the data ({error}); copy it to every node, or use a "
                "relative path and upload it with --ray-working-dir"
            ) from error
    return batch.run(capture_files), files


def save_files(folder: Path, files: Mapping[str, bytes]) -> None:
    """Save a cell that `run_remotely` returned."""
    with atomic_folder(folder) as partial:
        for name, content in files.items():
            (partial / name).parent.mkdir(parents=True, exist_ok=True)
            (partial / name).write_bytes(content)


def _release_versions() -> dict[str, str]:
    # Drop a suffix such as "+cpu", because a CPU build of PyTorch can drive CUDA nodes.
    return {name: versions()[name].partition("+")[0] for name in ("offbeat", "torch")}
