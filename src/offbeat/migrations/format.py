"""The number of a stored format, and the steps that lead to it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ..util.version import __version__

FORMAT_KEY = "format"
Step = Callable[..., None]
"""Changes, in place, what was read from a file of the previous version."""


class FormatError(ValueError):
    """Raised for a stored format that this release cannot read."""


@dataclass(frozen=True, kw_only=True)
class Format:
    """A kind of stored file.

    Args:
        version: the version that this release writes.
        steps: each step by the version that it leads to. A version without a step reads the files
            of the previous one as they are.
        first: the lowest version that a release wrote. A file without a number has it.
    """

    version: int
    steps: Mapping[int, Step] = field(default_factory=dict[int, Step])
    first: int = 1

    def entry(self) -> dict[str, int]:
        """Return the entry with which a writer records the version."""
        return {FORMAT_KEY: self.version}

    def check(self, version: object, source: object, error: type[Exception] = FormatError) -> int:
        """Return the version that `source` states, or raise `error` if it cannot be read."""
        if type(version) is not int or version < self.first:
            raise error(
                f"{source} has format version {version!r:.200}; expected an integer of at least "
                f"{self.first}"
            )
        if version > self.version:
            raise error(newer_format_message(source, version, self.version))
        return version

    def pop_version(
        self, saved: object, source: object, error: type[Exception] = FormatError
    ) -> int:
        """Remove the version from a mapping that was read, and `check` it."""
        version = saved.pop(FORMAT_KEY, self.first) if isinstance(saved, dict) else self.first
        return self.check(version, source, error)

    def upgrade(self, version: int, *data: Any) -> None:
        """Apply the steps after `version` to `data`, in order."""
        for later in range(version + 1, self.version + 1):
            if later in self.steps:
                self.steps[later](*data)

    def read(self, saved: object, source: object, error: type[Exception] = FormatError) -> None:
        """Check and remove the version of a mapping that was read, and upgrade the mapping."""
        version = self.pop_version(saved, source, error)
        if isinstance(saved, dict):
            self.upgrade(version, saved)


def newer_format_message(source: object, version: int, supported: int) -> str:
    """Return the message for a file that a later release wrote."""
    return (
        f"{source} has format version {version}, but offbeat {__version__} reads only up to "
        f"version {supported}; upgrade offbeat"
    )
