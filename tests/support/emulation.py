"""macOS and Windows, emulated by hiding the names that typeshed says they lack.

python -m tests.support.emulation darwin ARGUMENTS    # Run Python with these arguments.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import typeshed_client

EMULATION = Path(__file__).parents[1] / "system" / "emulation"
MODULES = (
    *("ctypes", "errno", "fcntl", "mmap", "os", "resource", "select", "signal", "socket", "sys"),
    *("time", "multiprocessing", "multiprocessing.context", "multiprocessing.reduction"),
)


def _names(module, platform):
    context = typeshed_client.get_search_context(platform=platform, search_path=[])
    return set(typeshed_client.get_stub_names(module, search_context=context))


def emulated(platform):
    """Return the environment of a process in which offbeat sees "darwin" or "win32"."""
    missing = {module: [*_names(module, "linux") - _names(module, platform)] for module in MODULES}
    assert "epoll" in missing["select"]
    assert ("SIGHUP" in missing["signal"]) == (platform == "win32")
    return os.environ | {
        "EMULATED_PLATFORM": json.dumps([platform, missing]),
        "PYTHONPATH": os.pathsep.join([str(EMULATION), *sys.path]),
        "PYTHONIOENCODING": "cp1252" if platform == "win32" else "utf-8",
        "PYTHONWARNDEFAULTENCODING": "1",
    }


if __name__ == "__main__":
    sys.exit(subprocess.call([sys.executable, *sys.argv[2:]], env=emulated(sys.argv[1])))
