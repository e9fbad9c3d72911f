"""Decide whether a model's gradients can, and should, be computed on several threads."""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from ..problems import call_model
from ..problems.batch import Batch
from ..problems.seeding import GlobalRandomState
from ..util.torch_private import COMPILED_CALL, unwrap_compiled

MIN_MEAN_ELEMENTS = 10_000
"""With smaller tensors on average, threads mostly wait for the GIL."""
MAX_SAVED_BYTES = 1 << 30
"""The limit on the tensors that each thread saves for backward."""
MAX_POOL_MODEL_BYTES = 128 << 20
"""The largest model for the pool, which holds up to three more copies of it per worker."""


def benefits_from_threads(module: nn.Module, batch: Batch) -> bool:
    """Guess whether threads pay off, from the tensors that a forward pass saves for backward."""
    if is_compiled(module) or torch.is_autocast_enabled("cpu"):  # Autocast is thread-local.
        return False
    sizes = saved_sizes(module, batch)
    fits = sum(count * itemsize for count, itemsize in sizes) <= MAX_SAVED_BYTES
    return fits and sum(count for count, _ in sizes) > MIN_MEAN_ELEMENTS * len(sizes)


def saved_sizes(module: nn.Module, batch: Batch) -> list[tuple[int, int]]:
    """Return the elements and item size of each tensor saved for backward, if they can be seen."""
    sizes: list[tuple[int, int]] = []

    def record(tensor: Tensor) -> Tensor:
        sizes.append((tensor.numel(), tensor.itemsize))
        return tensor.detach()

    hooks = torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor)
    try:
        with GlobalRandomState(0).active(), hooks:
            call_model(module, batch[0])
    except RuntimeError:  # torch.func does not support these hooks.
        return []
    return sizes


def is_compiled(module: nn.Module) -> bool:
    return any(
        unwrap_compiled(layer) is not layer or COMPILED_CALL.of(layer) for layer in module.modules()
    )


@contextmanager
def global_generator_forbidden() -> Generator[None]:
    """Raise RuntimeError if this thread calls a method of the default CPU generator.

    It uses a profiler hook, because comparing states would miss code that saves and restores them.
    """

    def watch(_frame: object, event: str, function: object) -> None:
        if event == "c_call" and getattr(function, "__self__", None) is torch.default_generator:
            raise RuntimeError("the model accesses the global generator")

    previous = sys.getprofile()
    sys.setprofile(watch)
    try:
        yield
    finally:
        sys.setprofile(previous)
