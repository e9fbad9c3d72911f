"""The decorators that compile the Hogwild! kernels with Numba, and cache them on disk."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numba
from numba.core import config as _config
from numba.core.caching import FunctionCache
from numba.extending import register_jitable

from ...util.files import cache_folders
from ...util.private_names import Library

# Numba's config has no type annotations.
config: Any = _config

LIBRARY = Library("numba", "0.61 to 0.68")
LIBRARY.declare("numba.core.dispatcher:Dispatcher", "_cache")
CACHE_DIRECTORY = cache_folders()[-1] / "compiled"
"""The directory for cached machine code. NUMBA_CACHE_DIR overrides it."""
FASTMATH = {"reassoc", "contract", "arcp", "nsz"}
"""Fast-math flags that let sums be vectorized, but keep inf and NaN, which signal divergence."""


class _OptionalCache(FunctionCache):
    def save_overload(self, sig: Any, data: Any) -> None:
        with suppress(OSError):  # The disk may be full, or the user over their quota.
            super().save_overload(sig, data)


def compiled(function: Callable[..., Any]) -> Any:
    """Compile `function` on its first call, to machine code that releases the GIL.

    The code is cached on disk. Numba checks only the function's own file for changes, although it
    includes code from other files, so the cache directory is named after a hash of this package.
    """
    kernel: Any = numba.njit(nogil=True, error_model="numpy", fastmath=FASTMATH)(function)
    user_directory = config.CACHE_DIR
    config.CACHE_DIR = user_directory or str(CACHE_DIRECTORY / _source_hash())
    try:
        kernel._cache = _OptionalCache(function)
    except RuntimeError:
        pass  # No cache directory is writable, so every process compiles its own code.
    finally:
        config.CACHE_DIR = user_directory
    return kernel


def part(function: Callable[..., Any]) -> Any:
    """Compile `function` only for compiled callers. Calls from Python run it uncompiled.

    This skips the Python wrapper, which can take as long to compile as the function itself.
    """
    return register_jitable(error_model="numpy", fastmath=FASTMATH, no_cfunc_wrapper=True)(function)


def inlined(function: Callable[..., Any]) -> Any:
    """Inline `function` into its compiled callers.

    This avoids passing tuples of arrays to a call, which takes as long as a hundred additions.
    """
    return numba.njit(inline="always")(function)


def _source_hash() -> str:
    digest = hashlib.sha256(numba.__version__.encode())
    for source in sorted(Path(__file__).parents[1].rglob("*.py")):
        digest.update(source.read_bytes())
    return digest.hexdigest()[:16]
