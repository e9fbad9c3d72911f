"""The files that each release stored. That release wrote them, so never regenerate them."""

import functools
import io
import lzma
import tarfile
from pathlib import Path

from packaging.version import Version

FOLDER = Path(__file__).parents[1] / "compatibility"
RELEASES = sorted((path.parent.name for path in FOLDER.glob("*/stored.tar.xz")), key=Version)


@functools.cache
def _decompressed(release):
    return lzma.decompress((FOLDER / release / "stored.tar.xz").read_bytes())


def unpack(release, folder):
    with tarfile.open(fileobj=io.BytesIO(_decompressed(release))) as archive:
        archive.extractall(folder, filter="data")
    return Path(folder)


def stored_file(release, name):
    with tarfile.open(fileobj=io.BytesIO(_decompressed(release))) as archive:
        return io.BytesIO(archive.extractfile(f"./{name}").read())
