"""The simulator on macOS and Windows, emulated by hiding the names that typeshed says they lack."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import typeshed_client

from offbeat import load_run

pytestmark = pytest.mark.slow

EMULATION = Path(__file__).with_name("emulation")
MODULES = (
    *("ctypes", "errno", "fcntl", "mmap", "os", "resource", "select", "signal", "socket", "sys"),
    *("time", "multiprocessing", "multiprocessing.context", "multiprocessing.reduction"),
)


def names(module, platform):
    context = typeshed_client.get_search_context(platform=platform, search_path=[])
    return set(typeshed_client.get_stub_names(module, search_context=context))


@pytest.mark.parametrize(("platform", "system"), [("darwin", "macOS"), ("win32", "Windows")])
def test_simulator_works_on_other_platforms_but_real_runs_require_linux(platform, system, tmp_path):
    missing = {module: [*names(module, "linux") - names(module, platform)] for module in MODULES}
    assert "epoll" in missing["select"]
    assert ("SIGHUP" in missing["signal"]) == (system == "Windows")
    environment = os.environ | {
        "EMULATED_PLATFORM": json.dumps([platform, missing]),
        "PYTHONPATH": os.pathsep.join([str(EMULATION), *sys.path]),
        "PYTHONIOENCODING": "cp1252" if system == "Windows" else "utf-8",
        "PYTHONWARNDEFAULTENCODING": "1",
    }
    subprocess.run(
        [sys.executable, EMULATION / "scenario.py"], cwd=tmp_path, env=environment, check=True
    )
    outcomes = json.loads((tmp_path / "outcomes.json").read_text())

    for command in ("simulate", "compare", "sweep", "report"):
        code, errors = outcomes[command]
        assert code == 0, errors
    loss = load_run(tmp_path / "single").metrics[-1].loss
    assert outcomes["simulated loss"] == outcomes["compared loss"] == outcomes["swept loss"] == loss
    assert load_run(min((tmp_path / "sweep/cells").iterdir())).metrics[-1].loss == loss
    for report in ("command.html", "python.html"):
        assert "DPSGD" in (tmp_path / report).read_text()
    assert outcomes["locks"] == [True, False, 0]
    assert not [path for path in tmp_path.rglob("*") if set(path.name) & set('<>:"\\|?*')]

    code, errors = outcomes["run"]
    assert code == 2
    assert not (tmp_path / "real").exists()
    for text in (errors, outcomes["offbeat.run"], outcomes["offbeat.distribute"]):
        (line,) = text.splitlines()
        assert f"requires Linux, but this system is {system}" in line
