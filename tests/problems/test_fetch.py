import gzip
import http.server
import re
import threading
from dataclasses import replace

import pytest

from offbeat.problems import DataError
from offbeat.problems.fetch import PublishedFile, download, obtain_files
from tests.support.published import idx, one_line, published, sha256


@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize("damage", [lambda c: c[:-3], lambda c: c[:-1] + b"?"])
def test_damaged_file_fails_checksum_verification(tmp_path, packed, damage):
    file, content = published("labels.gz", idx([1, 2, 3]))
    if not packed:
        content = gzip.decompress(content)
    path = tmp_path / ("labels.gz" if packed else "labels")
    expected = sha256(content)
    path.write_bytes(damage(content))
    with pytest.raises(DataError) as caught:
        obtain_files("tiny", [file], data_dir=str(tmp_path))
    assert one_line(caught) == (
        f"{path} failed checksum verification: {len(damage(content))} bytes with sha256 "
        f"{sha256(damage(content))}, expected {expected}; "
        "delete it and download it from http://127.0.0.1:9/labels.gz"
    )


def test_nothing_is_downloaded_if_data_dir_is_given(tmp_path, site):
    folder, base = site
    file, packed = published("labels.gz", idx([1]), base)
    (folder / file.name).write_bytes(packed)
    (tmp_path / "given").mkdir()
    with pytest.raises(
        DataError,
        match="^" + re.escape(f"tiny is incomplete in {tmp_path / 'given'}: get labels.gz"),
    ):
        obtain_files("tiny", [file], data_dir=str(tmp_path / "given"))
    assert not list((tmp_path / "given").iterdir())
    with pytest.raises(
        DataError,
        match=re.escape(f"incomplete in {tmp_path / 'none'}, which is not a directory: get"),
    ):
        obtain_files("tiny", [file], data_dir=str(tmp_path / "none"))


def test_a_download_names_its_file(tmp_path, site, capsys):
    folder, base = site
    file, packed = published("labels.gz", idx([1]), base)
    (folder / file.name).write_bytes(packed)
    assert download(file, tmp_path / "new").read_bytes() == packed
    assert "downloading labels.gz into" in capsys.readouterr().err


def test_error_lists_every_missing_file(tmp_path):
    files = [published(name, idx([1]))[0] for name in ("a.gz", "b.gz")]
    with pytest.raises(DataError) as caught:
        obtain_files("tiny", files, data_dir=str(tmp_path))
    for file in files:
        assert f"{file.name} (sha256 {file.sha256}) from {file.urls[0]}" in one_line(caught)


def test_decompressed_copy_is_accepted_only_if_it_has_a_checksum(tmp_path):
    file, packed = published("labels.gz", idx([1]))
    (tmp_path / "labels").write_bytes(gzip.decompress(packed))
    assert obtain_files("tiny", [file], data_dir=str(tmp_path)) == [tmp_path / "labels"]
    with pytest.raises(DataError, match="incomplete"):
        obtain_files("tiny", [replace(file, unpacked_sha256=None)], data_dir=str(tmp_path))


def test_a_copy_that_is_compressed_differently_is_verified_by_its_contents(tmp_path):
    file, packed = published("labels.gz", idx([1, 2, 3]))
    path = tmp_path / file.name
    path.write_bytes(gzip.compress(idx([1, 2, 3]), compresslevel=1, mtime=1))
    assert path.read_bytes() != packed
    assert obtain_files("tiny", [file], data_dir=str(tmp_path)) == [path]
    path.write_bytes(gzip.compress(idx([1, 2, 4])))
    with pytest.raises(DataError, match="failed checksum verification"):
        obtain_files("tiny", [file], data_dir=str(tmp_path))


def test_offbeat_data_is_searched_before_the_cache_and_both_before_downloading(
    tmp_path, home, monkeypatch
):
    file, packed = published("labels.gz", idx([1]))  # No server listens at its URL.
    cache = home / ".cache" / "offbeat" / "tiny"
    named = tmp_path / "named" / "sub"
    for folder in (cache, named):
        folder.mkdir(parents=True)
        (folder / file.name).write_bytes(packed)
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path / "named"))
    assert obtain_files("tiny", [file], subfolders=("sub",)) == [named / file.name]
    assert obtain_files("tiny", [file], subfolders=("other",)) == [cache / file.name]
    monkeypatch.delenv("OFFBEAT_DATA")
    assert obtain_files("tiny", [file], subfolders=("sub",)) == [cache / file.name]


def test_downloads_follow_xdg_cache_home_and_earlier_ones_are_found(site, home, monkeypatch):
    folder, base = site
    (old, packed), (new, _) = (published(name, idx([1]), base) for name in ("old.gz", "new.gz"))
    for file in (old, new):
        (folder / file.name).write_bytes(packed)
    monkeypatch.setenv("XDG_CACHE_HOME", "")
    obtain_files("tiny", [old])
    monkeypatch.setenv("XDG_CACHE_HOME", str(home / "scratch"))
    assert obtain_files("tiny", [old, new]) == [
        home / ".cache/offbeat/tiny/old.gz",
        home / "scratch/offbeat/tiny/new.gz",
    ]


def test_download_tries_the_next_url_and_leaves_no_partial_file(tmp_path, site):
    folder, base = site
    file, packed = published("labels.gz", idx([1, 2]), base)
    (folder / "bad").write_bytes(packed[:-1])
    (folder / "good").write_bytes(packed)
    target = tmp_path / "target"
    urls = (base + "absent", base + "bad", base + "good")
    path = download(replace(file, urls=urls), target)
    assert path.read_bytes() == packed
    assert list(target.iterdir()) == [path]
    path.unlink()
    with pytest.raises(DataError) as caught:
        download(replace(file, urls=urls[:2]), target)
    assert one_line(caught) == (
        f"cannot download labels.gz into {target} ({base}absent: HTTP Error 404: File not found; "
        f"{base}bad: received {len(packed) - 1} bytes with sha256 {sha256(packed[:-1])}): "
        f"download it manually (sha256 {file.sha256}) "
        "and set data_dir or OFFBEAT_DATA to its directory"
    )
    assert list(target.iterdir()) == []


def test_failed_download_lists_the_searched_folders(tmp_path, home, monkeypatch):
    monkeypatch.setenv("OFFBEAT_DATA", str(tmp_path))
    file, _ = published("labels.gz", idx([1]), "nonsense://")
    with pytest.raises(DataError) as caught:
        obtain_files("tiny", [file])
    cache = home / ".cache/offbeat/tiny"
    assert one_line(caught).startswith(
        f"labels.gz is missing in {tmp_path}, {cache}; cannot download labels.gz"
    )


def test_a_cache_that_cannot_be_written_is_a_data_error(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    file, _ = published("labels.gz", idx([1]))
    with pytest.raises(DataError, match=r"cannot download labels.gz into .*file.cache"):
        download(file, tmp_path / "file" / "cache")


def unchecked(base):
    return PublishedFile(name="plain", urls=(base + "plain",), sha256=None)


def test_local_file_without_a_published_checksum_is_accepted(tmp_path):
    file = unchecked("http://127.0.0.1:9/")
    with pytest.raises(DataError) as caught:
        obtain_files("tiny", [file], data_dir=str(tmp_path))
    assert one_line(caught) == (
        f"tiny is incomplete in {tmp_path}: get plain from http://127.0.0.1:9/plain"
    )
    (tmp_path / "plain").write_bytes(b"any")
    assert obtain_files("tiny", [file], data_dir=str(tmp_path)) == [tmp_path / "plain"]


class CutShort(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "10")
        self.end_headers()
        self.wfile.write(b"12345")

    def log_message(self, *args):
        pass


def test_a_download_that_ends_early_is_not_kept(tmp_path, home):
    with http.server.HTTPServer(("127.0.0.1", 0), CutShort) as server:
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        file = unchecked(f"http://127.0.0.1:{server.server_address[1]}/")
        with pytest.raises(DataError, match="plain: received 5 of 10 bytes"):
            download(file, tmp_path / "target")
        thread.join()
    assert list((tmp_path / "target").iterdir()) == []
