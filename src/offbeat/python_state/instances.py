"""Run checks and evaluations with a worker's state, and leave nothing behind."""

from __future__ import annotations

import copy
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import nn

from ..problems import Problem
from ..problems.moved_loss import moved_tensors
from .baseline import MODEL, Baseline
from .packing import Packed, unpack

_NOT_IN_A_GRADIENT = ("model_factory", "collate_fn", "augment")


def roots_of(
    problem: Problem, module: nn.Module | None, device: torch.device | None
) -> dict[str, Any]:
    """Return the objects that may keep state: the problem's loss, penalty and so on, and `module`.

    The model is last, so that the other paths do not depend on whether there is one. On a `device`,
    the copies of the loss's tensors take the paths of the originals.
    """
    roots: dict[str, Any] = {
        name: value
        for name, value in vars(problem).items()
        if callable(value) and name not in _NOT_IN_A_GRADIENT
    }
    loss = roots.get("loss_function")
    if isinstance(loss, nn.Module) and device is not None:
        for name, tensor in moved_tensors(loss, device).items():
            roots[f"loss_function.{name}"] = tensor
    return roots | {MODEL: module}


@contextmanager
def leaving_no_state(
    problem: Problem, module: nn.Module | None, device: torch.device, state: Packed | None = None
) -> Generator[Baseline]:
    """Put `state` in place, and afterwards undo it, and what the block has changed."""
    baseline = Baseline(roots_of(problem, module, device))
    try:
        baseline.put(unpack(state or [], baseline.objects))
        yield baseline
    finally:
        baseline.undo()


@contextmanager
def loss_in_eval_mode(problem: Problem, device: torch.device) -> Generator[None]:
    """Put a loss module in eval mode. Then restore each part's mode, which may have been eval."""
    roots = roots_of(problem, None, device).values()
    losses = [root for root in roots if isinstance(root, nn.Module)]
    modes = [(part, part.training) for loss in losses for part in loss.modules()]
    try:
        for loss in losses:
            loss.eval()
        yield
    finally:
        for part, mode in modes:
            part.training = mode


def repeat_state(problem: Problem, module: nn.Module, device: torch.device) -> None:
    """Begin every later pass of `module` with the state that it and the loss have now."""
    baseline = Baseline(roots_of(problem, module, device))

    def restore(*_: object) -> None:
        # The caller may change the mode, and swap tensors, as `functional_call` does.
        baseline.restore(
            (path, key)
            for path, key in baseline.changes()
            if key != "training" and not path.endswith(("._parameters", "._buffers"))
        )

    module.register_forward_pre_hook(restore)


def give_state(problem: Problem, module: nn.Module, other: nn.Module, state: Packed) -> None:
    """Put `state` into `module` for good, but not into the loss, or what `other` also reaches.

    If the factory gives each model the same object, such as a config, `module` gets a copy of it.
    """
    device = next(module.parameters()).device
    shared = Baseline(roots_of(problem, other, device))
    own = Baseline(roots_of(problem, module, device))
    changes = unpack(state, own.objects)
    own.put(changes)
    changed = {path for path, _ in changes if id(own.objects[path]) in shared.paths}
    copies: dict[int, Any] = {}
    for layer in module.modules() if changed else ():
        for name, value in vars(layer).items():
            is_shared = id(value) in shared.paths and id(value) in own.paths
            if is_shared and any(path.startswith(own.paths[id(value)]) for path in changed):
                with suppress(TypeError):  # It holds a lock, for example.
                    vars(layer)[name] = copy.deepcopy(value, copies)
    shared.undo()
