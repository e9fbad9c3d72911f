"""The number of cores that a process may use."""

from pathlib import Path

import pytest

from offbeat.system import cores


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
