"""Read a file that may be compressed."""

import bz2
import gzip
import lzma
import zlib
from pathlib import Path

_DECOMPRESSORS = {".gz": gzip.decompress, ".bz2": bz2.decompress, ".xz": lzma.decompress}
READ_ERRORS = (OSError, EOFError, ValueError, zlib.error, lzma.LZMAError)
"""What `read_bytes` raises for a file that is missing or damaged."""


def read_bytes(file: Path) -> bytes:
    """Return a file's contents, decompressed if its suffix is .gz, .bz2 or .xz."""
    return _DECOMPRESSORS.get(file.suffix.lower(), bytes)(file.read_bytes())
