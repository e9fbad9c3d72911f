"""The commands of gpt_sites.py, at three NAT sites with 100 Mbit/s and a 100 ms round trip."""

import ast
import contextlib
import math
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from offbeat.cli import main
from offbeat.real.transport.wire.framing import MAGIC, VERSION, Kind
from tests.docs.pages import ROOT
from tests.support.commands import Command
from tests.support.namespaces import skip_reason
from tests.support.sites import Sites

pytestmark = pytest.mark.slow

EXAMPLE = "examples/gpt_sites.py"
HEADER = ast.get_docstring(ast.parse((ROOT / EXAMPLE).read_text()), clean=False)
PLAN, STORE, TRAIN = re.findall(r"(?m)(?:^    .+\n)+", re.sub(r"\\\n\s+", "", HEADER))
GUIDE = (ROOT / "docs/how-to/multiple-machines.md").read_text()
CREDENTIALS = re.search(r"### Encrypt the traffic.*?```sh\n(.*?)```", GUIDE, re.DOTALL)[1]
TORCHRUN = Path(sys.executable).with_name("torchrun")


def method_in(code: str) -> str:
    """Return the last `offbeat.methods` call in Python code, normalized."""
    calls = [ast.unparse(n) for n in ast.walk(ast.parse(code)) if isinstance(n, ast.Call)]
    return [call for call in calls if call.startswith("offbeat.methods.")][-1]


@pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason()))
def test_plan_then_train_encrypted_while_a_site_is_killed(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(shlex.split(PLAN)[1:]) == 0
    printed = capsys.readouterr().out.strip().splitlines()
    (command,) = (line for line in printed if line.startswith("OFFBEAT_STORE="))
    assert command.replace("train.py", EXAMPLE) in TRAIN
    (opening,) = (line for line in printed if line.startswith("with offbeat.distribute"))
    method = method_in(f"{opening} pass")
    assert method == method_in((ROOT / EXAMPLE).read_text())

    subprocess.run(["sh", "-ec", CREDENTIALS], check=True, capture_output=True)
    period, text = int(re.search(r"local_steps=(\d+)", method)[1]), HEADER.encode() * 20
    job = [ROOT / "tests/support/site_job.py", ROOT / EXAMPLE, period, "--steps", 7 * period]
    job += ["--width", 16, "--layers", 1, "--length", 8]
    # Forking torchrun saves its imports. The shell still works out its environment.
    exports, arguments = TRAIN.replace(EXAMPLE, shlex.join(map(str, job))).split(" torchrun ")
    with contextlib.ExitStack() as stack:
        sites = Sites(3, bandwidth=100e6, round_trip=0.1, forwarded=(29500, 29600))
        stack.enter_context(sites)
        store = Command(*shlex.split(STORE)[1:], cwd=tmp_path / "site0", host=sites.hosts[0])
        stack.callback(store.finish)
        stack.callback(store.send, signal.SIGKILL)

        def start(site):
            (folder := tmp_path / f"site{site}").joinpath("input.txt").write_bytes(text)
            given = os.environ | {
                "NODE_RANK": str(site),
                "PUBLIC": sites.public[site],
                "STORE": f"{sites.public[0] if site else '127.0.0.1'}:29500",
                "TMPDIR": str(tmp_path),
                "OMP_NUM_THREADS": "1",
            }
            shell = ["sh", "-c", f"{exports} env -0"]
            variables = subprocess.check_output(shell, cwd=folder, env=given, text=True)
            env = dict(entry.split("=", 1) for entry in variables.split("\0")[:-1])
            host = sites.hosts[site]
            return Command(*shlex.split(arguments), script=TORCHRUN, cwd=folder, env=env, host=host)

        commands = [start(site) for site in range(3)]
        first_life = commands[2].finish(600)
        assert (tmp_path / "killed").exists(), first_life
        commands[2] = start(2)
        ended = [command.finish(600) for command in commands]

    assert [code for code, _, _ in ended] == [0, 0, 0], ended
    outputs = [output + errors for _, output, errors in ended]
    assert "rank 2 was removed from the job" in outputs[0]
    assert int(re.search(r"site 2 starts at step (\d+)", outputs[2])[1]) > 2 * period
    (loss,) = {re.search(r"sites \[0, 1, 2\]: held-out loss (.+)", out)[1] for out in outputs}
    assert float(loss) < 0.75 * math.log(len(set(text)))
    models = [torch.load(f"site{site}/model.pt") for site in range(3)]
    for model in models[1:]:
        torch.testing.assert_close(model, models[0], rtol=0, atol=0)
    # The long links got 16 streams for each pair of sites, and no frame is readable.
    to_workers = {p[12:22] for p in sites.captured if int.from_bytes(p[22:24]) == 29600}
    assert len(to_workers) >= 5 * 16
    assert not any(MAGIC + bytes([VERSION, Kind.DATA]) in packet for packet in sites.captured)
