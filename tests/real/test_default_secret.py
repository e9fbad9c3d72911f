"""The user's secret file, which a store beyond loopback requires unless a secret is set."""

import contextlib
import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from offbeat.util.errors import RunError
from tests.support.runtime import (
    Access,
    access,
    default_secret,
    default_secret_file,
    find_store,
    serve_store,
)


def test_ranks_that_create_the_file_at_once_get_one_secret(home, monkeypatch):
    ranks = 8
    all_find_none = threading.Barrier(ranks)
    create = access._create_secret

    def create_together(path):
        all_find_none.wait()
        create(path)

    monkeypatch.setattr(access, "_create_secret", create_together)
    with ThreadPoolExecutor(ranks) as pool:
        (secret,) = set(pool.map(lambda _: default_secret(), range(ranks)))
    (path,) = (home / ".config" / "offbeat").iterdir()
    assert path == default_secret_file()
    assert path.read_bytes().strip() == secret == default_secret()
    assert len(secret) == 64
    assert sys.platform == "win32" or path.stat().st_mode & 0o777 == 0o600


def test_the_file_does_not_count_as_setting_a_secret(home):
    default_secret()
    assert Access.of().secret is None


@pytest.mark.linux
def test_a_file_that_others_can_read_is_refused_and_kept(home):
    secret = default_secret()
    path = default_secret_file()
    path.chmod(0o644)
    with pytest.raises(RunError, match=re.escape(f"other users: run chmod 600 {path}")):
        default_secret()
    path.chmod(0o600)
    assert default_secret() == secret


def test_an_unwritable_folder_names_the_alternative(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "file"))
    with pytest.raises(RunError, match=r"cannot create the secret file .*; set OFFBEAT_SECRET"):
        default_secret()


def test_a_rank_uses_the_file_if_the_store_asks_for_a_secret(home, monkeypatch):
    named = Access(secret=default_secret())
    with contextlib.closing(serve_store("127.0.0.1", 0, named)) as server:
        monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
        monkeypatch.setenv("MASTER_PORT", str(server.port))
        store = find_store(60, Access())("job")
        assert store.add("key", 2) == 2
        assert Access().job_secret(b"nonce", store) == named.job_secret(b"nonce", store) != b"nonce"
        default_secret_file().write_text("the secret of another machine", encoding="utf-8")
        with pytest.raises(RunError, match=re.escape(f"copy the file {default_secret_file()} ")):
            find_store(60, Access())("job")
