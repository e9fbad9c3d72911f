"""The key by which a run is found: its settings, and the versions of its code and data.

Labels and folder names are no part of it. Each saved run has its key in the file key.json.
"""

from __future__ import annotations

import functools
import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from ..experiments.config_diff import settings, without_addresses, without_folders
from ..experiments.description import _canonical
from ..migrations.grids import manifest_header, upgrade_key
from ..migrations.store import EARLIER
from ..util.files import write_text
from ..util.version import __version__

KEY_FILE = "key.json"


@dataclass(frozen=True, eq=False)
class Key:
    """All that determines a result.

    Args:
        kind: what is saved of the run, such as "trial" or "final".
        settings: the config of its experiment.
        inputs: the version of each part of the experiment that has code or data of the user's.
    """

    kind: str
    settings: Mapping[str, Any]
    inputs: Mapping[str, Any]

    @functools.cached_property
    def digest(self) -> str:
        """It is equal in every process. To change it, add a step to `GRID` that rewrites keys."""
        flat = settings(_canonical(without_folders(dict(self.settings))))
        text = without_addresses(_normalized([self.kind, flat, self.inputs]))
        return hashlib.sha256(text.encode()).hexdigest()[:20]

    def describes(self, config: Mapping[str, Any]) -> bool:
        """Return whether a saved run has these settings. The user may have trained it further."""
        # A run saves the gradient backend that "auto" selected.
        requested = {**config, "evaluator": self.settings["evaluator"]}
        return replace(self, settings=requested).digest == self.digest

    def contents(self, release: str = __version__) -> dict[str, Any]:
        """Return the contents of the key file of a result that this `release` of offbeat gives."""
        head = {"digest": self.digest, "release": release, "kind": self.kind}
        return manifest_header() | head | {"inputs": self.inputs, "settings": self.settings}


class Identity(NamedTuple):
    """The code and data of a row of a comparison, or of a cell of a sweep.

    Args:
        versions: the `Key.inputs` of its runs.
        problem: their `Task.problem_key`.
        earlier: what stands for them in migrated keys, if an earlier release may have had its runs.
    """

    versions: Mapping[str, str]
    problem: str
    earlier: str | None

    def earlier_keys(self, kind: str, config: Mapping[str, Any], **more: str) -> list[Key]:
        """Return the key that the migration gave to such a run, if there can be one."""
        return [] if self.earlier is None else [Key(kind, config, {EARLIER: self.earlier, **more})]


def write_key(folder: Path, contents: Mapping[str, Any]) -> None:
    write_text(folder / KEY_FILE, json.dumps(contents, default=str) + "\n")


def read_key(folder: Path) -> dict[str, Any]:
    """Return the `Key.contents` of a folder's run, or {} if they are missing or damaged."""
    with suppress(OSError, ValueError):
        match saved := json.loads((folder / KEY_FILE).read_bytes()):
            case {"digest": str(), "release": str(), "inputs": dict(), "settings": dict()}:
                if upgrade_key(saved):
                    key = Key(saved["kind"], saved["settings"], saved["inputs"])
                    return key.contents(saved["release"])
                return saved
            case _:
                pass
    return {}


def _normalized(value: Any) -> Any:
    """Sort mappings, and write 1.0 as 1."""
    if isinstance(value, Mapping):
        return sorted(((str(key), _normalized(item)) for key, item in value.items()), key=repr)
    if isinstance(value, list):
        return list(map(_normalized, value))
    return int(value) if isinstance(value, float) and value.is_integer() else value
