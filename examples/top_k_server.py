from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

import offbeat
from offbeat.compression import Compressed, Compressor, TopK


@offbeat.message
class Update:
    gradient: Compressed
    version: int


@offbeat.message
class Reply:
    parameters: Tensor  # (d,)
    version: int


@dataclass(frozen=True, kw_only=True)
class CompressedAsyncSGD(offbeat.ServerMethod):
    """Asynchronous SGD in which workers compress their gradients."""

    compressor: Compressor = TopK(fraction=0.5)
    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (Update, Reply)
    serial: ClassVar[dict | None] = {"compressor": TopK(fraction=1.0)}

    async def serve(self, node: offbeat.Node) -> None:
        worker, update = await node.recv(Update)
        gradient = self.compressor.decompress(update.gradient, node.layout)
        node.apply(gradient, taken_at=update.version)
        node.send(worker, Reply(node.parameters, node.version))

    async def step(self, node: offbeat.Node) -> None:
        gradient = await node.gradient()
        compressed = self.compressor.compress(gradient.vector, node.layout, node.rng)
        error = gradient.vector - self.compressor.decompress(compressed, node.layout)
        node.record("compression_error", error.norm())
        node.send(node.server, Update(compressed, gradient.version))
        _, reply = await node.recv(Reply, source=node.server)
        node.load(reply.parameters, reply.version)
