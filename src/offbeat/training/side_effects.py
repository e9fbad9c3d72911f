"""Find out what a forward pass does besides computing its outputs.

`validation.py` uses these probes before training, to reject a model that writes to its parameters
and to find the tensors that its loss trains.
"""

from __future__ import annotations

import inspect
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ..tensors.parameters import trained_parameters
from .forward_cost import uncompiled

_GET_DATA: Any = inspect.getattr_static(Tensor, "data").__get__


class _VersionedData(TorchFunctionMode):
    """Makes writes through `.data` increase a tensor's version, as writes through `detach` do."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        return args[0].detach() if func == _GET_DATA else func(*args, **(kwargs or {}))


@contextmanager
def written_parameters(module: nn.Module) -> Generator[list[str]]:
    """Yield a list that is filled on exit with the trainable parameters that were written to.

    A write counts even if it changes no value, as clamping often does at initialization.
    """

    def fingerprints() -> dict[str, tuple[int, int]]:
        return {name: (p.data_ptr(), p._version) for name, p in trained_parameters(module)}

    before, written = fingerprints(), list[str]()
    with uncompiled(module), _VersionedData():
        yield written
    after = fingerprints()
    written += [name for name in before if after.get(name, before[name]) != before[name]]


def graph_nodes(loss: Tensor) -> list[Any]:
    """Return the nodes of the graph that a backward pass would run."""
    seen, stack = dict[Any, None](), [loss.grad_fn]
    while stack:
        node: Any = stack.pop()
        if node is not None and node not in seen:
            seen[node] = None
            stack += [parent for parent, _ in node.next_functions]
    return list(seen)


def gradient_leaves(loss: Tensor) -> list[Tensor]:
    """Return the tensors whose gradients a backward pass would accumulate."""
    # Only AccumulateGrad nodes, which belong to the leaves, have this attribute.
    return [node.variable for node in graph_nodes(loss) if hasattr(node, "variable")]
