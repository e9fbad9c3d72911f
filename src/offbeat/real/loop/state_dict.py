"""The state dict format of `DistributedOptimizer`.

`Checkpoints` uses the functions here to build and validate two forms. In an *exact* snapshot, each
rank saves its own *part*, and resuming needs the parts of all ranks. From a *portable* state dict,
any number of ranks can resume. Both have the keys of `header`, and `state` and `param_groups` as in
`torch.optim`. They add:

    exact     nodes         the encoded state of each of this rank's nodes, as uint8 tensors
              save          the snapshot's ID, which is equal in all parts
              scaled_steps  the number of steps at which the ranks voted on a GradScaler overflow
              changed       the hyperparameters of each group that changed after the last step
    portable  parameters    the trained parameters, by name
              outer         the state of the method's outer optimizer

All values are numbers, strings, containers or tensors, so they load with `weights_only=True`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol, cast, runtime_checkable

import torch
from torch import Tensor
from torch.optim import Optimizer

from ...core.messages import message
from ...util.notices import format_numbered, say
from .model.trained_parameters import changed_settings, settings_of
from .protocol.channel import Channel
from .protocol.snapshot_vote import Part

FORMAT = 3
_HEADER_KEYS = {"method", "rank", "world_size", "optimizer", "steps", "param_groups"}
_EXACT_KEYS = {"nodes", "save", "scaled_steps", "changed"}
_PORTABLE_KEYS = {"state", "parameters", "outer"}
_NO_PART = -1
LOAD_LATEST = (
    "load the latest checkpoint on every rank, from a shared disk or a copy on each machine"
)
Origins = Mapping[int, tuple[object, int]]
"""For each rank, which rank saved the state that it loaded (None if unknown), and at which step."""


@message
class Loading:
    """Identifies the state dict from which the sender is about to resume."""

    save: int  # The ID of the exact snapshot, or `_NO_PART`.
    saver: int  # The rank that saved it, or -1 if a plain optimizer did.
    steps: int


@runtime_checkable
class Stateful(Protocol):
    def state_dict(self) -> Any: ...
    def load_state_dict(self, state_dict: Any, /) -> Any: ...


def header(channel: Channel, optimizer: Optimizer, shard: int) -> dict[str, Any]:
    return {
        "offbeat": FORMAT,
        "method": type(channel.host.scheduler.method).__qualname__,
        "rank": channel.rank,
        "world_size": channel.size,
        "optimizer": type(optimizer).__name__,
        "steps": channel.host.scheduler.nodes[channel.rank].requests - 1,
    } | ({"shard": shard} if shard else {})


def exact_part(
    part: Part, known: Sequence[Mapping[str, Any]], optimizer: Optimizer, scaled_steps: int
) -> dict[str, Any]:
    """Return the entries for an exact resume.

    Args:
        known: The hyperparameters of each group as of the last step.
        optimizer: The wrapped optimizer, whose hyperparameters a scheduler may have changed since.
    """
    settings = settings_of(optimizer)
    return {
        "save": part.save,
        "scaled_steps": scaled_steps,
        "param_groups": settings,
        "changed": changed_settings(known, settings),
        "state": {},
        "nodes": {rank: as_tensor(state) for rank, state in part.nodes.items()},
    }


def require_loadable(saved: Any, channel: Channel, optimizer: Optimizer, shard: int) -> None:
    """Raise ValueError unless `saved` is a state dict of this optimizer, distributed or not."""
    if not isinstance(saved, Mapping) or not (
        "offbeat" in saved or {"state", "param_groups"} <= saved.keys()
    ):
        raise ValueError(
            f"expected the result of optimizer.state_dict(), got a {type(saved).__name__} without "
            "the keys state and param_groups"
        )
    if "offbeat" in saved or "nodes" in saved:
        _require_header(saved, {"shard": shard} | header(channel, optimizer, shard))
    groups = optimizer.param_groups
    if len(saved["param_groups"]) != len(groups):
        raise ValueError(
            f"the state dict has {len(saved['param_groups'])} parameter groups, but the optimizer "
            f"has {len(groups)}"
        )
    if _has_part_of_this_rank(saved, channel):
        return
    for position, (group, stored) in enumerate(zip(groups, saved["param_groups"], strict=True)):
        # The groups of a state dict from `exact=True` list no parameters, and always pass.
        count = len(stored.get("params", group["params"] if "nodes" in saved else ()))
        if count != len(group["params"]):
            raise ValueError(
                f"parameter group {position} has {count} parameters in the state dict, but "
                f"{len(group['params'])} in the optimizer"
            )


def _require_header(saved: Mapping[str, Any], expected: Mapping[str, Any]) -> None:
    if (version := saved.get("offbeat")) != FORMAT:
        raise ValueError(f"unsupported state dict format version {version}; expected {FORMAT}")
    form_keys = _EXACT_KEYS if _EXACT_KEYS & saved.keys() else _PORTABLE_KEYS
    if missing := (_HEADER_KEYS | form_keys) - saved.keys():
        raise ValueError(f"the state dict is corrupt: missing {', '.join(sorted(missing))}")
    for what, advice in (
        ("method", "to change the method, load it into the optimizer before distribute()"),
        ("optimizer", "use the same optimizer class"),
        ("shard", "save sharded models on all ranks or with torch.distributed.checkpoint"),
    ):
        if saved.get(what, 0) != expected[what]:
            raise ValueError(
                f"the state dict was saved with {what} {saved.get(what, 0)}, but this process has "
                f"{what} {expected[what]}; {advice}"
            )


def _has_part_of_this_rank(saved: Mapping[str, Any], channel: Channel) -> bool:
    return "nodes" in saved and (saved["rank"], saved["world_size"]) == (channel.rank, channel.size)


def node_states_of_this_rank(saved: Mapping[str, Any], channel: Channel) -> dict[int, bytes] | None:
    """Return the states of this rank's nodes, if the state dict has them.

    Raises:
        ValueError: If it has only some of them.
    """
    if not _has_part_of_this_rank(saved, channel):
        if "nodes" in saved and saved["rank"] not in saved["nodes"]:
            raise ValueError(f"the state dict is corrupt: missing node {saved['rank']}")
        return None
    if saved["nodes"].keys() != channel.host.scheduler.nodes.keys():
        raise ValueError(
            f"the state dict is corrupt: it has nodes {sorted(saved['nodes'])}, but this rank has "
            f"{sorted(channel.host.scheduler.nodes)}"
        )
    return {rank: as_bytes(state) for rank, state in saved["nodes"].items()}


def saved_steps(saved: Mapping[str, Any]) -> int:
    """Return the loop's step count. It is saved separately only if the worker's differs."""
    return saved.get("completed_steps", saved.get("steps", 0))


def steps_by_rank(origins: Origins) -> str:
    counts = sorted({steps for _, steps in origins.values()}, reverse=True)
    groups = {n: [rank for rank, (_, steps) in origins.items() if steps == n] for n in counts}
    return " and ".join(
        f"step {n} on {format_numbered('rank', ranks)}" for n, ranks in groups.items()
    )


def describe_save_mismatch(origins: Origins) -> str | None:
    """Describe the mismatch if the ranks have loaded one rank's state from different saves."""
    known = {(saver, steps) for saver, steps in origins.values() if saver is not None}
    # The dict is smaller than the set only if one saver appears with two step counts.
    if len(known) == len(dict(known)):
        return None
    return f"the ranks loaded different checkpoints: {steps_by_rank(origins)}; {LOAD_LATEST}"


def all_have_parts(channel: Channel, saved: Mapping[str, Any], *, has_part: bool) -> bool:
    """Return whether every rank is loading its part of an exact snapshot. This is a collective.

    Raises:
        ValueError: On all ranks, if the parts are from different snapshots.
        RunError: If a rank has failed, exited its loop or timed out.
    """
    saver, steps = (saved["rank"], int(saved_steps(saved))) if "offbeat" in saved else (-1, 0)
    here = Loading(saved["save"] if has_part else _NO_PART, saver, steps)
    others = channel.exchange(here, "load_state_dict()")
    loadings = {channel.rank: here, **others}
    if any(message.save == _NO_PART for message in loadings.values()):
        origins = {rank: (m.saver, m.steps) for rank, m in loadings.items() if m.saver >= 0}
        if channel.rank == 0 and (text := describe_save_mismatch(origins)):
            say(text)  # Not an error: the loop may also take its position from rank 0.
        return False
    for rank, other in others.items():
        if other.save != here.save:
            raise ValueError(
                f"the state dicts are from different checkpoints: rank {channel.rank} saved after "
                f"{here.steps} steps and rank {rank} after {other.steps}; load the same checkpoint "
                "on all ranks, or rank 0's state dict on every rank"
            )
    return True


def is_loader(stateful: Stateful) -> bool:
    """Return whether an object passed to `register_state` is a data loader."""
    return isinstance(stateful, Iterable) and not isinstance(stateful, torch.nn.Module)


def to_encodable(value: Any) -> Any:
    """Convert a value in a user's state dict to a type that `encode` supports."""
    if isinstance(value, torch.nn.Parameter):
        return value.detach()
    return dict[Any, Any](cast(Any, value)) if isinstance(value, Mapping) else value


def as_tensor(data: bytes) -> Tensor:
    """Return the bytes as a uint8 tensor of shape (n,)."""
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def as_bytes(data: Tensor) -> bytes:
    return data.cpu().numpy().tobytes()  # `torch.load` may have put it on any device.
