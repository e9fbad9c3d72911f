"""Pass the user's edits of a model on to the copies that offbeat trains in its place."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Collection, Generator, Mapping
from contextlib import contextmanager
from typing import Any, override

import torch
from torch import Tensor, nn
from torch.autograd.graph import increment_version

from ..python_state.baseline import MODEL, BaselineWithHooks
from ..python_state.packing import Changes, Key
from ..python_state.places import is_dense
from ..tensors.batch_norm import is_batch_norm
from ..tensors.parameters import trained_parameters
from ..util.errors import RunError


class _Editable(BaselineWithHooks):
    """Also watches what is not a worker's state: frozen weights and batch norm statistics.

    These tensors are watched by their versions, which a pass through batch norm leaves unchanged.
    """

    def __init__(self, model: nn.Module) -> None:
        self._weights: dict[str, tuple[int, int]] = {}
        super().__init__({MODEL: model})

    @override
    def changes(self) -> Changes:
        written = [p for p, stamp in self._weights.items() if _stamp(self.objects[p]) != stamp]
        tensors = {(path, None): self.objects[path] for path in written + self.written_uncopied()}
        return super().changes() | tensors

    @override
    def _watch_member(self, path: str, tensor: Tensor, module: nn.Module) -> None:
        if not (is_batch_norm(module) or isinstance(tensor, nn.Parameter)):
            super()._watch_member(path, tensor, module)
        elif is_dense(tensor) and not tensor.requires_grad:
            self._weights[path] = _stamp(tensor)


class CopiedLayers:
    """The copies of a model whose factory reuses layers. The user's code reaches only `original`.

    Args:
        reused: the ids of the layers that the factory puts into every model.
    """

    def __init__(self, original: nn.Module, reused: Collection[int]) -> None:
        self.original = original
        self._watch()
        held = [layer for layer in original.modules() if id(layer) in reused]
        inner = {id(child) for layer in held for child in layer.children()}
        self._outermost = [original, *(layer for layer in held if id(layer) not in inner)]
        self._copies: list[weakref.ref[nn.Module]] = []
        self._changed_parameter: str | None = None
        self._new_heads: set[Key] = set()
        """What each call of the factory replaces, if that includes a trained parameter."""

    def _watch(self) -> None:
        self._baseline = _Editable(self.original)
        self._trained = dict(trained_parameters(self.original))
        self._parameters = [(p, p.requires_grad) for p in self.original.parameters()]

    def add(self, copied: nn.Module) -> None:
        self._copies = [*(each for each in self._copies if each() is not None), weakref.ref(copied)]

    def discard(self, copied: nn.Module) -> None:
        self._copies = [each for each in self._copies if each() is not copied]

    @contextmanager
    def calling_factory(self) -> Generator[None]:
        """Do not take for an edit what the block changes, as when the factory replaces a head."""
        self._edit_copies()
        watched, trained = self._baseline, self._trained
        try:
            yield
        finally:
            self._watch()
        if _replaced(trained, self._trained):
            self._new_heads = {(path, key) for path, key in watched.changes() if key is not None}

    def check_callbacks(self) -> None:
        """Call this after callbacks. A parameter that they have replaced is never a new head."""
        if changed := _replaced(self._trained, dict(trained_parameters(self.original))):
            self._changed_parameter = changed[0]

    def pass_on_edits(self) -> None:
        """Make each edit since the last call in all copies.

        Raises:
            RunError: if an edit has changed which parameters train.
        """
        self._edit_copies()
        name, self._changed_parameter = self._changed_parameter, None
        if name is not None:
            raise RunError(
                f"the parameter {name} was added, replaced, frozen or unfrozen during the run, "
                "but a run trains the same parameters throughout; do that in the model factory, "
                "and do not call the factory from a callback"
            )

    def _edit_copies(self) -> None:
        edits = self._baseline.changes()
        if not edits and all(p.requires_grad == trains for p, trains in self._parameters):
            return
        watched, trained = self._baseline, self._trained
        self._watch()
        changed = _replaced(trained, self._trained)
        if self._new_heads and self._new_heads <= edits.keys():  # Another run or a check built it.
            edits = {key: value for key, value in edits.items() if key not in self._new_heads}
            changed = sorted(trained.keys() ^ self._trained.keys())
        if changed:
            self._changed_parameter = changed[0]
            return
        # The mode of a whole model is set to run it. That of one layer is set to freeze it.
        if any((watched.paths.get(id(m)), "training") in edits for m in self._outermost):
            edits = {(path, key): edits[path, key] for path, key in edits if key != "training"}
        for reference in self._copies if edits else ():
            if (twin := reference()) is not None:
                _edit(twin, edits, watched.paths)


def _replaced(before: Mapping[str, Tensor], now: Mapping[str, Tensor]) -> list[str]:
    return [name for name in {**before, **now} if now.get(name) is not before.get(name)]


def _edit(twin: nn.Module, edits: Changes, paths: Mapping[int, str]) -> None:
    """Make edits in a copy. `paths` has the path of each object of the original, by its id."""
    own = _Editable(twin)
    twins = {key: own.objects[path] for key, path in paths.items() if path in own.objects}
    device = next(twin.parameters()).device
    for (path, key), value in edits.items():
        if isinstance(target := own.objects.get(path), Tensor):
            _assign(target, value)
            continue
        copied = _copy_of(value, twins)
        if path.endswith(("._modules", "._buffers", "._parameters")):
            copied = _on_device(copied, device)
        own.put({(path, key): copied})
    if not twin.training:
        twin.eval()


def _stamp(tensor: Tensor) -> tuple[int, int]:
    return tensor._version, tensor.data_ptr()


def _assign(target: Tensor, value: Tensor) -> None:
    """Give a copy's tensor the new value. A frozen parameter may share the user's memory."""
    target.data = value.detach().to(target.device, copy=not isinstance(value, nn.Parameter))
    increment_version(target)


def _copy_of(value: Any, twins: dict[int, Any]) -> Any:
    """Return a deep copy that refers to `twins` in place of the objects with these ids."""
    try:
        return copy.deepcopy(value, twins)
    except TypeError, RuntimeError:  # An open file or the output of a pass is shared.
        return value


def _on_device(value: Any, device: torch.device) -> Any:
    if isinstance(value, nn.Parameter):
        return nn.Parameter(value.to(device), requires_grad=False)
    return value.to(device) if isinstance(value, nn.Module | Tensor) else value
