"""The runtimes that execute a method: the simulator, real processes and the user's loop."""

from types import ModuleType

from ..util.moved import submodule


def __getattr__(name: str) -> ModuleType:
    return submodule(__name__, name)
