"""The core that training scripts and experiments share: scheduler, hosts, journals, rendezvous."""

from functools import partial
from typing import TYPE_CHECKING

from ..util.moved import submodule

if not TYPE_CHECKING:  # Otherwise, type checkers would accept any misspelled name.
    __getattr__ = partial(submodule, __name__)
