"""Pass the user's edits of a model on to the copies that offbeat trains in its place."""

from __future__ import annotations

import weakref
from typing import Any, NamedTuple

from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

_OF_PYTORCH = frozenset(vars(nn.Module()))
"""These include `training`, which a callback changes to evaluate the user's own instance."""


class _Original(NamedTuple):
    """A layer's attributes as its copies last got them, and those copies."""

    attributes: dict[str, Any]
    copies: list[weakref.ref[nn.Module]]


class CopiedLayers:
    """The layers of a factory that reuses some, which are all that the user's code can reach."""

    def __init__(self) -> None:
        self._originals: Any = WeakIdKeyDictionary()

    def add(self, original: nn.Module, copied: nn.Module) -> None:
        """Take note of a new deep copy of a model."""
        for layer, twin in zip(original.modules(), copied.modules(), strict=False):
            known = self._originals.setdefault(layer, _Original(_attributes_of(layer), []))
            alive = [each for each in known.copies if each() is not None]
            known.copies[:] = [*alive, weakref.ref(twin)]

    def pass_on_edits(self) -> None:
        """Set each attribute that was assigned since the last call on the layer's copies."""
        for layer, known in list(self._originals.items()):
            for name, value in _attributes_of(layer).items():
                if name in known.attributes and known.attributes[name] is value:
                    continue
                known.attributes[name] = value
                for reference in known.copies:
                    if (twin := reference()) is not None:
                        vars(twin)[name] = value


def _attributes_of(layer: nn.Module) -> dict[str, Any]:
    return {name: value for name, value in vars(layer).items() if name not in _OF_PYTORCH}
