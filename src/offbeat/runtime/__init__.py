"""The core that training scripts and experiments share: scheduler, hosts, journals, rendezvous."""

from types import ModuleType

from ..util.moved import submodule


def __getattr__(name: str) -> ModuleType:
    return submodule(__name__, name)
