"""Cache values that are read from files, until the files change."""

from __future__ import annotations

import functools
import os
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

PathName = str | os.PathLike[str]
LF, CRLF = b"\n", b"\r\n"
_TABLES = (".csv", ".tsv", ".json", ".jsonl", ".yaml", ".yml", ".toml", ".ini", ".cfg")
"""Files whose line endings mean nothing. In other text, such as a corpus, they may be data."""


def files_in(path: PathName) -> Iterator[str]:
    """Yield `path` if it is a file, or else the non-hidden files below it in sorted order."""
    path = os.path.expanduser(path)
    if os.path.isfile(path):
        yield path
    visited = set[str]()
    for folder, folders, files in os.walk(path, followlinks=True):
        # Do not descend into a directory twice, because symbolic links may form a cycle.
        is_repeat = (real := os.path.realpath(folder)) in visited
        visited.add(real)
        folders[:] = [] if is_repeat else sorted(name for name in folders if name[0] != ".")
        names = (os.path.join(folder, name) for name in sorted(files) if name[0] != ".")
        yield from filter(os.path.isfile, names)


def hash_file_stats(paths: Iterable[PathName | None]) -> int:
    """Return a number that changes when the files are written, replaced, added or removed."""
    result = 0
    for file in (file for path in paths if path for file in files_in(path)):
        with suppress(OSError):
            stat = os.stat(file)
            times = stat.st_mtime_ns, stat.st_ctime_ns
            result = hash((result, file, stat.st_ino, stat.st_size, times))
    return result


class _Result[T](NamedTuple):
    """A cached value, and the `hash_file_stats` of the files that it was read from."""

    files_hash: int
    value: T


class FileCache[T]:
    """A function whose recent results are reused while the files that it reads are unchanged."""

    def __init__(
        self, read: Callable[..., T], paths: Callable[..., Iterable[PathName | None]], maxsize: int
    ) -> None:
        self._read, self._paths = read, paths

        # `lru_cache` only provides one mutable slot per argument tuple, and evicts old ones. A slot
        # is a list that is empty or holds the latest result.
        self._slot = functools.lru_cache(maxsize)(lambda *arguments: list[_Result[T]]())

    def __call__(self, *arguments: Any) -> T:
        slot, files_hash = self._slot(*arguments), hash_file_stats(self._paths(*arguments))
        if not slot or slot[0].files_hash != files_hash:
            slot[:] = [_Result(files_hash, self._read(*arguments))]
        return slot[0].value

    def latest(self, *arguments: Any) -> T:
        """Return the last result without checking the files, so that a run sees one version."""
        slot = self._slot(*arguments)
        return slot[0].value if slot else self(*arguments)


def file_cache[T](
    paths: Callable[..., Iterable[PathName | None]], maxsize: int = 2
) -> Callable[[Callable[..., T]], FileCache[T]]:
    """Like `lru_cache`; `paths` maps the arguments to the files and directories that are read."""
    return lambda read: FileCache(read, paths, maxsize)


@file_cache(lambda path, *_: [path], maxsize=1 << 16)
def checksum(path: str, newline: bytes | None = None) -> int:
    """Return the CRC-32 of a file, or of the names and contents of the files in a directory.

    With `newline`, tables and config files count as if their lines ended with it.
    """
    result, root = 0, os.path.expanduser(path)
    for file in files_in(root):
        result = zlib.crc32(os.fsencode(file[len(root) :].replace(os.sep, "/")), result)
        with suppress(OSError), open(file, "rb") as content:
            while chunk := content.read(1 << 20):
                if newline and file.lower().endswith(_TABLES):
                    chunk += content.readline(1 << 20)  # Do not part a CR from its LF.
                    chunk = chunk.replace(CRLF, LF).replace(LF, newline)
                result = zlib.crc32(chunk, result)
    return result
