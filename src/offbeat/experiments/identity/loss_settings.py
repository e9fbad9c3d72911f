"""Checksums of the settings of a loss module, which its `repr` omits."""

from __future__ import annotations

import numpy as np
from torch import Tensor, nn

from ...problems import Problem, Supervised
from ...util.credentials import is_credential
from ...util.signatures import signature_of
from .digest import Digester
from .inputs import Inputs

_NUMBERS = (int, float, np.integer, np.floating, np.bool_)
_SETTING_TYPES = (*_NUMBERS, type(None), str, tuple, list, Tensor, np.ndarray)


def loss_settings(problem: Problem) -> Inputs:
    """Return a checksum for each setting, by a name such as "HuberLoss.delta".

    A setting is an attribute with the name of an argument of `__init__`. Other attributes, such as
    a counter, may change during training.
    """
    loss = problem.loss_function if isinstance(problem, Supervised) else None
    checksums: Inputs = {}
    for path, module in loss.named_modules() if isinstance(loss, nn.Module) else ():
        bases = type(module).__mro__
        for name in sorted({n for cls in bases for n in signature_of(cls.__init__).parameters}):
            value = getattr(module, name, module)
            if isinstance(value, _SETTING_TYPES) and not is_credential(name, value):
                key = ".".join(filter(None, (type(loss).__name__, path, name)))
                value = float(value) if isinstance(value, _NUMBERS) else value
                checksums[key] = Digester().digest(value, files=False)
    return checksums
