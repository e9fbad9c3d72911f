"""The values of `Node.common`, which the first worker that reaches a round decides for all."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ..core.node import Node


class CommonValues:
    """Keeps each round's values until every node has left that round."""

    def __init__(self) -> None:
        self._rounds: dict[int, dict[str, Any]] = {}
        self.is_logged = True
        """False while a checkpoint from before `Node.common` is replayed, whose logs lack them."""

    def first(self, node: Node, name: str, value: Any, nodes: Iterable[Node]) -> Any:
        if node.round not in self._rounds:
            oldest = min(each.round for each in nodes)
            self._rounds = {k: values for k, values in self._rounds.items() if k >= oldest}
        return self._rounds.setdefault(node.round, {}).setdefault(name, value)
