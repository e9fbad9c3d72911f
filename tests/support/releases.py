"""The files that each release stored. That release wrote them, so never regenerate them."""

import io
import tarfile
from pathlib import Path

FOLDER = Path(__file__).parents[1] / "compatibility"
RELEASES = sorted(path.parent.name for path in FOLDER.glob("*/stored.tar.xz"))


def unpack(release, folder):
    with tarfile.open(FOLDER / release / "stored.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return Path(folder)


def stored_file(release, name):
    with tarfile.open(FOLDER / release / "stored.tar.xz") as archive:
        return io.BytesIO(archive.extractfile(f"./{name}").read())
