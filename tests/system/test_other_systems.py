"""What differs on Windows and macOS, tested by replacing `sys.platform` in one module."""

import sys
from types import SimpleNamespace

import pytest

from offbeat.system import capacity, platforms
from offbeat.util.errors import RunError


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_only_windows_is_told_of_wsl(platform, monkeypatch):
    monkeypatch.setattr(platforms, "sys", SimpleNamespace(platform=platform))
    with pytest.raises(RunError, match=r"^this requires Linux") as caught:
        platforms.require_linux("this")
    assert ("WSL" in str(caught.value)) == (platform == "win32")


def test_memory_is_known_on_windows(monkeypatch):
    psutil = SimpleNamespace(
        virtual_memory=lambda: SimpleNamespace(total=800),
        Process=lambda: SimpleNamespace(memory_info=lambda: SimpleNamespace(rss=300)),
    )
    monkeypatch.setitem(sys.modules, "psutil", psutil)
    monkeypatch.setattr(capacity, "sys", SimpleNamespace(platform="win32"))
    assert (capacity.memory_capacity(), capacity.memory_available()) == (800, 500)
