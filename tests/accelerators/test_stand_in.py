"""Build the stand-in device and run its tests in another process, since it cannot be unloaded."""

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent


def build(folder):
    source, package = HERE / "stand_in.cpp", Path(torch.__file__).parent
    # Without optimization, each operator takes four times as long.
    command = ["g++", "-O1", "-std=c++20", "-shared", "-fPIC", str(source), f"-I{package}/include"]
    command += [f"-L{package}/lib", "-lc10", "-ltorch_cpu", f"-Wl,-rpath,{package}/lib"]
    command += [f"-D_GLIBCXX_USE_CXX11_ABI={int(torch.compiled_with_cxx11_abi())}"]
    texts = [path.read_text() for path in (source, HERE / "streams.h")]
    key = hashlib.sha256(f"{command} {torch.__version__} {texts}".encode())
    library = folder / f"{key.hexdigest()[:16]}.so"
    if not library.exists():
        partial = folder / f"{os.getpid()}.partial"
        subprocess.run([*command, "-o", partial], check=True)
        partial.replace(library)
    return library


@pytest.mark.skipif(shutil.which("g++") is None, reason="needs g++")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "name", ["cases", "own_problems", "lanes", "losses", "stock_datasets", "jobs"]
)
def test_accelerator_cases_pass_on_the_stand_in_device(name, pytestconfig, tmp_path):
    cache, root = getattr(pytestconfig, "cache", None), pytestconfig.rootpath
    variables = {
        "OFFBEAT_STAND_IN": str(build(cache.mkdir("stand-in") if cache else tmp_path)),
        "PYTHONPATH": os.pathsep.join([str(root), *sys.path]),
    }
    command = [sys.executable, "-m", "pytest", HERE / f"{name}.py", "--tb=short"]
    command += ["-p", "no:cacheprovider", "--basetemp", tmp_path / "cases"]
    assert subprocess.call(command, cwd=root, env=os.environ | variables) == 0
