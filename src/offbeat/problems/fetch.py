"""Locate, download and verify dataset files.

If a directory is given, only that directory is searched and nothing is downloaded. Otherwise
OFFBEAT_DATA is searched, then ~/.cache/offbeat/<dataset>, and then the same folder in
XDG_CACHE_HOME, if that is set. Missing files are downloaded to the last of these. Files must match
their published SHA-256. If none is published, a download must pass the data set's own check.
"""

import hashlib
import http.client
import math
import os
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

from offbeat.problems.problem import DataError
from offbeat.util.callers import set_context_var
from offbeat.util.compressed import READ_ERRORS, read_bytes
from offbeat.util.files import cache_folders, move
from offbeat.util.notices import Routine, say
from offbeat.util.progress import progress_bar

DATA_VARIABLE = "OFFBEAT_DATA"
FailedDownloads = dict[tuple[str, ...], str]
"""The error message of each failed download, by its URLs."""
FAILED_DOWNLOADS = ContextVar[FailedDownloads]("failed_downloads")
"""Set while a grid runs, so that its cells do not each wait for the same timeout."""
_TIMEOUT_SECONDS = 30.0
_CHUNK_BYTES = 1 << 20


@dataclass(frozen=True, kw_only=True)
class PublishedFile:
    """A downloadable file and its checksums.

    Args:
        name: the file's name.
        urls: the URLs to download it from, tried in order.
        sha256: the file's checksum in hexadecimal, or None if none is published.
        unpacked_sha256: the checksum of its decompressed bytes. If given, a copy may also be
            compressed differently, or be decompressed and named without ".gz".
        check_download: raises DataError if a downloaded file is not this one. It takes the place of
            a checksum, but does not apply to the user's own copies.
    """

    name: str
    urls: tuple[str, ...]
    sha256: str | None
    unpacked_sha256: str | None = None
    check_download: Callable[[Path], None] | None = None

    def copies(self) -> list[tuple[str, str | None]]:
        """Return the name and SHA-256 of each accepted form of the file."""
        packed = [(self.name, self.sha256)]
        if self.unpacked_sha256 is None:
            return packed
        return [*packed, (self.name.removesuffix(".gz"), self.unpacked_sha256)]

    @property
    def name_and_checksum(self) -> str:
        """The file's name and checksum, for error messages."""
        return self.name if self.sha256 is None else f"{self.name} (sha256 {self.sha256})"


def obtain_files(
    data_set: str,
    files: Sequence[PublishedFile],
    *,
    data_dir: str | None = None,
    subfolders: Sequence[str] = (".",),
) -> list[Path]:
    """Find or download `files`, and return their verified paths. Some may be decompressed copies.

    Args:
        data_set: the dataset's name, used for its cache folder and in error messages.
        files: the files to obtain, in the order of the result.
        data_dir: the only directory to search. If None, try OFFBEAT_DATA, the cache and the URLs.
        subfolders: the subfolders of `data_dir` or OFFBEAT_DATA to search.

    Raises:
        DataError: if a file is missing from `data_dir`, corrupt or cannot be downloaded.
    """
    folders = search_folders(data_set, data_dir, subfolders)
    if data_dir is None:
        return [find(file, folders) or _download_missing(file, folders) for file in files]
    found = [(file, find(file, folders)) for file in files]
    missing = [file for file, path in found if path is None]
    if missing:
        raise DataError(_missing_message(data_set, missing, folders))
    return [path for _, path in found if path is not None]


def search_folders(data_set: str, data_dir: str | None, subfolders: Sequence[str]) -> list[Path]:
    """Return the folders to search. The last one is the cache, unless `data_dir` is given."""
    if data_dir is not None:
        return _subfolder_paths(data_dir, subfolders)
    variable_dir = os.environ.get(DATA_VARIABLE)
    caches = [folder / data_set for folder in cache_folders()]
    return [*(_subfolder_paths(variable_dir, subfolders) if variable_dir else ()), *caches]


def files_exist(files: Sequence[PublishedFile], folders: Sequence[Path]) -> bool:
    """Return whether each of `files` exists in one of `folders`, without verifying it."""
    return all(_locate(file, folders) is not None for file in files)


def find(file: PublishedFile, folders: Sequence[Path]) -> Path | None:
    """Verify and return the first copy of `file` in `folders`, or return None.

    Raises:
        DataError: if that copy has the wrong checksum.
    """
    located = _locate(file, folders)
    if located is None:
        return None
    path, expected = located
    _verify_checksum(path, expected, file)
    return path


def download(file: PublishedFile, folder: Path) -> Path:
    """Download `file` into `folder` from the first URL that works. No partial file is left.

    Raises:
        DataError: if no URL provides the published file, or it cannot be written.
    """
    say(Routine(f"downloading {file.name} into {folder}"))
    failures: list[str] = []
    for url in file.urls:
        try:
            _download(url, file, folder)
        except (OSError, http.client.HTTPException, DataError) as error:
            failures.append(f"{url}: {error}")
            if isinstance(error, urllib.error.HTTPError):
                error.close()  # It holds the open response.
        else:
            return folder / file.name
    checksum_note = "" if file.sha256 is None else f" (sha256 {file.sha256})"
    raise DataError(
        f"cannot download {file.name} into {folder} ({'; '.join(failures)}): download it manually"
        f"{checksum_note} and set data_dir or {DATA_VARIABLE} to its directory"
    )


@contextmanager
def downloading_once() -> Generator[None]:
    """Do not try a download again during the block, once it has failed."""
    with set_context_var(FAILED_DOWNLOADS, FAILED_DOWNLOADS.get({})):
        yield


def _download_missing(file: PublishedFile, folders: Sequence[Path]) -> Path:
    failed = FAILED_DOWNLOADS.get({})
    if file.urls in failed:
        raise DataError(failed[file.urls])
    try:
        return download(file, folders[-1])
    except DataError as error:
        failed[file.urls] = (
            f"{file.name} is missing in {', '.join(map(str, folders))}; {error}. If this is a "
            "cluster's node without internet access, run once on the login node"
        )
        raise DataError(failed[file.urls]) from error


def _download(url: str, file: PublishedFile, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    digest, size = hashlib.sha256(), 0
    with tempfile.TemporaryDirectory(dir=folder, prefix=f".{file.name}.") as scratch:
        part = Path(scratch) / file.name
        with (
            urllib.request.urlopen(url, timeout=_TIMEOUT_SECONDS) as response,
            part.open("wb") as out,
            progress_bar(file.name, automatic=True) as show,
        ):
            content_length = response.length
            while chunk := response.read(_CHUNK_BYTES):
                digest.update(chunk)
                size += len(chunk)
                out.write(chunk)
                if show:
                    show(size / (content_length or math.inf), f"{size / 1e6:.0f} MB")
        if content_length is not None and size != content_length:
            raise DataError(f"received {size} of {content_length} bytes")
        if file.sha256 not in (None, digest.hexdigest()):
            raise DataError(f"received {size} bytes with sha256 {digest.hexdigest()}")
        if file.check_download is not None:
            file.check_download(part)
        move(part, folder / file.name)


def _locate(file: PublishedFile, folders: Sequence[Path]) -> tuple[Path, str | None] | None:
    """Return the path of the first copy of `file` and its published SHA-256, or None."""
    for folder in folders:
        for name, expected in file.copies():
            if os.path.isfile(folder / name):  # `Path.is_file` raises in an unreadable folder.
                return folder / name, expected
    return None


def _verify_checksum(path: Path, expected: str | None, file: PublishedFile) -> None:
    if expected is None:
        return
    with path.open("rb") as content:
        actual = hashlib.file_digest(content, "sha256").hexdigest()
    if actual != expected and not _has_published_contents(path, file):
        urls = " or ".join(file.urls)
        raise DataError(
            f"{path} failed checksum verification: {path.stat().st_size} bytes with sha256 "
            f"{actual}, expected {expected}; delete it and download it from {urls}"
        )


def _has_published_contents(path: Path, file: PublishedFile) -> bool:
    """Recognize a copy that was compressed again, such as Debian's Fashion-MNIST."""
    if file.unpacked_sha256 is None:
        return False
    try:
        return hashlib.sha256(read_bytes(path)).hexdigest() == file.unpacked_sha256
    except READ_ERRORS:
        return False


def _subfolder_paths(root: str, subfolders: Sequence[str]) -> list[Path]:
    return [Path(root).expanduser() / subfolder for subfolder in subfolders]


def _missing_message(data_set: str, files: Sequence[PublishedFile], folders: Sequence[Path]) -> str:
    downloads = "; ".join(
        f"{file.name_and_checksum} from {' or '.join(file.urls)}" for file in files
    )
    first, *others = folders
    where = f"{first}" if first.is_dir() else f"{first}, which is not a directory"
    also = f" (also searched {', '.join(map(str, others))})" if others and first.is_dir() else ""
    return f"{data_set} is incomplete in {where}{also}: get {downloads}"
