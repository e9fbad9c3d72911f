"""A host whose worker waits for its first gradient."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from offbeat.core.node import Node
from offbeat.real.host.host import Host
from offbeat.real.transport.wire.addresses import local_address
from offbeat.schedule import Constant
from offbeat.tensors.parameters import Layout

SIZE = 300_000
"""The length of a vector that is large enough to be sent without a copy."""


@pytest.fixture
def begun():
    """Yield a function that starts a method on a one-node host and returns host, node, failures."""
    started = []

    def begin(method, rank=0, hosts=1, meet=()):
        failures = []
        host = Host(
            method,
            range(hosts),
            rank,
            listen=local_address(rank),
            secret=b"test",
            may_compute=lambda node, request: True,
            on_failure=failures.append,
        )
        started.append(host)
        everyone = [host, *meet]
        addresses = {h.index: h.transport.address for h in everyone}
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda h: h.connect(addresses, timeout=60.0), everyone))
        node = Node(
            rank=rank,
            workers=range(hosts),
            servers=range(hosts, hosts),
            parameters=torch.zeros(SIZE),
            layout=Layout(("x",), ((SIZE,),)),
            runtime=host,
            optimizer_factory=lambda named: torch.optim.SGD([p for _, p in named], lr=0.1),
            schedule=Constant(),
            batch_size=1,
            seed=0,
        )
        host.add(node)
        host.begin(time.monotonic_ns())
        return host, node, failures

    yield begin
    for host in started:
        host.finish()
    with ThreadPoolExecutor() as threads:
        list(threads.map(Host.close, started))
