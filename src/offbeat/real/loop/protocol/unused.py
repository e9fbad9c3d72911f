"""Agree on the parameters that no rank used, for methods that compress the mean gradient.

The optimizer must skip these parameters, as it does for a gradient of None in a plain loop.
"""

from __future__ import annotations

import contextlib

import torch
from torch import Tensor

from ....core.messages import message
from ....core.method import Method
from .channel import Channel, RankGone, RankLeft


@message
class Unused:
    step: int
    indices: Tensor  # int64: the parameters without a gradient on the sender


def compresses_gradients(method: Method) -> bool:
    """Return whether the method compresses the mean, which hides which gradients are missing."""
    return method.family == "all-reduce" and method.needs_whole_vector


class UnusedParameters:
    """Exchanges the indices of unused parameters. Only ranks that have some wait for the others."""

    def __init__(self, channel: Channel) -> None:
        self._channel, self._step = channel, 0

    def on_all_ranks(self, own: list[int]) -> set[int]:
        """Return which of this rank's unused parameters no rank used. Call this in every step."""
        channel, common = self._channel, set(own)
        self._step += 1
        channel.send_to_others(Unused(self._step, torch.tensor(own, dtype=torch.int64)))
        for rank in channel.others:
            channel.discard(Unused, rank, lambda report: report.step < self._step)
            if common:
                with contextlib.suppress(RankGone, RankLeft):  # A departed rank uses no parameter.
                    what = f"rank {rank}'s unused parameters"
                    report = channel.receive(Unused, rank, what, lambda r: r.step == self._step)
                    common.intersection_update(report.indices.tolist())
        return common
