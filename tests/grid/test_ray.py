"""The Ray backend. Ray only starts inside a network namespace without a route to the outside."""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from offbeat.cli import main
from offbeat.grid import BackendError
from offbeat.grid.shipping import UserCode
from tests.support.namespaces import Network, skip_reason

pytestmark = pytest.mark.slow

SMALL = "--problem LeastSquares --workers 2 --budget.samples 320 --jobs 1"
SWEEP = f"sweep --method SGD {SMALL} --over seed=0,1"


@pytest.mark.timeout(600)  # Each of Ray's workers imports PyTorch.
@pytest.mark.parametrize("scenario", ["two_nodes", "local_instance"])
def test_ray_writes_the_same_files_and_contacts_no_other_host(scenario):
    if reason := skip_reason():
        pytest.skip(reason)
    # pytest's temporary paths are too long for Ray's Unix sockets.
    with tempfile.TemporaryDirectory() as home, Network(hosts=1) as network:
        (host,) = network.hosts
        kept = {k: v for k, v in os.environ.items() if not k.startswith("RAY_")}
        done = host.run(
            [sys.executable, str(Path(__file__).with_name("ray_session.py")), scenario],
            cwd=home,
            env=kept | {"HOME": home, "RAY_TMPDIR": home},
            check=False,
            timeout=580,
        )
        assert done.returncode == 0, done.stderr
        names, counts = map(str.split, host.run(["cat", "/proc/net/snmp"]).stdout.split("\n")[:2])
        assert counts[names.index("OutNoRoutes")] == "0"


def test_an_unreachable_cluster_gives_a_single_error_and_keeps_finished_cells(tmp_path, capsys):
    sweep = [*SWEEP.split(), "--out", str(tmp_path)]
    assert main(sweep) == 0
    capsys.readouterr()  # Discard the notes of its runs.
    shutil.rmtree(tmp_path / "cells/seed=1")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        for line in (sweep, f"compare SGD {SMALL} --out {tmp_path}/other".split()):
            assert main([*line, "--backend", "ray", "--ray-address", address]) == 1
            _cost, error = capsys.readouterr().err.splitlines()
            assert f"cannot reach the Ray cluster at {address}: Connection refused" in error
    assert (tmp_path / "cells/seed=0/cell.json").is_file()
    assert not (tmp_path / "other").exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--backend ray", "pip install 'offbeat[ray]'"),
        ("--backend dask", "backend must be one of 'local', 'ray', not 'dask'"),
        ("--gpus-per-cell 1", "--gpus_per_cell requires --backend ray"),
        ("--backend ray --cpus-per-cell 0", "cpus per cell is 0"),
        ("--backend ray --gpus-per-cell 1.5", "gpus per cell is 1.5"),
        ("--backend ray --ray-address localhost", "HOST:PORT"),
        ("--backend ray --ray-address http://localhost:8265", "HOST:PORT"),
        ("--backend ray --ray-working-dir nowhere", "nowhere is not a directory"),
    ],
)
def test_invalid_backend_options_are_rejected(options, message, tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    assert main(f"{SWEEP} {options} --out {tmp_path}".split()) != 0
    (error,) = (line for line in capsys.readouterr().err.splitlines() if "to train" not in line)
    assert message in error


def test_a_ray_node_gets_the_default_dtype_and_the_precision_flags(tmp_path):
    send = (
        "import pickle, sys, torch; from offbeat.grid.shipping import UserCode; "
        "torch.set_default_dtype(torch.float64); torch.set_float32_matmul_precision('high'); "
        "sys.stdout.buffer.write(pickle.dumps(UserCode()))"
    )
    receive = (
        "import os, pickle, sys, torch; pickle.load(sys.stdin.buffer).install(); "
        "print(torch.ones(1).dtype, torch.get_float32_matmul_precision(), os.getenv('MINE'))"
    )
    options = {"check": True, "capture_output": True, "cwd": tmp_path}
    sent = subprocess.run([sys.executable, "-c", send], env=os.environ | {"MINE": "1"}, **options)
    done = subprocess.run([sys.executable, "-c", receive], input=sent.stdout, **options)
    assert done.stdout.split() == [b"torch.float64", b"high", b"None"]


def test_only_user_code_is_sent_to_ray_nodes_and_library_versions_must_match():
    code = UserCode()
    assert __name__ in code.sources
    assert code.sources.keys().isdisjoint({"offbeat", "torch", "pytest", "json"})
    code.versions["torch"] = "1.0"
    with pytest.raises(BackendError, match=r"this machine has 1\.0"):
        code.install()
