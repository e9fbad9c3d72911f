"""The entries of a model's `state_dict`, which need not be tensors that a run can save."""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor, nn


def copy_state(module: nn.Module, omitted: Collection[str]) -> dict[str, Any]:
    """Return a copy of a module's `state_dict` without the `omitted` entries."""
    state = module.state_dict()
    copies = {name: copy_entry(value) for name, value in state.items() if name not in omitted}
    return with_versions(copies, state)


def copy_entry(value: Any) -> Any:
    return value.clone() if isinstance(value, Tensor) else copy.deepcopy(value)


def with_versions(state: Mapping[str, Any], source: Mapping[str, Any]) -> dict[str, Any]:
    """Return `state` with the layers' versions from `source`. Quantized layers load by them."""
    result = OrderedDict(state)
    vars(result).update(getattr(source, "__dict__", {}))
    return result


def unsavable_entry(state: Mapping[str, Any]) -> str | None:
    """Describe the first entry that model.safetensors cannot hold, if there is one."""
    for name, value in state.items():
        if not isinstance(value, Tensor):
            return f"{name} is of type {type(value).__name__}"
        if value.is_quantized:
            return f"{name} is a quantized tensor"
        # A subclass may wrap other tensors, as the quantized weights of torchao do.
        is_subclass = type(value) is not Tensor and value.layout == torch.strided
        if (
            value.is_nested
            or value.is_meta
            or (is_subclass and value.numel() and not value.data_ptr())
        ):
            return f"{name} is a tensor without plain storage"
    return None


def refuse_unsavable(entry: str | None) -> None:
    """Raise ValueError if `unsavable_entry` has found one."""
    if entry is not None:
        raise ValueError(
            f"a run of this model cannot be saved: in its state_dict, {entry}, but "
            "model.safetensors holds only plain tensors; store that entry as such a tensor, or "
            "train in Python without a directory and call torch.save(run.state_dict, path)"
        )
