"""A cluster and a method whose step times have closed forms."""

from dataclasses import dataclass

from offbeat import Cluster, Method
from offbeat.cluster import Constant

N, SIZE, BANDWIDTH, LATENCY = 4, 4e9, 1.25e9, 1e-3
CLUSTER = Cluster(
    workers=N,
    parameters=1e9,
    bandwidth=BANDWIDTH,
    latency=LATENCY,
    compute=Constant(seconds=1),
    network="measured",
)
RING_BYTES = 2 * (N - 1) / N * SIZE


@dataclass(frozen=True, kw_only=True)
class Periodic(Method):
    """A method whose averaging period is not a setting, so that it has to be observed."""

    synchronous = True

    async def step(self, node):
        node.apply(await node.gradient())
        if node.round % 37 == 5:
            node.load(await node.all_reduce(node.parameters))
