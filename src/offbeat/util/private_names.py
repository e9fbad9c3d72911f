"""Declare the private names of a library, so that the loss of one is a clear error.

A module such as `torch_private` calls `Library.declare` for each private attribute that offbeat
uses, and code reads it with `PrivateName.of(instance)`. If a new version of the library drops the
attribute, the error names the versions that work.
"""

from __future__ import annotations

import inspect
import linecache
import pkgutil
import re
from dataclasses import dataclass, field
from importlib import metadata
from typing import Any


class MissingName(RuntimeError, ImportError):
    """The installed version of a library lacks a private name that offbeat uses."""


@dataclass(frozen=True, eq=False)
class Library:
    """A library, and the range of its versions that is known to have all declared names."""

    package: str
    versions: str
    names: list[PrivateName] = field(default_factory=list["PrivateName"])

    def declare(self, owner: str, *names: str) -> list[PrivateName]:
        """Declare attributes of a module, or of a class such as `torch.amp:GradScaler`."""
        declared = [PrivateName(self, owner, name) for name in names]
        self.names.extend(declared)
        return declared

    def missing(self) -> list[PrivateName]:
        return [name for name in self.names if not name.exists()]

    def require_all(self) -> None:
        require(*self.names)


@dataclass(frozen=True)
class PrivateName:
    """A private attribute `name` of the module or class at the import path `owner`."""

    library: Library
    owner: str
    name: str

    def of(self, instance: object) -> Any:
        """Return this attribute of an object, or raise `MissingName`."""
        try:
            return getattr(instance, self.name)
        except AttributeError:
            raise self.error() from None

    def exists(self) -> bool:
        """Return whether the installed library has this attribute, without needing an instance."""
        try:
            owner = pkgutil.resolve_name(self.owner)
        except ImportError, AttributeError:
            return False
        if hasattr(owner, self.name) or not inspect.isclass(owner):
            return hasattr(owner, self.name)
        # The attribute may be set on instances only, so search the source for `.name` or `"name"`.
        file: str = getattr(inspect.getmodule(owner), "__file__", "")
        source = "".join(linecache.getlines(file)) if file.endswith(".py") else ""
        # A library that was installed without its source cannot be checked.
        return file.endswith(".pyc") or bool(re.search(rf"[.\"']{self.name}\b", source))

    def error(self) -> MissingName:
        package, versions = self.library.package, self.library.versions
        return MissingName(
            f"offbeat needs {self.owner}.{self.name}, which {package} {metadata.version(package)} "
            f"lacks; install {package} {versions}, or upgrade offbeat"
        )


def require(*names: PrivateName) -> None:
    """Raise `MissingName` unless all names exist. Use it where a missing one would go unnoticed."""
    for name in names:
        if not name.exists():
            raise name.error()
