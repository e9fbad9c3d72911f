"""Helpers for the tests of shared-memory buffers."""

import functools
from collections.abc import Callable
from pathlib import Path

import pytest
from torch import Tensor

from tests.support.hosts import Host

LARGE = 300_000
"""Elements of a tensor that is sent in a shared buffer."""


@pytest.fixture
def hosts(hosts, monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[Host]]:
    """Makes hosts that keep received tensors, without the queues that would carry small ones."""
    monkeypatch.setattr("offbeat.real.transport.shm.queues.AVAILABLE", False)
    return functools.partial(hosts, keeps_tensors=True)


def mapped(tensor: Tensor) -> str:
    """Return the line of /proc/self/maps for the mapping that contains a tensor."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, end = (int(bound, 16) for bound in line.split()[0].split("-"))
        if start <= tensor.data_ptr() < end:
            return line
    raise AssertionError("mapped nowhere")
