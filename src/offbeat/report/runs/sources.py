"""Find, load and name the runs of a report."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from ...compare import Comparison
from ...compare.kept import kept_entries, kept_of
from ...experiments.naming import RATE, Group, group_runs
from ...experiments.runs import Run, load_run, require_finished, run_directories
from ...textio.csv_output import read_rows

Source = Run | Path | str
Sources = Comparison | Source | Mapping[str, Source | Iterable[Source]] | Iterable[Source]
"""Runs, run directories or directories of runs. A mapping assigns display names."""


@dataclass(frozen=True, kw_only=True)
class Named:
    """A run with its display name and its group of seeds."""

    name: str
    group: Group
    run: Run
    directory: Path | None = None


def find_runs(directories: Iterable[Path | str]) -> list[Path]:
    """Find runs in these directories, their direct subdirectories and their `cells` folders.

    Runs are ordered as in comparison.csv or sweep.csv if present, and otherwise by name.

    Raises:
        ValueError: if a directory contains no finished run.
    """
    found: list[Path] = []
    for given in map(Path, directories):
        if not given.is_dir():
            raise ValueError(f"directory not found: {given}")
        order = {name: k for k, name in enumerate(kept_entries(given) or _swept(given))}
        # Runs that the table does not list come last, in their original order.
        inside = sorted(run_directories(given), key=lambda p: order.get(p.name, len(order)))
        if not inside:
            require_finished(given)
        found += inside
    return list(dict.fromkeys(found))


def _swept(directory: Path) -> list[str]:
    """Return the names of a sweep's cells, or none if its table is missing or was damaged."""
    with suppress(OSError, ValueError):
        return [row["cell"] for row in read_rows(directory / "sweep.csv", ["cell"])]
    return []


def named_runs(runs: Sources) -> list[Named]:
    """Load runs, and give each run and each group of seeds a name that is unique in its problem.

    Raises:
        ValueError: if there are no runs, or one cannot be read.
    """
    is_varied = False  # Whether all runs are from comparisons that varied settings.
    if isinstance(runs, Comparison):
        if not runs.runs:
            raise ValueError("no runs to report; the comparison has no finished run")
        loaded = [(entry.label, run, None) for entry in runs.entries for run in entry.runs]
        is_varied = any(entry.key for entry in runs.entries)
    elif isinstance(runs, Mapping):
        loaded = [
            (re.sub(r",? seed \d+$", "", str(name)), *found)
            for name, source in runs.items()
            for found in _loaded(source)
        ]
    else:
        found = _loaded(runs)
        kept, _ = kept_of(directory for _, directory in found if directory)
        loaded = [(kept[at].label if at in kept else r.description.label, r, at) for r, at in found]
        is_varied = all(at in kept and bool(kept[at].key) for _, at in found)
    if not loaded:
        raise ValueError("no runs to report; pass at least one run directory")
    labels, every, directories = zip(*loaded, strict=True)
    groups = group_runs(every, labels, tuned=[RATE] * is_varied, by_problem=not is_varied)
    problems = [group.problem for group in groups]
    named: dict[int, Named] = {}
    for group, name in zip(groups, _numbered([g.name for g in groups], problems), strict=True):
        seeds = [every[k].description.seed for k in group.members]
        names = [f"{name}, seed {seed}" if len({*seeds}) > 1 else name for seed in seeds]
        for k, own in zip(group.members, _numbered(names, names), strict=True):
            named[k] = Named(
                name=own, group=replace(group, name=name), run=every[k], directory=directories[k]
            )
    return [named[k] for k in sorted(named)]


def _numbered(names: Sequence[str], scopes: Sequence[str]) -> list[str]:
    """Number the names that occur more than once in their scope."""
    keys = list(zip(names, scopes, strict=True))
    counts = Counter(keys)
    return [
        f"{key[0]} ({keys[: k + 1].count(key)})" if counts[key] > 1 else key[0]
        for k, key in enumerate(keys)
    ]


def _loaded(sources: Source | Iterable[Source]) -> list[tuple[Run, Path | None]]:
    loaded: list[tuple[Run, Path | None]] = []
    for source in [sources] if isinstance(sources, Run | Path | str) else sources:
        if isinstance(source, Run):
            loaded.append((source, None))
        else:
            loaded += [(load_run(path), path) for path in find_runs([source])]
    return loaded
