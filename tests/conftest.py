"""Shared fixtures: scripted methods whose roles are plain coroutines, and a local web server.

Conventions of the suite, besides those in CONTRIBUTING.md:

- Warnings are errors. Assert on elapsed time only to show that a timeout did not expire.
- Shared code belongs in `tests/support`. Import the real runtime's internals from its `runtime.py`.
- `make test` does not import a module with `pytestmark = pytest.mark.slow`, so only such modules
  may import packages outside the `test` extra. The slow tests are written for Linux.
- `LINUX_ONLY` in `tests/support/selection.py` marks whole folders and modules as `linux`. If a test
  fails on another system because offbeat is wrong there, fix offbeat.
- Many tests in `tests/real/loop` run several cases in one job. To run only some, set
  `OFFBEAT_CASE` to a part of their names.
- Every method passes the checks of `offbeat.testing`, each of which is tested against a broken
  method. Every method except `Hogwild` runs with two real workers and replays bitwise identically,
  and every method that `distribute` accepts runs in a training loop.
- `make coverage` does not see Numba's kernels, Ray's workers or processes that a test kills.

A test is skipped if it lacks what it needs. In continuous integration, a skip fails unless
`tests/support/selection.py` lists its reason.

    real datasets                       a directory of data files in `OFFBEAT_DATA`
    several machines, slow links, Ray   root, `ip` and `tc`, for network namespaces
    devices                             a GPU, or `g++` for the stand-in device
    HTML reports                        Chromium
"""

import os

# Tests run in parallel, and torch's and NumPy's threads busy-wait, which wastes cores.
os.environ.setdefault("OMP_NUM_THREADS", "1")

import contextlib
import gc
import http.server
import math
import signal
import socket
import sys
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

import hypothesis
import pytest

from offbeat.core.method import Method
from offbeat.core.node import Node
from offbeat.experiments.experiment import Budget
from offbeat.simulator.gradient_time import dismiss_gradient_time
from offbeat.simulator.simulation import Simulation
from offbeat.system.forks import start_fork_server
from offbeat.system.platforms import is_linux
from offbeat.testing import small_experiment
from offbeat.util import notices, progress
from tests.support.releases import unpack

pytest_plugins = ["pytester", "tests.support.selection", "tests.support.utf8"]

# The tests may themselves run in a SLURM job.
for variable in [name for name in os.environ if name.startswith("SLURM_")]:
    del os.environ[variable]

# A shell makes background jobs and their children ignore SIGINT, so restore the handler.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Use the same examples in every run, with no deadline for slow machines.
hypothesis.settings.register_profile(
    "offbeat", derandomize=True, deadline=None, database=None, max_examples=50
)
hypothesis.settings.load_profile("offbeat")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Skip garbage collection while importing, and exclude those objects from later passes."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)  # With the default, collections take 4% of the tests' time.
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one xdist worker compile a module and its imports. The others then load its bytecode."""
    if not isinstance(collector, pytest.Module) or not is_linux():
        return (yield)
    import fcntl

    with collector.path.open("rb") as file:
        with contextlib.suppress(OSError):  # Some file systems have no locks.
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


# The fork server preloads these. Otherwise, each process that a test starts would spend seconds
# importing them.
IMPORTED = (
    "offbeat.real.loop",
    "offbeat.testing",
    "offbeat.cli.commands.run",
    "torch._dynamo",
    "hypothesis",
    "pytest",
)


@pytest.fixture(scope="session", autouse=True)
def config_folder(tmp_path_factory):
    """Keep the default secret out of the real home directory."""
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))


@pytest.fixture(scope="session", autouse=True)
def forks(config_folder):
    if is_linux():
        start_fork_server(IMPORTED)


@pytest.fixture(scope="session", autouse=True)
def no_gradient_notice():
    """The notice appears once per process, so it would reach whichever test runs first."""
    dismiss_gradient_time()
    # These notices depend on the machine's speed.
    progress.REPORT_SECONDS = math.inf
    notices.NOTICE_SECONDS = math.inf


@pytest.fixture(autouse=True)
def import_path():
    """Loading a user's file adds its folder to `sys.path`. Later tests must not find it there."""
    before = [*sys.path]
    yield
    sys.path[:] = before


@dataclass(frozen=True, kw_only=True)
class Script(Method):
    """Every worker runs `worker(node)` once, concurrently with each role in `others`."""

    worker: Callable[[Node], Coroutine[Any, Any, None]]
    others: tuple[Callable[[Node], Coroutine[Any, Any, None]], ...] = ()
    synchronous = False

    async def step(self, node):
        raise AssertionError("a script has no rounds")

    def roles(self, node):
        named = {role.__name__: role(node) for role in self.others}
        return {"worker": self.worker(node)} | named


def run_script(worker, *others, workers=2, **settings):
    """Run coroutine functions as the roles of simulated workers, and return the simulation."""
    settings.setdefault("budget", Budget(seconds=1000))
    method = Script(worker=worker, others=others)
    simulation = Simulation(small_experiment(method, workers=workers, **settings))
    simulation.result = simulation.run()
    return simulation


@pytest.fixture(scope="session")
def script():
    return run_script


@pytest.fixture(scope="session")
def first_release(tmp_path_factory):
    """The files that offbeat 0.1.0 stored. Copy a file before you change it."""
    return unpack("0.1.0", tmp_path_factory.mktemp("0.1.0"))


@pytest.fixture
def no_figure_layout(monkeypatch):
    """Skip Matplotlib's constrained layout, which is slow. tests/report checks it."""
    engine = "matplotlib.layout_engine.ConstrainedLayoutEngine"
    monkeypatch.setattr(f"{engine}.execute", lambda self, figure: None)


@pytest.fixture
def home(tmp_path, monkeypatch):
    """A temporary home directory, with OFFBEAT_DATA and the XDG folders unset."""
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    for name in ("OFFBEAT_DATA", "XDG_CACHE_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "home"


@pytest.fixture
def port() -> int:
    """A loopback port that is not in use."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *args):
        pass


@pytest.fixture
def site(tmp_path, home):
    """A folder and the address at which it is served."""
    folder = tmp_path / "site"
    folder.mkdir()
    handler = partial(QuietHandler, directory=str(folder))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield folder, f"http://127.0.0.1:{server.server_address[1]}/"
        server.shutdown()
        thread.join()


@pytest.fixture
def timm():
    """timm's Lars and Lamb, as reference implementations."""
    return pytest.importorskip("timm.optim")
