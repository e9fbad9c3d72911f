"""The number of cores that a process may use."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from offbeat.system import capacity, cores


@pytest.mark.parametrize(
    ("quota", "found"),
    [
        ({"cpu.max": "250000 100000\n"}, 2),
        ({"cpu.max": "50000 100000\n"}, 1),
        ({"cpu.max": "6400000 100000\n"}, 8),
        ({"cpu.max": "max 100000\n"}, 8),
        ({"cpu/cpu.cfs_quota_us": "400000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 4),
        ({"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 8),
    ],
)
def test_available_cores_respects_the_container_cpu_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, quota: dict[str, str], found: int
) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda process: range(8), raising=False)
    monkeypatch.setattr(cores, "_CGROUP", tmp_path)
    assert cores.available_cores() == 8
    (tmp_path / "cpu").mkdir()
    for name, text in quota.items():
        (tmp_path / name).write_text(text)
    assert cores.available_cores() == found


@pytest.mark.parametrize("level", ["users", "users/student"])
@pytest.mark.parametrize("version", [1, 2])
def test_the_least_quota_of_any_ancestor_counts(level, version, tmp_path, monkeypatch):
    monkeypatch.setattr("os.sched_getaffinity", lambda process: range(64), raising=False)
    monkeypatch.setattr(cores, "_CGROUP", tmp_path)
    monkeypatch.setattr(capacity, "_PROCESS", tmp_path)
    entry = "3:cpu,cpuacct:/users/student\n2:cpuset:/" if version == 1 else "0::/users/student"
    (tmp_path / "cgroup").write_text(f"{entry}\n")
    for name in ("", "users", "users/student"):
        folder = tmp_path / ("cpu" if version == 1 else "") / name
        folder.mkdir(exist_ok=True)
        quota = 200 if name == level else 800
        files = {"cpu.cfs_quota_us": f"{quota}", "cpu.cfs_period_us": "100"}
        for file, text in (files if version == 1 else {"cpu.max": f"{quota} 100"}).items():
            (folder / file).write_text(text)
    assert cores.available_cores() == 2


def test_open_files_are_counted_only_on_linux(monkeypatch):
    monkeypatch.setattr(cores, "_count_entries", lambda folder: 7)
    monkeypatch.setattr(cores, "sys", SimpleNamespace(platform="linux"))
    assert cores.count_open_files() == 7
    monkeypatch.setattr(cores, "sys", SimpleNamespace(platform="win32"))
    assert cores.count_open_files() == 0
