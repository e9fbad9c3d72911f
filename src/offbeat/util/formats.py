"""The versions of the stored formats.

Writers add `format_entry(kind)`, and readers call `pop_format_version` to reject newer versions.
A file without a version has format 1, which offbeat 0.1.0 and 0.2.0 wrote. Checkpoints, journals
and state dicts have always had versions, which are defined next to their readers.
"""

from __future__ import annotations

from .version import __version__

FORMAT_KEY = "format"
FORMATS = {
    "run": 1,  # run.json, for the whole run directory.
    "grid": 1,  # sweep.yaml and comparison.yaml, for their directories.
    "script comparison": 1,
    "study directory": 1,
    "study results": 1,
    "exhibits": 1,
    "analysis": 1,
    "hogwild": 1,
    # Users write these, so the key is optional.
    "config": 1,  # Also cluster files.
    "study": 1,
}


class FormatError(ValueError):
    """Raised for a stored format that this release cannot read."""


def format_entry(kind: str) -> dict[str, int]:
    """Return the entry that records the current version of a format."""
    return {FORMAT_KEY: FORMATS[kind]}


def pop_format_version(
    kind: str, saved: object, source: object, error: type[Exception] = FormatError
) -> None:
    """Remove the version from a mapping that was read, and raise `error` if it is unsupported."""
    version: object = saved.pop(FORMAT_KEY, 1) if isinstance(saved, dict) else 1
    if type(version) is not int or version < 1:
        raise error(f"{source} has format version {version!r:.200}; expected a positive integer")
    if version > FORMATS[kind]:
        raise error(newer_format_message(source, version, FORMATS[kind]))


def newer_format_message(source: object, version: int, supported: int) -> str:
    """Return the message for a file that a later release wrote."""
    return (
        f"{source} has format version {version}, but offbeat {__version__} reads only up to "
        f"version {supported}; upgrade offbeat"
    )
