"""The directories of sweeps and comparisons, whose version is in their manifest.

A step of `GRID` gets the manifest. The experiments in it follow `CONFIG`, so a changed default
needs no step here.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ..util.credentials import hide_in_command
from .configs import CONFIG
from .format import Format
from .text import earlier_encoding

Manifest = dict[str, Any]

EVEN_HOLD_OUT_KEY = "even_hold_out"
"""Marks a directory that 0.20 or an earlier release began, even if 0.21 continued it."""
EARLIER_DATA_KEY = "earlier_data"
"""Marks a directory of 0.21 or earlier. It has no data version 6, and balances shards in turn."""
_CONFIG_KEY = "config_format"


def manifest_header() -> dict[str, int]:
    """Return the entries with which a writer records the versions of a manifest."""
    return GRID.entry() | {_CONFIG_KEY: CONFIG.version}


def upgrade_manifest(manifest: Manifest, source: object) -> None:
    """Check and remove what `manifest_header` added, and upgrade the manifest."""
    GRID.read(manifest, source)
    version = CONFIG.check(manifest.pop(_CONFIG_KEY, None), source)
    rows = manifest["rows"] if isinstance(manifest.get("rows"), list) else []
    for holder in (manifest, *rows):
        if isinstance(holder, dict) and isinstance(holder.get("experiment"), dict):
            CONFIG.upgrade(version, holder["experiment"])


def upgrade_key(contents: dict[str, Any]) -> bool:
    """Upgrade the settings in the key file of a run. Return whether they needed it."""
    version = contents.get(_CONFIG_KEY)
    if type(version) is not int or version >= CONFIG.version or not contents["settings"]:
        return False
    CONFIG.upgrade(version, contents["settings"])
    return True


def _complete(manifest: Manifest) -> None:
    manifest.setdefault(_CONFIG_KEY, 1)


def was_target_given(target: str, manifest: Mapping[str, Any]) -> bool:
    """Return the column "target_given", which comparison.csv lacks up to release 0.9."""
    return target != "accuracy>=0.93" or manifest.get("tune_for") == "time"


def table_encoding(table: Path) -> str | None:
    """Return the encoding of a table, if not UTF-8. Release 0.1.0 wrote that of the locale."""
    manifest = table.with_name("sweep.yaml" if table.stem == "sweep" else "comparison.yaml")
    has_version = manifest.is_file() and manifest.read_bytes().startswith(b"format:")
    return None if has_version else earlier_encoding(table)


def _hide_credentials(saved: dict[str, Any]) -> None:
    """Up to release 0.21, the script's command was saved with some credentials."""
    words = shlex.split(saved["--script"])
    hidden = hide_in_command(words)
    if hidden != words:
        saved["--script"] = shlex.join(hidden)


def _mark_hold_out(manifest: Manifest) -> None:
    manifest[EVEN_HOLD_OUT_KEY] = True


def _mark_earlier_data(manifest: Manifest) -> None:
    """Its experiment cannot say so, since trials and varied settings may have other data."""
    manifest[EARLIER_DATA_KEY] = True


GRID = Format(version=4, steps={2: _complete, 3: _mark_hold_out, 4: _mark_earlier_data})
SCRIPT_COMPARISON = Format(version=4, steps={4: _hide_credentials})
