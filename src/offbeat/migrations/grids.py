"""The directories of sweeps and comparisons, whose version is in their manifest.

A step of `GRID` gets the manifest. The experiments in it follow `CONFIG`, so a changed default
needs no step here.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ..util.credentials import hide_in_command
from .configs import CONFIG
from .format import Format
from .text import earlier_encoding

Manifest = dict[str, Any]

BACKWARD_KEY = "default_backward"
"""The `cluster.backward` of the runs that set none, in a directory of 0.19 or earlier."""
EVALUATIONS_KEY = "evaluations"
"""It is "frequent" in a directory of 0.19 or earlier, whose runs evaluated more often."""
MARGIN_RACE_KEY = "margin_race"
"""Marks a race of 0.19 or earlier. It began with six rates, and kept all near the leader."""
EVEN_HOLD_OUT_KEY = "even_hold_out"
"""Marks a directory of 0.20 or earlier, in which a `Supervised` holds out evenly spaced samples."""
EARLIER_DATA_KEY = "earlier_data"
"""Marks a directory of 0.21 or earlier. It has no data version 6, and balances shards in turn."""
_CONFIG_KEY = "config_format"
_TRAINED_PAST_TARGETS = re.compile(r"0\.[0-5]\.")
_STRIDED_STATISTICS = re.compile(r"0\.(\d|1[01])\.")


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


def _complete(manifest: Manifest) -> None:
    manifest.setdefault(_CONFIG_KEY, 1)
    manifest[BACKWARD_KEY] = 0.0  # Its experiment cannot say so, since the cluster may be varied.
    manifest[EVALUATIONS_KEY] = "frequent"
    manifest.pop("evaluation_version", None)
    if manifest.get("tune") == "race":
        manifest[MARGIN_RACE_KEY] = True
    seeds = manifest.get("seeds")
    if seeds and isinstance(seeds, list) and all(isinstance(seed, int) for seed in seeds):
        # Up to release 0.11, a comparison's tuning seeds followed from its final seeds.
        first = max(seeds) + 1000
        manifest.setdefault("tuning_seeds", list(range(first, first + max(3, len(seeds)))))
        manifest.setdefault("sampler_seed", seeds[0])


def with_rows(
    saved: Mapping[str, Any],
    requested: Mapping[str, Any],
    tried: Mapping[str, Sequence[float]],
    varying: Sequence[str],
    configs: Mapping[str, Any],
) -> Manifest:
    """Complete a comparison's manifest of release 0.11 or earlier, which has no "rows".

    A row without a final run gets no record. Only the manifest's "experiment" can verify it.

    Args:
        requested: the manifest of the call that continues it.
        tried: the learning rates in its tables, by row. The manifest sorted the rows by name.
        varying: the varied settings in its tables.
        configs: the settings of a final run, by row.
    """
    grids = {row["name"]: row["rates"] for row in requested["rows"]}
    if sorted(grids) != saved["methods"] or requested["rates"] != saved["rates"]:
        grids = tried if saved.get("tune") == "grid" else {}
    rows = [
        {"name": name, "rates": list(grids.get(name, ())), "experiment": config}
        for name, config in configs.items()
    ]
    return {
        **saved,
        "methods": list(tried) if sorted(tried) == saved["methods"] else saved["methods"],
        "rows": rows,
        "varying": list(varying) if tried else requested["varying"],
    }


def complete_trial(result: Mapping[str, Any]) -> dict[str, Any]:
    """Return a tuning trial's result with the fields that later releases added."""
    of_start = {"_has_rising_loss": False, "_initial_loss": math.nan, "_has_statistics": False}
    return {"settings": (), "_first_loss": math.nan, **of_start, **result}


def was_target_given(target: str, manifest: Mapping[str, Any]) -> bool:
    """Return the column "target_given", which comparison.csv lacks up to release 0.9."""
    return target != "accuracy>=0.93" or manifest.get("tune_for") == "time"


def table_encoding(table: Path) -> str | None:
    """Return the encoding of a table, if not UTF-8. Release 0.1.0 wrote that of the locale."""
    manifest = table.with_name("sweep.yaml" if table.stem == "sweep" else "comparison.yaml")
    has_version = manifest.is_file() and manifest.read_bytes().startswith(b"format:")
    return None if has_version else earlier_encoding(table)


def has_plain_values(manifest: Mapping[str, Any]) -> bool:
    """Return whether swept arrays become Python numbers, as they did not up to release 0.17.

    A new directory has an empty manifest.
    """
    return not manifest or "plain_values" in (manifest.get("inputs") or {})


def trained_past_targets(release: object) -> bool:
    """Return whether a release's final model was not the one that met the budget's target."""
    return bool(_TRAINED_PAST_TARGETS.match(str(release)))


def had_strided_statistics(release: object) -> bool:
    """Return whether a release estimated batch norm from evenly spaced samples of a `Split`."""
    return bool(_STRIDED_STATISTICS.match(str(release)))


def _hide_credentials(saved: dict[str, Any]) -> None:
    """Up to release 0.20, the script's command was saved with some credentials."""
    words = shlex.split(saved["--script"])
    hidden = hide_in_command(words)
    if hidden != words:
        saved["--script"] = shlex.join(hidden)


def _mark_hold_out(manifest: Manifest) -> None:
    """Its `data_version` may be that of runs that hold nothing out, unlike its trials."""
    manifest[EVEN_HOLD_OUT_KEY] = True


def _mark_earlier_data(manifest: Manifest) -> None:
    """Its experiment cannot say so, since trials and varied settings may have other data."""
    manifest[EARLIER_DATA_KEY] = True


GRID = Format(version=4, steps={2: _complete, 3: _mark_hold_out, 4: _mark_earlier_data})
SCRIPT_COMPARISON = Format(version=3, steps={3: _hide_credentials})
