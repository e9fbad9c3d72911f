"""Where a local Ray instance keeps its sockets. Ray is not started."""

import tempfile

import pytest

from offbeat.grid import ray_cluster


@pytest.mark.linux
def test_the_first_folder_that_is_short_enough_and_writable_is_used(tmp_path, monkeypatch):
    (long := tmp_path / ("x" * 30)).mkdir()
    with tempfile.TemporaryDirectory(dir="/tmp") as short:
        for for_ray, general, expected in [
            ("", short, short),
            ("", long, "/tmp"),
            (short, long, short),
            (short, "/tmp", short),
            (long, short, short),
            (f"{short}/absent", long, "/tmp"),
        ]:
            monkeypatch.setenv("RAY_TMPDIR", str(for_ray))
            monkeypatch.setattr(tempfile, "tempdir", str(general))
            assert ray_cluster._short_folder() == expected
