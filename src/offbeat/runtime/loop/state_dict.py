"""The per-rank state dict format of `DistributedOptimizer`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .protocol.channel import Channel
from .protocol.control_messages import Loading
from .protocol.rank_host import RankHost
from .trained_parameters import changed_settings, settings_of

FORMAT = 3
_KEYS = {
    *("method", "rank", "world_size", "optimizer", "save", "steps"),
    *("scaled_steps", "param_groups", "changed"),
}


def packed(
    local: RankHost,
    known: Sequence[Mapping[str, Any]],
    optimizer: Optimizer,
    scaled_steps: int,
) -> dict[str, Any]:
    """Numbers, strings and tensors only, so that `torch.load` needs no trust.

    Args:
        known: settings of the parameter groups that the nodes know of.
        optimizer: the user's, with the settings as they are now.
    """
    channel, settings = local.channel, settings_of(optimizer)
    return {
        "offbeat": FORMAT,
        "method": type(channel.host.scheduler.method).__qualname__,
        "rank": channel.rank,
        "world_size": channel.size,
        "optimizer": type(optimizer).__name__,
        "save": local.quiescence.pause_number(),
        "steps": channel.host.scheduler.nodes[channel.rank].requests - 1,
        "scaled_steps": scaled_steps,
        # As every optimizer's: what a scheduler may have changed.
        "param_groups": [dict(group) for group in settings],
        "changed": changed_settings(known, settings),
        "state": {},
        "nodes": {rank: as_tensor(state) for rank, state in local.checkpointer.capture().items()},
    }


def unpacked(saved: Mapping[str, Any], channel: Channel, optimizer: Optimizer) -> dict[int, bytes]:
    """The states of this rank's nodes.

    Raises:
        ValueError: it is no part of such a job, or not this rank's.
    """
    if "offbeat" not in saved or "nodes" not in saved:
        raise ValueError(
            "not a distributed state dict (it may be from the wrapped optimizer); load one saved "
            "by the optimizer that distribute() returned"
        )
    if saved["offbeat"] != FORMAT:
        raise ValueError(
            f"unsupported state dict format version {saved['offbeat']}; expected {FORMAT}"
        )
    if missing := _KEYS - saved.keys():
        raise ValueError(f"the state dict is corrupt: missing {', '.join(sorted(missing))}")
    for what, here in (
        ("method", type(channel.host.scheduler.method).__qualname__),
        ("world_size", channel.size),
        ("rank", channel.rank),
        ("optimizer", type(optimizer).__name__),
    ):
        if saved[what] != here:
            raise ValueError(
                f"the state dict was saved with {what} {saved[what]}, but this process has {what} "
                f"{here}; each rank must load its own state dict, with the same job configuration"
            )
    groups = len(optimizer.param_groups)
    if len(saved["param_groups"]) != groups:
        raise ValueError(
            f"the state dict has {len(saved['param_groups'])} parameter groups, but the optimizer "
            f"has {groups}"
        )
    if saved["nodes"].keys() != channel.host.scheduler.nodes.keys():
        raise ValueError(
            f"the state dict is corrupt: it has nodes {sorted(saved['nodes'])}, but this rank has "
            f"{sorted(channel.host.scheduler.nodes)}"
        )
    return {rank: as_bytes(state) for rank, state in saved["nodes"].items()}


def require_one_save(channel: Channel, saved: Mapping[str, Any]) -> None:
    """See that all ranks load parts of the same save; a collective.

    Raises:
        ValueError: they do not, as after an end in the middle of saving; on every rank.
        RunError: a rank is gone, has left its loop, or does not come.
    """
    own = Loading(saved["save"], saved["steps"])
    channel.tell_others(own)
    for rank, other in channel.words_of_all(Loading, "load_state_dict()").items():
        if other.save != own.save:
            raise ValueError(
                f"the state dicts are from different checkpoints: rank {channel.rank} saved after "
                f"{own.steps} steps and rank {rank} after {other.steps}; load the same checkpoint "
                "on all ranks"
            )


def as_tensor(data: bytes) -> Tensor:
    """(n,) uint8"""
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def as_bytes(data: Tensor) -> bytes:
    return data.cpu().numpy().tobytes()  # `torch.load` may have put it anywhere.
