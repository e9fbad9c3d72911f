"""What differs on Windows and macOS, tested by replacing `sys.platform` in one module."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from offbeat.system import capacity, platforms
from offbeat.util.errors import RunError
from offbeat.util.userfile import reference_to


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_only_windows_is_told_of_wsl(platform, monkeypatch):
    monkeypatch.setattr(platforms, "sys", SimpleNamespace(platform=platform))
    with pytest.raises(RunError, match=r"^this requires Linux") as caught:
        platforms.require_linux("this")
    assert ("WSL" in str(caught.value)) == (platform == "win32")


def test_memory_is_known_on_windows(monkeypatch):
    psutil = SimpleNamespace(
        virtual_memory=lambda: SimpleNamespace(total=800),
        Process=lambda: SimpleNamespace(memory_info=lambda: SimpleNamespace(rss=700, vms=300)),
    )
    monkeypatch.setitem(sys.modules, "psutil", psutil)
    monkeypatch.setattr(capacity, "sys", SimpleNamespace(platform="win32"))
    assert (capacity.memory_capacity(), capacity.memory_available()) == (800, 500)


def test_a_library_in_dist_packages_is_named_as_a_module(monkeypatch):
    module = ModuleType("library")
    module.__file__ = "/usr/local/lib/python3/dist-packages/library.py"
    monkeypatch.setitem(sys.modules, "library", module)
    assert reference_to("library", "Model") == "library.Model"


@pytest.mark.skipif(not shutil.which("make"), reason="make is not installed")
def test_make_refuses_an_old_python_before_it_creates_an_environment(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.version_info = (3, 9, 6)")
    makefile = Path(__file__).parents[2] / "Makefile"
    command = ["make", "-f", makefile, ".venv/.uv", f"PYTHON={sys.executable}", "PIP=false"]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "requires Python 3.14 or later" in done.stderr
    assert not (tmp_path / ".venv").exists()
