"""Import classes and functions from references such as `my_file.py:MyMethod`.

The file is imported under its stem, with its folder on `sys.path`, so that a spawned process can
unpickle its classes under the same names. `reference` converts in the other direction, for saved
configs, and `unload_edited_modules` makes the next import pick up changes to the file.
"""

from __future__ import annotations

import difflib
import functools
import importlib
import keyword
import os
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from types import ModuleType
from typing import Any

from .file_cache import checksum
from .notices import say
from .user_code import user_sources

_REFERENCE = re.compile(r"(?P<file>.+\.py):(?P<name>[A-Za-z_]\w*)")

_IMPORTED: dict[tuple[str, str], dict[str, int]] = {}
"""The checksums of each imported module's sources at import time, keyed by module name and file."""


def is_reference(text: str) -> bool:
    """Whether `text` has the form `my_file.py:MyMethod`."""
    return _REFERENCE.fullmatch(text) is not None


def without_folder(name: str) -> str:
    """Strip the folder, which differs between machines, from a file reference."""
    return re.split(r"[/\\]", name)[-1] if is_reference(name) else name


def is_moved_reference(one: str, other: str) -> bool:
    """Return whether two references differ only in folder, and at least one file is missing."""
    if _is_absolute(one) and _is_absolute(other) and is_reference(one) and is_reference(other):
        is_missing = any(not Path(name.rpartition(":")[0]).exists() for name in (one, other))
        return is_missing and without_folder(one) == without_folder(other)
    return False


def _is_absolute(path: str) -> bool:
    """Return whether a path is absolute on any system, since saved runs move between systems."""
    return path.startswith("/") or PureWindowsPath(path).is_absolute()


def import_saved_reference(reference: str) -> str:
    """Like `import_path`, for a reference that a run saved with an absolute path.

    If the file does not exist, as on another machine or after the project has moved, use the file
    of the same name in the working directory and print a notice.
    """
    file, _, name = reference.rpartition(":")
    local = Path(PureWindowsPath(file).name)
    if not _is_absolute(file) or Path(file).exists() or not local.is_file():
        return import_path(reference)
    if local.stem not in sys.modules:
        say(f"{file} does not exist; using {local.resolve()} instead")
    return import_path(f"{local}:{name}")


def import_path(reference: str) -> str:
    """Import the file of `my_file.py:MyMethod` and return the dotted name `my_file.MyMethod`.

    Raises:
        ValueError: if the file or the name does not exist, or importing the file fails.
    """
    match = _REFERENCE.fullmatch(reference)
    if match is None:
        raise ValueError(f"{reference!r} does not have the form my_file.py:MyMethod")
    path = Path(match["file"]).expanduser().resolve()
    if not path.is_file():
        raise ValueError(f"cannot import {match['name']}: file {match['file']} does not exist")
    module = _import(path)
    if not hasattr(module, match["name"]):
        defined = [
            n for n, v in vars(module).items() if getattr(v, "__module__", None) == path.stem
        ]
        close = difflib.get_close_matches(match["name"], defined, n=3, cutoff=0.4) or defined[:5]
        hint = f"; it defines {', '.join(close)}" if close else ""
        raise ValueError(f"{match['file']} does not define {match['name']}{hint}")
    target = getattr(module, match["name"])
    if isinstance(target, functools.partial) and not hasattr(target, "__name__"):
        # jsonargparse and `reference` identify a function by these attributes.
        vars(target).update(__name__=match["name"], __module__=path.stem)
    return f"{path.stem}.{match['name']}"


def unload_edited_modules() -> None:
    """Unload the referenced modules whose files were edited, so that they are imported again."""
    for (name, source), checksums in list(_IMPORTED.items()):
        if any(checksum(file) != at_import for file, at_import in checksums.items()):
            del _IMPORTED[name, source]
            module = sys.modules.get(name)
            if getattr(module, "__file__", None) == source:
                del sys.modules[name]
                # Also remove it from its package, where `from package import name` would find it.
                package, _, attribute = name.rpartition(".")
                getattr(sys.modules.get(package), "__dict__", {}).pop(attribute, None)
                # Delete the cached bytecode, which Python would reuse if the file's size and
                # mtime, in seconds, are unchanged.
                with suppress(OSError, TypeError):
                    os.unlink(vars(module).get("__cached__", ""))
            importlib.invalidate_caches()


def map_strings(function: Callable[[str], Any], config: Any) -> Any:
    """Return a copy of nested mappings and lists, with `function` applied to each string value."""
    if isinstance(config, Mapping):
        return {key: map_strings(function, value) for key, value in config.items()}
    if isinstance(config, list):
        return [map_strings(function, value) for value in config]
    return function(config) if isinstance(config, str) else config


def import_references(config: Any) -> Any:
    """Import the file references in nested dicts and lists, and replace them by dotted names."""

    def imported(text: str) -> str:
        return import_saved_reference(text) if is_reference(text) else text

    return map_strings(imported, config)


def reference(target: Any) -> str:
    """Return the importable name of a class or function. This is the inverse of `import_path`.

    It is `package.module.Name` for installed code, and `/folder/my_file.py:Name` otherwise.
    """
    if not (hasattr(target, "__qualname__") or is_importable_by_name(target)):
        return f"{reference(type(target))}.__call__"  # Like a lambda, it cannot be imported.
    # Prefer `__name__`: the `__qualname__` of `torch.relu` names a class that does not exist.
    return reference_to(
        target.__module__, target.__name__ if is_importable_by_name(target) else target.__qualname__
    )


def is_importable_by_name(target: Any) -> bool:
    """Return whether an object is in its module under its `__name__`, unlike a lambda or method."""
    name = getattr(target, "__name__", "")
    return getattr(sys.modules.get(getattr(target, "__module__", "")), name, None) is target


def reference_to(module_name: str, name: str) -> str:
    """Return the `reference` to attribute `name` of a module that has been imported."""
    module = sys.modules.get(module_name)
    spec = getattr(module, "__spec__", None)
    if module_name in ("__main__", "__mp_main__") and spec is not None:
        module_name = spec.name
    file = getattr(module, "__file__", None)
    # A top-level file of the user's may not be importable elsewhere, so refer to it by path.
    if module is not None and file is not None and not getattr(module, "__package__", None):
        path = Path(file).resolve()
        is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
        if not is_installed and module_name not in sys.stdlib_module_names:
            return f"{path}:{name}"
    return f"{module_name}.{name}"


def _import(path: Path) -> ModuleType:
    """Import a file under its stem, and record its checksums for `unload_edited_modules`."""
    if not path.stem.isidentifier() or keyword.iskeyword(path.stem):
        name = re.sub(r"\W", "_", path.stem)
        name = name if name.isidentifier() and not keyword.iskeyword(name) else f"my_{name}"
        raise ValueError(f"cannot import {path}: invalid module name; rename it to {name}.py")
    folder = str(path.parent)
    if folder not in sys.path:
        # Append it, so that the user's files cannot shadow an installed module.
        sys.path.append(folder)
    try:
        module = importlib.import_module(path.stem)
    except Exception as error:
        from .errors import user_code_location  # It imports torch, which `--help` does not need.

        text = " ".join(str(error).split())
        if not isinstance(error, SyntaxError):  # Its text includes the line.
            text += user_code_location(error)
        raise ValueError(f"cannot import {path}: {type(error).__name__}: {text}") from error
    imported_file = getattr(module, "__file__", None)
    if imported_file is None or Path(imported_file).resolve() != path:
        raise ValueError(
            f"cannot import {path}: another module is already named {path.stem}; rename the file"
        )
    for name, source in user_sources(path.stem).items() - _IMPORTED.keys():
        _IMPORTED[name, source] = {file: checksum(file) for file in user_sources(name).values()}
    return module
