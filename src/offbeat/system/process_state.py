"""The settings of a process that affect training, and that its workers must therefore share."""

from __future__ import annotations

import functools
import os
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import torch

from ..util.devices import AUTOCAST_DTYPES
from .shared_files import Reduced

_Setting = tuple[Callable[[], Any], Callable[[Any], Any]]
"""A getter and a setter."""


def _find(path: str) -> Any:
    return functools.reduce(getattr, path.split("."), torch)


def _functions(getter: str, setter: str) -> _Setting:
    return lambda: _find(getter)(), lambda value: _find(setter)(value)


def _autocast(getter: str, setter: str, device: str) -> _Setting:
    return lambda: _find(getter)(device), lambda value: _find(setter)(device, value)


def _flag(path: str) -> _Setting:
    owner, _, name = f"backends.{path}".rpartition(".")
    return lambda: getattr(_find(owner), name), lambda value: setattr(_find(owner), name, value)


# The older TF32 settings come first, since they also set the newer ones.
_SETTINGS: list[_Setting] = [
    *(
        _functions(f"get_{name}", f"set_{name}")
        for name in ("default_dtype", "deterministic_debug_mode", "float32_matmul_precision")
    ),
    *(
        _functions(f"backends.cuda.{name}_sdp_enabled", f"backends.cuda.enable_{name}_sdp")
        for name in ("flash", "mem_efficient", "cudnn", "math")
    ),
    *map(_flag, ("cudnn.enabled", "cudnn.deterministic", "cudnn.benchmark", "cudnn.allow_tf32")),
    *map(_flag, ("mkldnn.enabled", "mkldnn.deterministic", "fp32_precision")),
    *(_flag(f"{node}.fp32_precision") for node in ("cudnn", "cudnn.conv", "cudnn.rnn")),
    *(_flag(f"mkldnn.{node}.fp32_precision") for node in ("conv", "rnn", "matmul")),
    _flag("cuda.matmul.fp32_precision"),
    *(_flag(f"cuda.matmul.allow_{kind}_reduced_precision_reduction") for kind in ("fp16", "bf16")),
    _functions("is_autocast_cache_enabled", "set_autocast_cache_enabled"),
    *(_autocast("is_autocast_enabled", "set_autocast_enabled", kind) for kind in AUTOCAST_DTYPES),
    *(_autocast("get_autocast_dtype", "set_autocast_dtype", kind) for kind in AUTOCAST_DTYPES),
]


def process_state(extra_environment: Mapping[str, str]) -> object:
    """Return an object that gives the process that unpickles it the current settings."""
    return Reduced(_apply, {**os.environ, **extra_environment}, os.getcwd(), torch_settings())


def torch_settings() -> list[Any]:
    """Return the default dtype, autocast, and PyTorch's precision and determinism flags."""
    return [_read(get) for get, _ in _SETTINGS]


def _read(get: Callable[[], Any]) -> Any:
    """Return a setting, or None if this PyTorch lacks it or its newer interface overrides it."""
    with suppress(AttributeError, RuntimeError), warnings.catch_warnings(action="ignore"):
        return get()


def _apply(environment: dict[str, str], directory: str, values: list[Any]) -> None:
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment.items() - os.environ.items())
    os.chdir(directory)
    apply_torch_settings(values)


def apply_torch_settings(values: list[Any]) -> None:
    """Give this process the result of `torch_settings` in another one."""
    for (get, set_value), value in zip(_SETTINGS, values, strict=True):
        if value is not None and _read(get) != value:
            set_value(value)
