"""Find out what a forward pass does besides computing its outputs.

`validation.py` uses these probes before training, to reject a model that writes to its parameters
and to find out which gradient backends can run it.
"""

from __future__ import annotations

import gc
import inspect
import weakref
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ...tensors.parameters import trained_parameters
from .forward_cost import uncompiled

_GET_DATA: Any = inspect.getattr_static(Tensor, "data").__get__


class _VersionedData(TorchFunctionMode):
    """Makes writes through `.data` increase a tensor's version, as writes through `detach` do."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        return args[0].detach() if func == _GET_DATA else func(*args, **(kwargs or {}))


class _Results(TorchFunctionMode):
    """Keeps weak references to the tensors that operations return."""

    def __init__(self) -> None:
        super().__init__()
        self.references: list[weakref.ref[Tensor]] = []

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        # An operation such as `to` may return its argument, which can be a constant.
        if isinstance(result, Tensor) and not any(result is argument for argument in args):
            self.references.append(weakref.ref(result))
        return result


def keeps_results(call: Callable[[], object]) -> bool:
    """Return whether any tensor that a call creates still exists afterwards."""
    with _Results() as results:
        call()
    if any(reference() is not None for reference in results.references):
        gc.collect()  # It may be garbage in a reference cycle.
    return any(reference() is not None for reference in results.references)


class ValueReads(TorchFunctionMode):
    """Finds out whether Python sees a tensor's values, as it must in order to branch on them."""

    READING_FUNCTIONS = frozenset(
        ("__bool__", "__int__", "__index__", "__contains__", "item", "tolist", "numpy", "equal")
    ) | {"nonzero", "argwhere", "unique", "masked_select"}
    has_read_values = False

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name = getattr(func, "__name__", "")
        # `x[mask]` and `where(mask)` reveal values through the length of their result.
        is_masked_indexing = name == "__getitem__" and getattr(args[1], "dtype", None) == torch.bool
        selects = is_masked_indexing or (name == "where" and len(args) == 1 and not kwargs)
        self.has_read_values |= selects or name in self.READING_FUNCTIONS
        return func(*args, **(kwargs or {}))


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


def python_numbers(module: nn.Module) -> dict[str, str]:
    """Return the numeric attributes of all layers, which a traced program treats as constants."""
    return {
        f"{prefix}.{name}".lstrip("."): repr(value)
        for prefix, layer in module.named_modules()
        for name, value in vars(layer).items()
        if type(value) in (int, float)
    }


def integers(owner: object) -> dict[str, int]:
    """Return the integer attributes, including scalar tensors, of an object and its layers."""
    parts = owner.named_modules() if isinstance(owner, nn.Module) else [("", owner)]
    return {
        f"{prefix}.{name}".lstrip("."): int(value)
        for prefix, part in parts
        for name, value in (vars(type(part)) | getattr(part, "__dict__", {})).items()
        if type(value) is int
        or (isinstance(value, Tensor) and value.dtype == torch.int64 and value.ndim == 0)
    }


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
