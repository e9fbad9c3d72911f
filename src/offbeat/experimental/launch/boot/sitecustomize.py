"""Install the hooks of `offbeat launch` when torch is imported. Python runs this at startup.

`offbeat launch` puts this directory on PYTHONPATH. Importing torch here would be too early for
scripts that set environment variables first.
"""

from __future__ import annotations

import importlib.machinery
import importlib.util
import os
import sys
from types import ModuleType
from typing import Any


class _AfterTorch:
    """An import finder that lets the other finders locate torch, and then installs the hooks."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name != "torch":
            return None
        others = (finder for finder in sys.meta_path if finder is not self)
        spec: Any = next(filter(None, (finder.find_spec(name, path) for finder in others)), None)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                # The script may have started a Python from an environment without offbeat.
                if module.__name__ == "torch" and importlib.util.find_spec("offbeat"):
                    importlib.import_module("offbeat.experimental.launch.hooks").install()

            spec.loader.exec_module = exec_module
        return spec


def _run_hidden_sitecustomize() -> None:
    """Run the environment's own `sitecustomize` module, which this file shadows."""
    others = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _AfterTorch())
    _run_hidden_sitecustomize()  # Last, because it may import torch.
