"""The on-disk checkpoint format.

    DIR/checkpoints/<samples>/node-<rank>.safetensors   node state, as written by `capture`
                              experiment.yaml           usable with --config
                              checkpoint.json           metadata and checksums; written last

A simulation adds two files to each checkpoint, and `DIR/checkpoints/history`.

A checkpoint is renamed into place once it is complete and synced. The latest two are kept.
"""

from __future__ import annotations

import json
import math
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from ..core.method import Method
from ..engine.status import Status
from ..experiments.config_diff import (
    differing_beyond_addresses,
    differing_settings,
    format_change,
    is_within,
    settings,
)
from ..experiments.experiment import Experiment
from ..experiments.parsing.config_file import dump_settings
from ..experiments.serialization import to_config
from ..migrations.checkpoints import CHECKPOINT, SIMULATOR
from ..migrations.configs import CONFIG
from ..migrations.format import FormatError
from ..runs.checkpoint_files import (
    CHECKPOINTS_FOLDER,
    HISTORY_FILE,
    checkpoint_folders,
    delete_checkpoint,
    foreign_paths,
)
from ..runs.files import versions
from ..runs.run import Metrics
from ..system.shell import quote
from ..textio import yaml12
from ..util.credentials import hide_credentials
from ..util.earlier import keep_earlier
from ..util.files import Content, crc32, write_directory
from ..util.labels import optimizer_class
from ..util.signatures import signature_of

KEPT_CHECKPOINTS = 2
"""The number of checkpoints kept, so that there is a fallback if the latest is corrupt."""
_FIXED_SETTINGS = (
    *("method", "problem", "optimizer", "partition", "seed", "device", "cluster.workers"),
    *("full_batch", "delay", "delay_std", "data_version", "clip_norm", "clip_mean"),
)
"""Settings that must not change on resume. Others, such as the budget, may."""

_STORED_FIELDS = ("samples", "seconds", "tickets", "steps", "bytes", "nodes", "every", "versions")
"""The fields of `Checkpoint` that are stored unchanged in checkpoint.json."""

_PARSE_ERRORS = (KeyError, TypeError, ValueError, AttributeError, RecursionError)
"""The exceptions that parsing malformed JSON or YAML may raise."""

_States = dict[int, bytes]
LazyContent = Content | Callable[[], Content]
"""A file's content, or a function that serializes it when it is written."""


class CheckpointError(ValueError):
    """A checkpoint cannot be written, read or resumed."""


class Extent(NamedTuple):
    """The part of an append-only file that belongs to a checkpoint."""

    bytes: int
    crc32: int


@dataclass(frozen=True, kw_only=True, eq=False)
class Checkpoint:
    """The state of a run, with each node as it was between two rounds.

    Args:
        experiment: The experiment's configuration, as stored in YAML.
        samples: Samples processed so far by all workers. Also the name of the directory.
        seconds: The time since the run began, excluding downtime before a resume.
        tickets: Budget tokens used, which is the number of gradients computed by all workers.
        steps: Gradients applied so far, by all nodes.
        bytes: Bytes sent so far.
        metrics: The evaluations so far. A simulation stores only the last one here.
        nodes: The ranks of the live nodes.
        every: The run's checkpoint interval in seconds, or None if checkpointing is off.
        versions: The package versions and architecture, which affect numerical results.
        path: The checkpoint's directory, or None if it is only in memory.
        states: Node states, by rank, that override those in the directory.
        history: The part of a simulation's history file that holds its trace and evaluations so
            far. None for a real run.
        inputs: The record of a simulation's files, code and data; see `input_record`.
        simulator_format: The version of a simulation's own files.
    """

    experiment: dict[str, Any]
    samples: int
    seconds: float
    tickets: int
    steps: int
    bytes: int
    metrics: tuple[Metrics, ...]
    nodes: tuple[int, ...]
    every: float | None = None
    versions: dict[str, str] = field(default_factory=versions)
    path: Path | None = None
    states: Mapping[int, bytes] = field(default_factory=_States)
    history: Extent | None = None
    inputs: Mapping[str, Any] = field(default_factory=dict[str, Any])
    simulator_format: int = SIMULATOR.version

    def node(self, rank: int) -> bytes:
        """Return the serialized state of a node, for `Host.add`.

        Raises:
            CheckpointError: If the node is not in the checkpoint, or its file is corrupt.
        """
        if rank in self.states:
            return self.states[rank]
        if self.path is None or rank not in self.nodes:
            raise CheckpointError(f"the checkpoint {self.path} has no node {rank}")
        return self.file(_node_file(rank))

    def file(self, name: str) -> bytes:
        """Read one of the checkpoint's files, or raise CheckpointError if it is damaged."""
        assert self.path is not None
        return _read_verified(self.path, self._summary, name)

    @cached_property
    def _summary(self) -> dict[str, Any]:
        assert self.path is not None
        return _read_summary(self.path)

    def require_same(self, experiment: Experiment) -> None:
        """Check that settings such as the method, problem and number of workers are unchanged.

        A simulation must keep all of its settings.

        Raises:
            CheckpointError: If a setting differs. The message names it and both values.
        """
        fixed = _FIXED_SETTINGS if self.history is None else None
        require_same(self.experiment, experiment, "checkpoint", self.path, fixed)


def require_same(
    saved: Mapping[str, Any],
    experiment: Experiment,
    kind: str,
    path: Path | None,
    fixed: Sequence[str] | None = None,
) -> None:
    """Raise CheckpointError if the `fixed` settings, by default all, differ from those saved.

    The message names the source of `saved` by its `kind`, such as "checkpoint", and its `path`.
    """
    # An omitted optimizer setting has its default value.
    parameters = signature_of(optimizer_class(experiment.optimizer)).parameters
    defaults = {f"optimizer.{name}": to_config(p.default) for name, p in parameters.items()}
    previous = defaults | settings(hide_credentials(dict(saved)))
    current = defaults | settings(to_config(experiment))
    find_differences = differing_settings if fixed else differing_beyond_addresses
    for name in find_differences(previous, current):
        if fixed is None or any(is_within(name, field) for field in fixed):
            old, new, advice = format_change(previous, current, name)
            raise CheckpointError(
                f"the {kind} {path} is from a different experiment: {name} is {old} in the {kind} "
                f"and {new} in this run{advice}"
            )


def next_pause(statuses: Sequence[Status], method: Method) -> int | dict[int, int] | None:
    """Choose the round at which a real run's workers pause for a checkpoint.

    Call this after `Host.pause`, once every process is idle and no message is in flight.

    Args:
        statuses: The status of every process, reported after the pause request (see `pausing`).

    Returns:
        - None if the nodes can be captured: each worker is paused or out of budget.
        - The round to pause at instead, if workers are waiting for peers that paused earlier.
        - A round per rank, one more than its current one, if no single round works because workers
          depend on peers that are ahead.

        If the result equals the current pause point, some workers need a message that comes later
        or never; resume the run and retry later.
    """
    # A worker is `stuck` if it is blocked in the middle of a round, other than by the budget.
    stuck = any(status.stuck for status in statuses)
    if stuck and method.unequal_rounds:
        return {rank: round + 1 for status in statuses for rank, round in status.rounds.items()}
    rounds = {
        # A worker that is blocked mid-round can pause before the next round at the earliest.
        round + 1 if stuck and rank not in status.paused else round
        for status in statuses
        for rank, round in status.rounds.items()
    }
    return max(rounds) if stuck or (method.synchronous and len(rounds) > 1) else None


def save_checkpoint(
    directory: Path,
    checkpoint: Checkpoint,
    nodes: Mapping[int, LazyContent],
    files: Mapping[str, Content] = {},
) -> Path:
    """Write a checkpoint of the run in `directory`, and drop all but the last two.

    Checkpoints with more samples are also removed, because a rollback has abandoned them.

    Raises:
        CheckpointError: If the write fails. Existing checkpoints are left intact.
    """
    path = directory / CHECKPOINTS_FOLDER / str(checkpoint.samples)
    contents = {_node_file(rank): nodes[rank] for rank in checkpoint.nodes} | {**files}
    contents["experiment.yaml"] = dump_settings(checkpoint.experiment).encode()
    try:
        keep_earlier(directory, foreign_paths(path))
        write_directory(path, _with_summary(checkpoint, contents))
    except OSError as error:
        reason = error.strerror or str(error)
        raise CheckpointError(f"the checkpoint {path} cannot be written: {reason}") from error
    saved = checkpoint_folders(directory)
    earlier = [folder for folder in saved if int(folder.name) <= checkpoint.samples]
    for folder in saved:
        if folder not in earlier[-KEPT_CHECKPOINTS:]:
            delete_checkpoint(folder)
    return path


def load_checkpoint(path: Path) -> Checkpoint:
    """Load the checkpoint in `path`, verifying the checksum of every file.

    Raises:
        CheckpointError: If a file is missing or corrupt, or has an unsupported format version.
    """
    summary = _read_summary(path)
    for name in summary["files"]:
        _read_verified(path, summary, name)
    try:
        experiment = yaml12.load(_read_verified(path, summary, "experiment.yaml"))
        CONFIG.read(experiment, path / "experiment.yaml")
        loaded = Checkpoint(
            experiment=experiment,
            samples=int(summary["samples"]),
            seconds=float(summary["seconds"]),
            tickets=int(summary["tickets"]),
            steps=int(summary["steps"]),
            bytes=int(summary["bytes"]),
            metrics=tuple(Metrics.from_dict(row) for row in summary["metrics"]),
            nodes=tuple(int(rank) for rank in summary["nodes"]),
            every=summary.get("every"),
            versions=dict(summary["versions"]),
            path=path,
            history=Extent(*summary["history"]) if "history" in summary else None,
            inputs=dict(summary.get("inputs", {})),
            simulator_format=summary.get("simulator_format", 0),
        )
    except FormatError as error:
        raise CheckpointError(str(error)) from error
    except (*_PARSE_ERRORS, yaml.YAMLError) as error:
        raise CheckpointError(
            f"{path / 'checkpoint.json'} is corrupt: {_one_line(error)}"
        ) from error
    if loaded.history is not None:
        SIMULATOR.check(loaded.simulator_format, path, CheckpointError)
        _require_history(path.with_name(HISTORY_FILE), loaded.history)
    return loaded


def checkpoints(directory: Path) -> list[int]:
    """Return the sample counts of the checkpoints in a run directory, in ascending order."""
    return [int(folder.name) for folder in checkpoint_folders(directory)]


def latest_checkpoint(directory: Path, *, simulated: bool = False) -> tuple[Checkpoint, list[str]]:
    """Return the latest valid checkpoint of a run, and a note for each invalid one skipped.

    Raises:
        CheckpointError: If there is none, or it is from the other kind of run.
    """
    errors: list[str] = []
    for folder in reversed(checkpoint_folders(directory)):
        try:
            loaded = load_checkpoint(folder)
        except CheckpointError as error:
            errors.append(str(error))
            continue
        if (loaded.history is not None) != simulated:
            kind, command = ("real run", "run") if simulated else ("simulation", "simulate")
            raise CheckpointError(
                f"{directory} holds a {kind}; resume it with "
                f"`offbeat {command} --resume {quote(directory)}`"
            )
        return loaded, [f"{error}; using the previous checkpoint" for error in errors]
    if errors:
        problem = f"none of the {len(errors)} checkpoints can be loaded"
        raise CheckpointError(
            f"{'the only checkpoint cannot be loaded' if len(errors) == 1 else problem}: "
            f"{'; '.join(errors)}; restore a backup or start a new run"
        )
    raise CheckpointError(
        f"{directory} has no checkpoint to resume from; enable checkpoints with --checkpoint "
        "SECONDS"
    )


def _node_file(rank: int) -> str:
    return f"node-{rank}.safetensors"


def _with_summary(
    checkpoint: Checkpoint, contents: Mapping[str, LazyContent]
) -> Iterator[tuple[str, Content]]:
    """Yield the files by name, one at a time, and then checkpoint.json."""
    files: dict[str, dict[str, int]] = {}
    for name, lazy in contents.items():
        content = lazy() if callable(lazy) else lazy
        files[name] = {"bytes": len(content), "crc32": crc32(content)}
        yield name, content
    yield "checkpoint.json", _encode_summary(checkpoint, files)


def _encode_summary(checkpoint: Checkpoint, files: Mapping[str, Mapping[str, int]]) -> bytes:
    """Return the text of checkpoint.json, given the size and checksum of each other file."""
    summary: dict[str, Any] = {
        **CHECKPOINT.entry(),
        **{name: getattr(checkpoint, name) for name in _STORED_FIELDS},
        "metrics": [
            {k: None if math.isnan(v) else v for k, v in row.as_dict().items()}
            for row in checkpoint.metrics
        ],
        "files": files,
    }
    if checkpoint.history is not None:
        summary |= {"simulator_format": SIMULATOR.version, "history": checkpoint.history}
        summary["inputs"] = checkpoint.inputs
    return (json.dumps(summary | {"crc32": _summary_checksum(summary)}, indent=2) + "\n").encode()


def _summary_checksum(summary: Mapping[str, Any]) -> int:
    """Return the checksum of checkpoint.json's contents, excluding the checksum field."""
    fields = {name: value for name, value in summary.items() if name != "crc32"}
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())


def _read_summary(path: Path) -> dict[str, Any]:
    """Read and validate checkpoint.json."""
    file = path / "checkpoint.json"
    try:
        summary = json.loads(file.read_bytes())
        version, files = summary["format"], summary["files"]
        is_valid = all(isinstance(f["bytes"] + f["crc32"], int) for f in files.values())
    except FileNotFoundError:
        raise CheckpointError(f"{path} is not a checkpoint: checkpoint.json is missing") from None
    except (OSError, *_PARSE_ERRORS) as error:
        raise CheckpointError(f"{file} is corrupt: {_one_line(error)}") from error
    CHECKPOINT.check(version, path, CheckpointError)
    if not is_valid or summary.get("crc32") != _summary_checksum(summary):
        raise CheckpointError(f"{file} is corrupt: checksum mismatch")
    CHECKPOINT.upgrade(version, summary)
    return summary


def _require_history(file: Path, extent: Extent) -> None:
    """Raise CheckpointError unless the file begins with the bytes that `extent` describes."""
    left, checksum = extent.bytes, 0
    try:
        with file.open("rb") as stream:
            while block := stream.read(min(left, 1 << 20)):
                left, checksum = left - len(block), zlib.crc32(block, checksum)
    except OSError as error:
        raise CheckpointError(f"{file} cannot be read: {error.strerror}") from error
    if left or checksum != extent.crc32:
        raise CheckpointError(f"{file} is corrupt within its first {extent.bytes:,} bytes")


def _read_verified(path: Path, summary: Mapping[str, Any], name: str) -> bytes:
    """Read a file listed in checkpoint.json, verifying its size and checksum."""
    file = path / Path(name).name
    expected = summary["files"].get(name)
    if expected is None:
        raise CheckpointError(f"{path / 'checkpoint.json'} is corrupt: it does not list {name}")
    try:
        content = file.read_bytes()
    except OSError as error:
        raise CheckpointError(f"{file} cannot be read: {error.strerror}") from error
    if file.suffix == ".yaml":  # Git may have converted the line endings.
        content = content.replace(b"\r\n", b"\n")
    if len(content) != expected["bytes"]:
        raise CheckpointError(
            f"{file} is corrupt: found {len(content):,} bytes, expected {expected['bytes']:,}"
        )
    if zlib.crc32(content) != expected["crc32"]:
        raise CheckpointError(f"{file} is corrupt: checksum mismatch")
    return content


def _one_line(error: BaseException) -> str:
    return " ".join(str(error).split())
