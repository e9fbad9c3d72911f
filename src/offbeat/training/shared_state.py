"""Notice state in a global variable or a closure, which workers and runs cannot each have."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager

import torch
from torch import nn

from ..experiments.identity.variable_record import checksums_of
from ..problems import Problem
from ..python_state.instances import roots_of
from ..util.notices import join_names

REMEDY = "keep it in an attribute of the model, or of a module that you pass as loss_function"


def code_of_gradient(problem: Problem, module: nn.Module, device: torch.device) -> list[object]:
    """Return what a gradient calls. A factory or a dataset is free to count its calls."""
    return [*roots_of(problem, module, device).values(), type(problem).loss]


@contextmanager
def changed_variables(code: Sequence[object]) -> Generator[list[str]]:
    """Yield a list that gets the names of the code's small variables which the block changes."""
    names: list[str] = []
    before = checksums_of(code)
    yield names
    names += [name for name, now in checksums_of(code).items() if before.get(name) != now]


def shared_state_notes(names: Sequence[str]) -> list[str]:
    if not names:
        return []
    return [
        f"the model or the loss changes {join_names(names)}, which all workers, evaluations and "
        f"runs share, and checkpoints omit; if training depends on it, {REMEDY}"
    ]
