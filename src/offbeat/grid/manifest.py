"""Keep a sweep or comparison from resuming in a directory that holds different results.

Its first run writes a manifest: a YAML file with the settings, the library versions, and checksums
of the inputs (the user's code and data). Later runs must match it, and lock it while they run.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, get_args

import yaml

from ..experiments.config_diff import (
    differing_beyond_addresses,
    differing_settings,
    format_setting,
    is_within,
    settings,
)
from ..experiments.description import _canonical
from ..experiments.experiment import Experiment
from ..experiments.inputs import Inputs, changed_inputs, inputs_of, say_unverified
from ..experiments.runs import versions
from ..problems.tasks.user_data import DataVersion
from ..textio import yaml12
from ..textio.text import read_text
from ..util.files import atomic_write, hold
from ..util.formats import format_entry, pop_format_version
from ..util.notices import say

Settings = Mapping[str, Any]


@contextmanager
def lock_manifest(
    path: Path, manifest: Settings, experiments: Iterable[Experiment]
) -> Generator[None]:
    """Write a manifest to `path` or check that the saved one matches, and lock it for the block.

    The library versions and the inputs of the `experiments` are added to it. Messages use the
    file's stem, such as "sweep", for the kind of run.

    Raises:
        ValueError: if the directory contains something else or is in use.
    """
    manifest, inputs = {**manifest, "versions": versions()}, inputs_of(experiments)
    has_inputs = True
    if path.exists():
        has_inputs = _require_same(path, manifest, inputs)
    else:
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path) as partial:
            partial.write_text(
                yaml12.dump({**format_entry("grid"), **manifest, "inputs": inputs}),
                encoding="utf-8",
            )
    with path.open("r+", encoding="utf-8") as file:
        if not hold(file.fileno()):
            raise ValueError(f"another process is running the {path.stem} in {path.parent}")
        if inputs and not has_inputs:  # Add the checksums that an old manifest lacks.
            file.seek(0, os.SEEK_END)
            file.write(f"\n{yaml12.dump({'inputs': inputs})}")
            file.flush()
        yield


def read_flat(path: Path) -> Settings:
    """Return the settings in a YAML file by their dotted names."""
    try:
        document = yaml12.load(read_text(path))
        if not isinstance(document, dict):
            raise ValueError("expected a mapping of settings")
        pop_format_version("grid", document, "it")
        return settings(_canonical(document))
    except (OSError, ValueError, AttributeError, yaml.YAMLError) as error:
        raise ValueError(f"cannot read {path}: {' '.join(str(error).split())}") from error


def with_saved_data_version(experiment: Experiment, path: Path) -> Experiment:
    """Return the experiment with the data version of the manifest at `path`, if there is one.

    The data version selects how data is split and encoded, which must not change on resuming.
    """
    if experiment.data_version is None or not path.is_file():
        return experiment
    saved = read_flat(path)
    version = saved.get("data_version") or saved.get("experiment.data_version")
    if version not in (None, *get_args(DataVersion)):
        raise ValueError(f"{path} has the unknown data_version {version!r}; upgrade offbeat")
    return experiment.with_data_version(version)


def changed_settings(folder: Path, config: Settings) -> str | None:
    """Describe how a saved run's experiment differs from `config`, if it does."""
    saved, requested = read_flat(folder / "experiment.yaml"), _flatten_as_saved(config)
    # A run saves the gradient backend that "auto" selected.
    names = [name for name in differing_beyond_addresses(saved, requested) if name != "evaluator"]
    return _describe_difference(saved, requested, names) if names else None


def _require_same(path: Path, manifest: Settings, inputs: Inputs) -> bool:
    """Raise ValueError if the saved manifest differs. Return whether it lists its inputs."""
    directory, kind, version_key = path.parent, path.stem, "versions.offbeat"
    saved, requested = read_flat(path), _flatten_as_saved(manifest)
    has_inputs = any(is_within(name, "inputs") for name in saved)
    find_differences = differing_beyond_addresses if has_inputs else differing_settings
    # Compare the settings first. The checksums and the offbeat version are handled below.
    changed_names = [
        name
        for name in find_differences(saved, requested)
        if name != version_key and not (is_within(name, "files") or is_within(name, "inputs"))
    ]
    old_inputs, change = _compare_inputs(saved, inputs, has_inputs)
    conflict = None
    if changed_names:
        conflict = f"a different {kind}: {_describe_difference(saved, requested, changed_names)}"
    elif change:
        conflict = f"a {kind} from before {change}"
    if conflict:
        raise ValueError(f"{directory} contains {conflict}; choose another directory")
    if not has_inputs:
        say_unverified(directory, inputs.keys() - old_inputs.keys())
    if saved.get(version_key) != requested[version_key]:
        say(
            f"{directory} was started with offbeat {format_setting(saved, version_key)}; "
            f"finished cells are kept, and any others run with {requested[version_key]}"
        )
    return has_inputs


def _compare_inputs(saved: Settings, inputs: Inputs, has_inputs: bool) -> tuple[Inputs, str | None]:
    """Return a manifest's checksums, and a description of the input that has changed, if any.

    Up to version 0.2.0, a manifest had "files" instead of "inputs", with checksums of only the
    source files that its settings name.
    """
    prefix = "inputs." if has_inputs else "files."
    old_inputs = {key.removeprefix(prefix): saved[key] for key in saved if key.startswith(prefix)}
    if has_inputs:
        return old_inputs, changed_inputs(old_inputs, inputs)
    # Fill each side from the other, to compare only the files that both have.
    return old_inputs, changed_inputs(inputs | old_inputs, old_inputs | inputs)


def _flatten_as_saved(config: Settings) -> Settings:
    """Return the settings as `read_flat` would after saving them, so that they can be compared."""
    return settings(_canonical(yaml12.load(yaml12.dump(config))))


def _describe_difference(saved: Settings, requested: Settings, names: Sequence[str]) -> str:
    name = names[0]
    more = f" (and {len(names) - 1} more settings differ)" if len(names) > 1 else ""
    before = f"{name.removeprefix('experiment.')} was {format_setting(saved, name)}"
    return f"{before} and is now {format_setting(requested, name)}{more}"
