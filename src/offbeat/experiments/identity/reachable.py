"""Find the user's imported code and the random generators that a value can reach."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import CodeType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from ...system.pickling import is_sent_by_name
from ...util.plain_classes import is_cache
from ...util.used_imports import dotted_names
from ...util.user_code import is_user_file
from .digest import Digester


class Reachable(Digester):
    """Follows a value's attributes and the globals of the user's functions, and reads no data.

    Attributes:
        imported: what a child process gets by importing the user's files, as "module:name". These
            are classes, functions, and the variables that code reads as `module.name`.
        generators: those of Python, NumPy and PyTorch.
    """

    def __init__(self, root: object) -> None:
        super().__init__()
        self.imported: dict[str, object] = {}
        self.generators: list[Any] = []
        self.digest(root)

    def values(self) -> list[object]:
        """Return the objects that were reached, other than scalars, text and arrays."""
        return [value for value, _ in self._seen.values()]

    def digest(self, value: Any, *, files: bool = True) -> int:
        if isinstance(value, torch.Tensor | np.ndarray | str):
            return 0
        if _restorer(value):
            self.generators.append(value)
            return 0
        is_imported = isinstance(value, type | FunctionType) and is_sent_by_name(value)
        if is_imported and _is_users(sys.modules[value.__module__]):
            self.imported[f"{value.__module__}:{value.__qualname__}"] = value
        return super().digest(value, files=False)

    def _add_sources(self, module: str) -> bool:
        return module in sys.modules and _is_users(sys.modules[module])  # No file is read.

    def _code_components(self, code: CodeType, namespace: Mapping[str, Any]) -> Iterator[object]:
        yield from super()._code_components(code, namespace)
        for module, name in _module_attributes(code, namespace):
            value = vars(module)[name]
            is_skipped = name.startswith("__") or is_cache(name, value)
            if _is_users(module) and not (is_skipped or isinstance(value, ModuleType)):
                self.imported[f"{module.__name__}:{name}"] = value
                self.digest(value)


@contextmanager
def keeping_generators(root: object, seed: int | None = None) -> Generator[None]:
    """Restore the generators that `root` reaches after the block, in which they have `seed`."""
    generators = Reachable(root).generators
    restorers = list(filter(None, map(_restorer, generators)))
    try:
        if seed is not None:
            for generator in generators:
                _seed(generator, seed)
        yield
    finally:
        for restore in restorers:
            restore()


def _restorer(value: object) -> Callable[[], object] | None:
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return partial(value.setstate, value.getstate())
    if isinstance(value, torch.Generator):
        return partial(value.set_state, value.get_state())
    if isinstance(value, np.random.RandomState):
        return partial(value.set_state, value.get_state(legacy=False))
    if isinstance(value, np.random.BitGenerator):  # Each `np.random.Generator` reaches one.
        return partial(setattr, value, "state", value.state)
    return None


def _seed(generator: Any, seed: int) -> None:
    if isinstance(generator, np.random.BitGenerator):
        generator.state = type(generator)(seed).state
    elif isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    else:
        generator.seed(seed)


def _is_users(module: ModuleType) -> bool:
    """Return whether a module is the user's, and a child process imports it by its name."""
    file = getattr(module, "__file__", None)
    return sys.modules.get(module.__name__) is module and is_user_file(file)


def _module_attributes(
    code: CodeType, namespace: Mapping[str, Any]
) -> Iterator[tuple[ModuleType, str]]:
    """Yield each attribute that code reads from a global module, as in `package.module.name`."""
    for first, *attributes in dotted_names(code):
        owner = namespace.get(first)
        for name in attributes:
            if not (isinstance(owner, ModuleType) and name in vars(owner)):
                break
            yield owner, name
            owner = vars(owner)[name]
