"""The core that both products share: the scheduler, hosts of nodes, journals and rendezvous."""

from types import ModuleType

from ..util.moved import submodule


def __getattr__(name: str) -> ModuleType:
    return submodule(__name__, name)
