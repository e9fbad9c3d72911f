"""timm's LARS and LAMB, imported without the rest of timm.

`import timm.optim` also imports timm's models, which need a torchvision that matches torch. The
optimizers need only torch, so `pip install --no-deps timm` is enough.
"""

from __future__ import annotations

import importlib
import sys
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

PACKAGE = "timm_optim"
"""A separate package name for `timm/optim`, so that a regular `import timm` is not affected."""

found = find_spec("timm")
if found is None or found.submodule_search_locations is None:
    raise ImportError("timm is not installed", name="timm")
if PACKAGE not in sys.modules:
    package = ModuleType(PACKAGE)
    package.__path__ = [str(Path(place) / "optim") for place in found.submodule_search_locations]
    sys.modules[PACKAGE] = package

Lars = importlib.import_module(f"{PACKAGE}.lars").Lars
Lamb = importlib.import_module(f"{PACKAGE}.lamb").Lamb
