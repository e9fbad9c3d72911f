"""Give keys to the runs of a sweep or comparison of release 0.21, which found them by their names.

Such a directory does not say which code and data each run had, nor all settings of a trial. So the
keys have what it does say, and a call looks for them after its own. No file of a run changes. If
the process is killed before it has replaced the manifest, the next call migrates again.
"""

from __future__ import annotations

import json
import re
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from ..util.errors import failure_of
from ..util.labels import file_name
from .grids import EARLIER_DATA_KEY, EVEN_HOLD_OUT_KEY, Manifest
from .kinds import read_error

FIRST_CONTINUED = "release 0.21"
EARLIER = "earlier"
"""The one input of such a key, the start of such a version, and an entry of the record."""
_CHECKSUM = re.compile(r"(?<=-)[0-9a-f]{8}\b")
_MAX_NAME_LENGTH = 149
"""A longer name of a sweep's cell may have been cut."""

Config = dict[str, Any]
Run = tuple[Path, str, Config, dict[str, str]]
"""A folder, with the kind, settings and inputs of its key."""
Cells = Mapping[str, Mapping[str, str]]
"""The values of the cells that a sweep's manifest lists, by name."""


def predates_store(manifest: Manifest) -> bool:
    """Return whether release 0.20 or an earlier one began a directory, which cannot continue."""
    return EVEN_HOLD_OUT_KEY in manifest


def remembered_values(manifest: Manifest) -> dict[str, Any]:
    """Return the values that later calls take from a manifest of release 0.21."""
    shared = manifest.get("experiment") or {}
    kept = {"evaluate_in_step": shared.get("evaluate_in_step"), "device": shared.get("device")}
    if EARLIER_DATA_KEY in manifest:
        kept |= {"data_version": _data_version(shared), "balances_in_turn": True}
    if "methods" not in manifest:
        return kept
    kept["seeds"] = manifest["seeds"]
    kept["probe_rate"] = manifest.get("first_rate", manifest["rates"][0])
    names = ["tune"] if "tuned" not in manifest else []
    if manifest["tune"] != "none":
        names += ["rates", "extend", "tune_for", "target", "tuning_seeds", "sampler_seed"]
    return kept | {name: manifest[name] for name in names if name in manifest}


def _data_version(config: Config) -> int:
    """Return the highest version that its runs may have. A config omits version 1."""
    problem = config.get("problem")
    name = str(problem.get("class_path") if isinstance(problem, dict) else "").rpartition(".")[2]
    arguments = problem.get("init_args", {}) if isinstance(problem, dict) else {}
    holds_out = name == "Supervised" and isinstance(arguments.get("validation"), float)
    version = config.get("data_version") or (
        1 if holds_out or name in ("CSV", "ImageFolder") else 5
    )
    return version if version < 3 else 5


def add_versions(record: dict[str, Any], names: Iterable[str], *, has_rows: bool) -> None:
    """Give a record of inputs its versions. `names` are those of the directory's rows or cells."""
    counts = Counter((each["name"], each["settings"], each["machine"]) for each in record["parts"])
    ambiguous = {(name, settings) for (name, settings, _), count in counts.items() if count > 1}
    marks = sorted({mark for name in names for mark in _CHECKSUM.findall(name)})
    for entry in record["parts"]:
        part = entry["name"], entry["settings"]
        # Otherwise, the entries of a part are those of several machines.
        text = repr((part, entry["state"] if part in ambiguous else None))
        entry.update(version=f"{EARLIER}-{zlib.crc32(text.encode()):08x}", marks=list(marks))
    names_by = "nothing" if not ambiguous else "row" if has_rows else "checksums"
    record[EARLIER] = {"names_by": names_by, "rows": record.pop("rows", {})}
    for probe in record.get("probes", ()):
        probe["inputs"] = {EARLIER: _tag(record, probe.pop("name"))}
        probe["numbers"].pop("seed", None)


def earlier_input(record: Mapping[str, Any], name: str, versions: Mapping[str, str]) -> str | None:
    """Return the input of the keys that a row or cell with this code and data may have."""
    if EARLIER not in record:
        return None
    entries = {entry["version"]: entry for entry in reversed(record["parts"])}
    earlier = {(e["name"], e["settings"]) for v, e in entries.items() if v.startswith(EARLIER)}
    rows = record[EARLIER]["rows"]
    for part, version in versions.items():
        entry = entries[version]
        if not version.startswith(EARLIER) and (part, entry["settings"]) in earlier:
            return None
        owners = [row for row in rows if rows[row].get(part, "") == entry["state"].get(part)]
        if owners and name not in owners and part in rows.get(name, ()):  # Rows were swapped.
            return None
    return _tag(record, name)


def _tag(record: Mapping[str, Any], name: str) -> str:
    """Return what tells runs with equal settings apart, if there are any."""
    checksums = " ".join(sorted(_CHECKSUM.findall(name)))
    return {"nothing": "", "row": name, "checksums": checksums}[record[EARLIER]["names_by"]]


def trial_settings(config: Mapping[str, Any]) -> Config:
    """Return the settings in the key of a trial, given those of a final run of its row."""
    optimizer = dict(config["optimizer"])
    optimizer["init_args"] = {**optimizer.get("init_args", {}), "lr": None}
    return {**config, "optimizer": optimizer, "seed": 0}


def trial_scores(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of the `Trial` that was saved in place of a curve."""
    names = ("loss", "accuracy", "value", "mode", "seconds_to_target")
    names += ("_has_rising_loss", "_initial_loss", "_has_statistics")
    return {name: saved[name] for name in names} | {"error": read_error(saved)}


def row_keys(manifest: Manifest) -> dict[str, tuple[Config, dict[str, str]]]:
    """Return the settings and inputs that the keys of each row's trials share."""
    shared = {"problem": manifest["experiment"]["problem"]}
    return {
        row["name"]: (
            trial_settings(shared | row["experiment"]),
            {EARLIER: _tag(manifest["inputs"], row["name"]), "target": manifest["target"]},
        )
        for row in manifest["rows"]
    }


def earlier_runs(
    directory: Path, manifest: Manifest, cells: Cells, read_config: Callable[[Path], Config]
) -> Iterator[Run]:
    """Yield the finished runs. Those that are damaged get no key, and train again."""
    for folder in directory.glob("screening/[!.]*/"):
        yield folder, "screening", {}, {EARLIER: "", "name": folder.name}
    rows = row_keys(manifest) if "methods" in manifest else {}
    by_folder = {file_name(name): name for name in rows}
    patterns = ("trials/[!.]*/cell.json", "[!.]*/run.json") if rows else ("cells/[!.]*/cell.json",)
    for path in (path for pattern in patterns for path in sorted(directory.glob(pattern))):
        folder = path.parent
        with suppress(ValueError, LookupError, TypeError, AttributeError):
            saved = json.loads(path.read_bytes())
            if saved.get("retry", failure_of(read_error(saved)).is_exception):
                continue
            if not rows:
                yield _cell(folder, read_config(folder), manifest, cells)
            elif path.name == "cell.json":
                config, inputs = rows[saved["label"]]
                point = folder.name.removeprefix(file_name(saved["label"]))
                yield folder, "trial", config, inputs | {"point": point}
            else:
                config = read_config(folder)
                numbered = {file_name(f"{name} seed {config['seed']}"): name for name in rows}
                row, inputs = rows[(by_folder | numbered)[folder.name]]
                config["evaluator"] = row["evaluator"]
                yield folder, "final", config, {EARLIER: inputs[EARLIER]}


def _cell(folder: Path, config: Config, manifest: Manifest, cells: Cells) -> Run:
    """Describe a sweep's cell. Raise LookupError if only chance could match it with a call's."""
    record, values = manifest["inputs"], cells.get(folder.name)
    name = folder.name if values is None else ",".join(f"{k}={v}" for k, v in values.items())
    is_cut = values is None and len(name) > _MAX_NAME_LENGTH
    if record[EARLIER]["names_by"] != "nothing" and (is_cut or re.search(r"at.0x", name)):
        raise LookupError(name)
    # A run saves the gradient backend that "auto" selected.
    swept = re.search(r"(?:^|,)evaluator=(\w+)", name)
    if swept or "evaluator" not in manifest["over"]:
        config["evaluator"] = swept[1] if swept else manifest["experiment"]["evaluator"]
    kind = "real cell" if manifest.get("real") else "cell"
    return folder, kind, config, {EARLIER: _tag(record, name)}
