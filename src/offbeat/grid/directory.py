"""Open the directory of a sweep or comparison for one call.

Its manifest describes the latest call, for readers. It also has the record of inputs, and the
values that later calls take if they leave them open. It does not decide which runs are reused.
"""

from __future__ import annotations

import shutil
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from ..experiments.config_diff import without_addresses
from ..experiments.identity.input_record import InputRecord, has_same_data, record_inputs
from ..experiments.identity.inputs import advice_on_joining
from ..experiments.identity.other_machines import (
    Uncheckable,
    output_warning,
    processor,
    thread_changes,
    version_changes,
)
from ..migrations.grids import manifest_header
from ..migrations.inputs import current_record
from ..migrations.store import (
    EARLIER,
    FIRST_CONTINUED,
    add_versions,
    earlier_runs,
    predates_store,
    remembered_values,
)
from ..runs.files import versions
from ..runs.locks import lock_grid_directory
from ..system.forks import exit_if_importing_main
from ..system.shell import path_literal
from ..textio import yaml12
from ..util.files import content_names, is_read_only, write_text
from ..util.notices import say
from ..util.userfile import map_strings
from .cell_names import COMPARISON_MANIFEST, MANIFEST, current_cells
from .executor import Executor
from .inputs import CallInputs, Variant
from .key import Key
from .manifest import REMEMBERED_KEY, config_changes, first_change, read_document, read_run_config
from .savable import require_savable
from .store import Store, checkpoint_folders, saved_keys
from .tasks import Task

_TABLES = ("sweep.csv", "comparison.csv", "grid.csv", "replacing.txt")
_OF_DIRECTORY = (REMEMBERED_KEY, "versions", "inputs")
"""The entries of a manifest that do not describe a call."""


def remembered_in(path: Path | None) -> dict[str, Any]:
    """Return the values that the directory of the manifest at `path` remembers, if any.

    Raises:
        ValueError: if the manifest is damaged, or the directory is too old to continue.
    """
    saved = {} if path is None else _read_saved(path)
    if not saved or REMEMBERED_KEY in saved:
        return dict(saved.get(REMEMBERED_KEY, {}))
    with _reading(path):
        return remembered_values(saved)


def _read_saved(path: Path) -> dict[str, Any]:
    """Return a manifest, or {} if there is no work to protect, so that anything may change."""
    directory = path.parent
    saved = read_document(path) if path.is_file() else {}
    has_only_tables = not saved and (directory / "comparison.csv").is_file()
    if predates_store(saved) or (has_only_tables and path.name != MANIFEST):
        cause = f"was begun before {FIRST_CONTINUED}" if saved else f"has no {path.name}"
        raise ValueError(
            f"{directory} {cause}, so it cannot be continued; compare_runs and plot still read "
            f"it. To train, {_advice_on_directory(directory)}"
        )
    has_work = any(saved_keys(directory)) or checkpoint_folders(directory)
    return saved if has_work or REMEMBERED_KEY not in saved else {}


@contextmanager
def _reading(path: Path | None) -> Generator[None]:
    try:
        yield
    except (LookupError, TypeError, AttributeError) as error:
        raise ValueError(
            f"cannot read {path}: it is incomplete; choose another directory"
        ) from error


class Directory:
    """An open directory. Create one with `open_directory`, and call `check` before `show`.

    Attributes:
        saved: the manifest from before this call, or {}.
        identities: that of each variant.
    """

    def __init__(self, path: Path, variants: Sequence[Variant], *, real: bool) -> None:
        self.path = path
        self.saved = saved = _read_saved(path)
        if real and saved:
            self._require_same_libraries()
        with _reading(path):
            self._is_migrated = bool(saved) and REMEMBERED_KEY not in saved
            self.store = Store(path.parent, self._migrate() if self._is_migrated else ())
            self._record = self._used(saved["inputs"]) if saved else record_inputs([])
        self._experiments = [variant.experiment for variant in variants]
        require_savable(self._experiments)
        self._inputs = CallInputs(self._record, variants)
        self._refuse(self._inputs.change)
        self.identities = self._inputs.identities
        self._versions = saved.get("versions") or versions()
        self._shown = saved
        self._is_showing = False

    def _migrate(self) -> Iterator[tuple[Path, dict[str, Any]]]:
        saved, directory = self.saved, self.path.parent
        cells = current_cells(directory) if self.path.name == MANIFEST else {}
        names = [row["name"] for row in saved.get("rows", ())]
        names += [text for values in cells.values() for text in values.values()]
        names += [folder.name for folder in directory.glob("cells/*/")]
        saved["inputs"] = current_record(saved["inputs"])
        add_versions(saved["inputs"], names, has_rows=not cells)
        for folder, kind, config, inputs in earlier_runs(directory, saved, cells, read_run_config):
            yield folder, Key(kind, config, inputs).contents(str(saved["versions"]["offbeat"]))

    def _used(self, record: InputRecord) -> InputRecord:
        """Drop the code and data that no run has, so that what only raised can be corrected."""
        used = self.store.used_inputs()
        if checkpoint_folders(self.path.parent) and not self._is_migrated:
            return record
        parts = [
            e for e in record["parts"] if used & {e["version"], e["version"].partition("-")[0]}
        ]
        has_probes = EARLIER in used or not self._is_migrated
        return record | {"parts": parts, "probes": record.get("probes", []) if has_probes else []}

    def check(self, executor: Executor) -> bool:
        """Check the runs that the store has loaded. Return False if it has dropped any.

        Raises:
            ValueError: if the first steps of training show an edit.
        """
        loaded = self.store.loaded
        if kept := executor.check_releases():
            for name in (self.path.name, *_TABLES):  # With these, the earlier runs still open.
                with suppress(FileNotFoundError):
                    shutil.copy(self.path.with_name(name), kept)
            self._inputs.record["probes"] = self._record["probes"] = []
            self._versions = versions()
        self._refuse(self._inputs.check_probes())
        self._say_versions()
        return self.store.loaded == loaded

    def show(
        self,
        executor: Executor,
        manifest: Mapping[str, Any],
        tasks: Sequence[Task[Any]],
        undecided: Iterable[Path] = (),
    ) -> bool:
        """Make this the call that readers see. Return whether its tables have to be written.

        At every moment, each folder that the manifest lists has the right run or none.

        Args:
            tasks: those whose runs the readers need.
            undecided: the folders of further runs, whose settings are not known yet.
        """
        if self.store.is_read_only:
            return False
        undecided = list(undecided)
        trains = bool(undecided) or any(self.store.load(task) is None for task in tasks)
        is_stale = executor.make_room(tasks, undecided) or trains
        # A call that trains nothing leaves no trace of its machine.
        inputs = self._inputs.record if trains or self._is_showing else self._record
        document = {**manifest, "versions": self._versions, "inputs": inputs}
        is_stale |= _call_in(document) != _call_in(self._shown)
        for name in _TABLES if is_stale and not self._is_showing else ():
            self.path.with_name(name).unlink(missing_ok=True)
        for folder in checkpoint_folders(self.path.parent) if self._is_migrated else ():
            shutil.rmtree(folder, ignore_errors=True)  # Their names do not tell their settings.
        if _in_any_process(document) != _in_any_process(self._shown):
            write_text(self.path, yaml12.dump(manifest_header() | document))
        self._shown = document
        self._is_showing |= trains
        self._is_migrated = False
        executor.place(tasks)
        return is_stale

    def difference(self, config: Mapping[str, Any], free: Sequence[str]) -> str:
        """Describe how shared settings differ from those of the latest call, or return ""."""
        if "experiment" not in self.saved:
            return ""
        changes = config_changes(self.saved["experiment"], config, free)
        return first_change(changes) if changes else ""

    def _refuse(self, change: str | None) -> None:
        directory = self.path.parent
        if isinstance(change, Uncheckable):
            raise ValueError(
                f"{directory} cannot be checked on this machine, because {change}. Continue on the "
                f"machine that saved it. Or {_advice_on_directory(directory)}; train only new "
                "seeds there, and combine both with compare_runs"
            )
        if not change:
            return
        advice = "choose another directory"
        if "methods" in self.saved and has_same_data(self._record, self._experiments):
            advice += f". {advice_on_joining(directory)}"
            if _has_selection(directory):
                advice += (
                    f". To skip the tuning, add tuned={path_literal(directory)} (--tuned), but "
                    "that keeps the values that were selected for the old code"
                )
        raise ValueError(f"{directory} contains a {self.path.stem} from before {change}; {advice}")

    def _require_same_libraries(self) -> None:
        current = {name: value for name, value in versions().items() if name != "offbeat"}
        if libraries := version_changes(self.saved.get("versions") or {}, current):
            raise ValueError(
                f"{self.path.parent} contains a sweep from {', '.join(libraries)}, whose timing "
                "would not be comparable with that of new real runs; choose another directory"
            )

    def _say_versions(self) -> None:
        """Give one notice if another machine or another release started the directory."""
        before, now = self._record["parts"], self._inputs.record["parts"]
        saved = {**self._versions, "processor": self._record.get("processor")}
        changes = version_changes(saved, versions() | {"processor": processor()})
        changes = changes or thread_changes(before, now)
        if warning := output_warning(before, now):
            changes = changes or ["another machine"]
        if changes:
            say(
                f"{self.path.parent} was started with {', '.join(changes)}; finished runs are "
                f"kept, and any others train here, where rounding and random numbers may differ"
                f"{warning}"
            )


@contextmanager
def open_directory(
    path: Path, variants: Sequence[Variant], *, real: bool = False
) -> Generator[Directory]:
    """Lock the directory of the manifest at `path`, and compare the checksums of the `variants`.

    Messages use the file's stem, such as "sweep", for the kind of work. A read-only directory is
    only checked, so that finished work can be repeated from it.

    Raises:
        ValueError: if it is in use, has runs from before an edit, or cannot hold the runs.
    """
    with ExitStack() as locked:
        try:
            if not (path.exists() and is_read_only(path.parent)):
                locked.enter_context(lock_grid_directory(path, path.stem))
        except ValueError:
            exit_if_importing_main()  # Then the cause is a script without a `__main__` guard.
            raise
        try:
            yield Directory(path, variants, real=real)
        except Exception:
            if content_names(path.parent) <= {path.name, *_TABLES} and not _read_saved(path):
                for name in (*_TABLES, path.name):  # A call that cannot begin leaves nothing.
                    path.with_name(name).unlink(missing_ok=True)
            raise


def _call_in(manifest: Mapping[str, Any]) -> dict[str, Any]:
    return _in_any_process({k: v for k, v in manifest.items() if k not in _OF_DIRECTORY})


def _in_any_process(manifest: dict[str, Any]) -> dict[str, Any]:
    return map_strings(without_addresses, manifest)


def _has_selection(directory: Path) -> bool:
    """Return whether a directory has a comparison whose learning rates can be passed on."""
    with suppress(ValueError):  # It has no manifest.
        if "tuned" in read_document(directory / COMPARISON_MANIFEST):
            return True
    return (directory / "grid.csv").is_file() and any(directory.glob("*/run.json"))


def _advice_on_directory(directory: Path) -> str:
    if _has_selection(directory):
        tuned = path_literal(directory)
        return f"choose another directory, and add tuned={tuned} (--tuned) to skip the tuning"
    return "choose another directory"
