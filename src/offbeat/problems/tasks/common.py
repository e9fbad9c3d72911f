"""Argument checks, optional imports, notices and metrics shared by the problems in this folder."""

import importlib
import multiprocessing
import os
from collections.abc import Mapping
from typing import Any

import torch

from offbeat.system.shell import install_command
from offbeat.util.notices import say, say_once

ANY_CLASSES = "any"
"""The value of `Summary.classes` for a problem whose classes depend on the user's files."""


def import_extra(package: str, extra: str) -> Any:
    """Import an optional dependency, or raise ValueError with the command that installs it."""
    # Disable the thread pool of Hugging Face's tokenizers, which does not survive forking workers.
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    try:
        return importlib.import_module(package)
    except ImportError as error:
        raise ValueError(f"cannot import {package}: {install_command(extra)}") from error


def store_paths_as_text(problem: object) -> None:
    """Convert the `Path` fields of a frozen dataclass to strings, which configs can store."""
    for name, value in vars(problem).items():
        if isinstance(value, os.PathLike):
            object.__setattr__(problem, name, os.fspath(value))


def note(text: str, *, once: bool = False) -> None:
    """Tell the user how data was interpreted, without repeating it in every worker."""
    if multiprocessing.parent_process() is None:
        (say_once if once else say)(text)


def perplexity(means: Mapping[str, float]) -> dict[str, float]:
    """Return the perplexity for a mean loss per token; it is infinite on overflow."""
    return {"perplexity": torch.tensor(means["loss"], dtype=torch.float64).exp().item()}
