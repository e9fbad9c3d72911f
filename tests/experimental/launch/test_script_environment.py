"""A script under `offbeat launch` sees what it sees under torchrun."""

import sys
from pathlib import Path

import pytest
import torch

from tests.integrations.scripts import run_launcher, run_script

SCRIPT = """
import atexit, multiprocessing, os, sys

def show(*_):
    main = sys.modules["__main__"]
    names = sorted(name for name in vars(main) if name.startswith("__"))
    spec, loader = main.__spec__ and main.__spec__.name, type(main.__loader__).__name__
    seen = __name__, __file__, __package__, main.__file__, spec, loader, main.show is show, names
    print("SEEN", *seen, sys.argv, sys.path[0], os.getcwd(), flush=True)

if __name__ == "__main__":
    show()
    if sys.argv[1] == "--spawn":
        child = multiprocessing.get_context("spawn").Process(target=show)  # As mp.spawn does.
        child.start()
        child.join()
    atexit.register(lambda: print("SEEN", sys.modules["__main__"].show is show))
"""
TORCHRUN = Path(torch.__file__).parent / "distributed" / "run.py"
RUNNER = [sys.executable, "-m", "offbeat.experimental.launch"]


@pytest.fixture
def seen(tmp_path):
    (tmp_path / "project").mkdir()
    for name in ("train.py", "__main__.py"):
        (tmp_path / "project" / name).write_text(SCRIPT)

    def run(*command, start=run_script, **options):
        lines = start(command, tmp_path, **options).splitlines()
        return [line for line in lines if line.startswith("SEEN")]

    return run


@pytest.mark.slow
def test_script_sees_the_same_environment_under_launch_and_torchrun(seen):
    options, script = ["--standalone", "--nproc-per-node=1"], ["project/train.py", "--spawn", "-m"]
    expected = seen(*options, *script, start=run_launcher, script=TORCHRUN)
    assert len(expected) == 3
    assert (
        seen("launch", *options, "--method=AllReduceSGD", *script, start=run_launcher) == expected
    )


@pytest.mark.parametrize("arguments", ["-m project.train --spawn", "project x"])
def test_a_module_or_a_directory_runs_as_under_python(seen, arguments):
    """torchrun passes these arguments to Python, and `launch` passes them to its runner."""
    expected = seen(sys.executable, *arguments.split())
    assert expected
    assert seen(*RUNNER, *arguments.split(), OFFBEAT_LAUNCH_KEEPS_DDP="1") == expected
