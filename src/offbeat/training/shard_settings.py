"""Refuse an optimizer class or function that depends on how the model is split among servers.

Each server calls the factory with its own shard. If the factory picks parameters by position, every
shard then has a "last layer".
"""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor, nn
from torch.optim import Optimizer

from ..optim.combined import Combined
from ..optim.delayed import Delayed
from ..problems.batch import leaves
from ..problems.means import is_number
from ..tensors.fast_paths import is_user_factory
from .determinism import seeded
from .experiment_setup import ExperimentSetup
from .optimizers import takes_names

Settings = dict[str, str]
"""The optimizer class and the numeric settings of a parameter, as text."""


def require_same_on_shards(setup: ExperimentSetup) -> None:
    """Raise ValueError if a parameter gets other settings on its shard than in the whole model.

    Call this where a new run starts. A replay or a resumed run keeps the settings it began with.
    """
    factory = setup.experiment.optimizer
    if len(setup.servers) < 2 or not is_user_factory(factory) or takes_names(factory):
        return
    whole = _settings_by_name(setup, setup.layout.names)
    for layout in setup.server_layouts:
        for name, on_shard in _settings_by_name(setup, layout.names).items():
            for key in whole[name] | on_shard:
                if whole[name].get(key) != on_shard.get(key):
                    raise ValueError(
                        f"the optimizer factory gives {name} the {key} {whole[name].get(key)} in "
                        f"the whole model, but {on_shard.get(key)} on its server, which passes "
                        "only its own shard; name the factory's first argument named_parameters "
                        "and select parameters by name, or use one server"
                    )


def _settings_by_name(setup: ExperimentSetup, names: Iterable[str]) -> dict[str, Settings]:
    """Call the factory on copies of these initial parameters, always with the same random state."""
    initial = dict(zip(setup.layout.names, setup.layout.views(setup.initial), strict=True))
    named = [(name, nn.Parameter(initial[name].clone())) for name in names]
    with seeded(setup.experiment.seed, setup.initial.device):
        found = _settings_by_parameter(setup.make_optimizer(named))
    return {name: found.get(parameter, {"optimizer": "None"}) for name, parameter in named}


def _settings_by_parameter(optimizer: Optimizer) -> dict[Tensor, Settings]:
    if isinstance(optimizer, Delayed):
        return _settings_by_parameter(optimizer.optimizer)
    found: dict[Tensor, Settings] = {}
    if isinstance(optimizer, Combined):
        for part in optimizer.optimizers:
            found |= _settings_by_parameter(part)
        return found
    # PyTorch's classes read only their own settings. Any other entry of a group is a label.
    is_stock = type(optimizer).__module__.startswith("torch.optim.")
    for group in optimizer.param_groups:
        settings = {"optimizer": type(optimizer).__name__}
        for key, value in group.items():
            is_setting = key in optimizer.defaults if is_stock else key != "params"
            if is_setting and all(map(is_number, leaves(value))):
                settings[key] = ", ".join(str(float(number)) for number in leaves(value))
        found |= dict.fromkeys(group["params"], settings)
    return found
