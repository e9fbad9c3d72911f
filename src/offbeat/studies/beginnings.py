"""Find the cells of a study that no longer begin as they did, so that they train again."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from ..simulator.kept_variables import keeping_variables
from ..simulator.probe import changed_beginning, probe
from ..simulator.probe_record import shares_probe
from ..util.files import write_text
from .cells import Cell, digest
from .runners import runner_named
from .schema import Settings, StudyError

BEGINNINGS_FILE = ".beginnings"
"""For cells that differ only in numbers, it has the numbers of one, and each probe that it gave."""


class Beginnings:
    """The probes of a study directory. `defaults` are its `directory_settings`."""

    def __init__(self, directory: Path, defaults: Settings) -> None:
        self._path = directory / BEGINNINGS_FILE
        self._defaults = defaults
        self._versions: dict[str, int] = {}
        self._saved: dict[str, Any] = {}
        if self._path.exists():
            try:
                self._saved = dict(json.loads(self._path.read_bytes()))
            except (ValueError, TypeError) as error:
                raise StudyError(f"{self._path} is corrupt; choose another directory") from error

    def key(self, cell: Cell) -> str:
        """Return `cell.key`, or another for each other way in which the cell has begun."""
        if cell.runner not in ("simulation", "processes"):
            return cell.key
        key = cell.key  # Its checksums come first, since training may change the user's variables.
        settings = cell.settings
        numbers = {name: each for name, each in settings.items() if shares_probe(name, repr(each))}
        kind = replace(cell, seed=0, settings=settings | dict.fromkeys(numbers)).settings_key
        if kind not in self._versions:
            saved = self._saved.setdefault(kind, {"numbers": numbers, "probes": []})
            self._versions[kind] = self._version(cell, saved)
        version = self._versions[kind]
        return digest([key, version]) if version else key

    def _version(self, cell: Cell, saved: dict[str, Any]) -> int:
        """Return the index of the saved probe that the cell matches, after adding a new one."""
        runner = runner_named(cell.runner)
        settings = cell.settings | saved["numbers"]
        experiment = runner.build(runner.with_defaults(settings, self._defaults))
        probes = saved["probes"]
        with keeping_variables(experiment):
            now = probe(experiment, is_saved=bool(probes))
            if now in probes:
                return probes.index(now)
            if now and (not probes or changed_beginning(probes[-1:], now, experiment)):
                probes.append(now)
                write_text(self._path, json.dumps(self._saved))
        return max(0, len(probes) - 1)
