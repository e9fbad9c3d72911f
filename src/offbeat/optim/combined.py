"""Several optimizers behind the interface of one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from .wrapper import Wrapper


class Combined(Wrapper):
    """Steps several optimizers with disjoint parameters as one.

        optimizer = Combined([Muon(matrices, lr=0.02), AdamW(others, lr=3e-4)])

    `param_groups` and `state` are live views of the wrapped optimizers, so a learning rate
    scheduler can be attached to either. `state_dict` has the layout of a single optimizer's.

    Args:
        optimizers: the optimizers, stepped in this order.

    Raises:
        ValueError: if there is no optimizer, or two share a parameter.
    """

    def __init__(self, optimizers: Iterable[Optimizer]) -> None:
        self.optimizers = tuple(optimizers)
        items = list[object](self.optimizers)
        if not items or not all(isinstance(item, Optimizer) for item in items):
            kinds = ", ".join(type(item).__name__ for item in items)
            raise ValueError(f"Combined needs a list of one or more optimizers, got [{kinds}]")
        seen = set[Tensor]()
        for optimizer in self.optimizers:
            if shared := [p for p in _parameters(optimizer) if p in seen]:
                raise ValueError(
                    f"a parameter of shape {tuple(shared[0].shape)} is in more than one "
                    "optimizer; assign each parameter to one"
                )
            seen.update(_parameters(optimizer))
        # Keep only the defaults that all optimizers have, with the first one's values.
        first, *others = (optimizer.defaults for optimizer in self.optimizers)
        self.defaults = {key: first[key] for key in first if all(key in d for d in others)}
        self.state = _States(self.optimizers)  # pyright: ignore[reportAttributeAccessIssue]
        super().__init__()

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # pyright: ignore[reportIncompatibleVariableOverride]
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Call `closure` once, if given, then step every optimizer."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for optimizer in self.optimizers:
            optimizer.step()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        for optimizer in self.optimizers:
            optimizer.zero_grad(set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        raise ValueError("Combined cannot add a parameter group; add it to one of `optimizers`")

    def _save(self) -> dict[str, Any]:
        """Return the merged state, with parameters numbered across all optimizers.

        If optimizer i saves more than "state" and "param_groups", the rest goes under "extra_i".
        """
        merged: dict[str, Any] = {"state": {}, "param_groups": []}
        offset = 0
        for position, optimizer in enumerate(self.optimizers):
            saved = dict(optimizer.state_dict())
            merged["state"] |= {
                offset + index: state for index, state in saved.pop("state").items()
            }
            merged["param_groups"] += [
                group | {"params": [offset + index for index in group["params"]]}
                for group in saved.pop("param_groups")
            ]
            if saved:  # For example, the queue of a `Delayed`.
                merged[f"extra_{position}"] = saved
            offset += len(_parameters(optimizer))
        return merged

    def _load(self, state_dict: Mapping[str, Any]) -> None:
        saved = [len(group["params"]) for group in state_dict["param_groups"]]
        expected = [len(group["params"]) for group in self.param_groups]
        if saved != expected:
            raise ValueError(f"the saved parameter groups have sizes {saved}; expected {expected}")
        # Give each optimizer its groups. `load_state_dict` maps the numbers to its parameters.
        remaining_groups, states = iter(state_dict["param_groups"]), state_dict["state"]
        for position, optimizer in enumerate(self.optimizers):
            groups = list(islice(remaining_groups, len(optimizer.param_groups)))
            state = {key: states[key] for g in groups for key in g["params"] if key in states}
            extra = state_dict.get(f"extra_{position}", {})
            optimizer.load_state_dict({"state": state, "param_groups": groups, **extra})


class _States(MutableMapping[Tensor, Any]):
    """Routes each parameter to the state of the optimizer that owns it."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers

    def _owner(self, key: Tensor) -> Optimizer:
        for optimizer in self._optimizers:
            if key in optimizer.state:
                return optimizer
        for optimizer in self._optimizers:
            if any(key is parameter for parameter in _parameters(optimizer)):
                return optimizer
        raise KeyError(key)

    def __getitem__(self, key: Tensor) -> Any:
        return self._owner(key).state[key]

    def __setitem__(self, key: Tensor, value: Any) -> None:
        self._owner(key).state[key] = value

    def __delitem__(self, key: Tensor) -> None:
        del self._owner(key).state[key]

    def __iter__(self) -> Iterator[Tensor]:
        return (key for optimizer in self._optimizers for key in optimizer.state)

    def __len__(self) -> int:
        return sum(len(optimizer.state) for optimizer in self._optimizers)

    # The inherited versions of these two would create entries in the underlying defaultdicts.
    def __contains__(self, key: object) -> bool:
        return any(key in optimizer.state for optimizer in self._optimizers)

    def get(self, key: Tensor, default: Any = None) -> Any:
        return self[key] if key in self else default


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
