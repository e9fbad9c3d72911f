"""Helpers shared by the integrations.

Checkpoints work alike in all of them. The framework saves only rank 0's optimizer state. For an
exact resume, each other rank writes its own state, its *part*, to a file next to the checkpoint.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from ..core.method import Method
from ..system.shell import install_command

LIGHTNING_CANNOT_SHARE = (
    "Lightning cannot share batches, because it ends each rank's epoch after len(loader) batches; "
    "use offbeat launch --balance-batches with AllReduceSGD and Lightning's own DDP strategy"
)


def require_package(package: str, extra: str) -> None:
    """Raise ModuleNotFoundError, naming the extra to install, if `package` is missing."""
    if importlib.util.find_spec(package) is None:
        raise ModuleNotFoundError(
            f"{package} is not installed: {install_command(extra)}", name=package
        )


@contextmanager
def override_attribute(target: object, name: str, value: object) -> Generator[None]:
    """Temporarily set an attribute of an offbeat object. Use `util.patches` for other libraries."""
    previous = getattr(target, name)
    setattr(target, name, value)
    try:
        yield
    finally:
        setattr(target, name, previous)


def parameters_of(optimizer: Optimizer) -> set[Tensor]:
    return {parameter for group in optimizer.param_groups for parameter in group["params"]}


@contextmanager
def temporarily_unfreeze(parameters: Iterable[Tensor]) -> Generator[None]:
    """Temporarily make parameters require gradients, so that `distribute` includes them."""
    frozen = [parameter.requires_grad_() for parameter in parameters if not parameter.requires_grad]
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


def exact_argument(method: Method) -> bool | None:
    """Return the `exact` argument for `DistributedOptimizer.state_dict`.

    None saves each rank's part if possible. False omits the parts, which a replicated method does
    not need, since all of its ranks have the same state.
    """
    return False if method.replicated else None


def rank_part(state: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the state that this rank must save, in addition to rank 0's, for an exact resume."""
    if "nodes" not in state or state["rank"] == 0:  # Only an exact state dict has "nodes".
        return None
    # Omit the plain copies of the parameters and optimizer state, which "nodes" holds too.
    return {key: value for key, value in state.items() if key != "parameters"} | {"state": {}}


@contextmanager
def reading_rank_file(path: object) -> Generator[None]:
    """Report a damaged file. Depending on the damage, `torch.load` raises almost any error."""
    try:
        yield
    except Exception as error:
        raise ValueError(
            f"cannot read {path} ({type(error).__name__}); restore it, or delete it to resume all "
            "ranks from rank 0's state"
        ) from error


def state_to_load(main: Mapping[str, Any], part: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return this rank's `part`, or rank 0's `main` if `part` is missing or from another save."""
    # The parts of one exact checkpoint have the same identifier under "save".
    return part if part is not None and part.get("save") == main.get("save") else main
