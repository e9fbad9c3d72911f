"""Preemptions, restarts and lost ranks under `offbeat launch`."""

import contextlib
import io
import os
import signal
import socket
import subprocess
import sys
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from offbeat import RunError
from offbeat.experimental.launch import hooks, reporting
from offbeat.methods import ADPSGD, AllReduceSGD, AsyncSGD, DiLoCo, LocalSGD
from tests.integrations import ddp_scripts as scripts
from tests.support.hosts import wait_until
from tests.support.launching import connect, job, start
from tests.support.loop_ranks import assert_fine, run_ranks
from tests.support.runtime import EMBEDDED_STATE_KEY


def fresh():
    model = scripts.DDP(scripts.mlp())
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def lose_rank_1(optimizer, model):
    """End rank 1's training as an error would, but keep its process for the next case."""
    scripts.train(model, optimizer)
    dist.barrier()
    if dist.get_rank() == 1:
        hooks.finish(succeeded=False)
    else:
        wait_until(hooks._session()._all_managed[0].lost_workers)
    return dist.get_rank() == 0


def notices_after(error, method):
    with contextlib.redirect_stderr(io.StringIO()) as said, contextlib.suppress(error), job(method):
        scripts.train(*fresh())
        dist.barrier()
        raise error
    return said.getvalue()


def interruptions(out):
    connect()
    start()
    rank = dist.get_rank()

    # A failed comparison of the ranks' weights is explained, if the method lets them differ.
    assert "weights differ" in notices_after(AssertionError, LocalSGD())
    assert "weights differ" not in notices_after(FileNotFoundError, LocalSGD())
    assert "weights differ" not in notices_after(AssertionError, AllReduceSGD())
    with mock.patch.multiple(reporting, parent_process=lambda: None, atexit=mock.Mock()):
        notices_after(AssertionError, LocalSGD())  # A main process prints its traceback first.
        assert "weights differ" in reporting.atexit.register.call_args.args[1]

    # torchrun's SIGTERM may arrive after a failure. A save must still have the outer momentum.
    with job(DiLoCo(local_steps=2), consensus_file=out / "unfinished.pt"):
        model, optimizer = fresh()
        if lose_rank_1(optimizer, model):
            with pytest.raises(RunError, match="rank 1 is gone, and DiLoCo needs every rank"):
                scripts.train(model, optimizer)
    outer = optimizer.state_dict()["param_groups"][0][EMBEDDED_STATE_KEY]["outer"]
    assert outer["theta/momentum_buffer"].any()
    assert not (out / "unfinished.pt").exists(), "the script caught the error"

    # A handler that exits with 0 waits for no other rank.
    signal.signal(signal.SIGTERM, handler := lambda *_: sys.exit(0))
    with job(LocalSGD(), consensus_file=out / "unfinished.pt"):
        scripts.train(*fresh())
        dist.barrier()
        if rank == 0:
            with pytest.raises(SystemExit):
                signal.raise_signal(signal.SIGTERM)
        else:
            wait_until(hooks._session()._all_managed[0].lost_workers)
            hooks.finish(succeeded=False)
    assert signal.getsignal(signal.SIGTERM) is handler

    # Lightning's handler only sets a flag, and its loop exits later.
    signal.signal(signal.SIGTERM, lambda *_: None)
    with job(AllReduceSGD(), keeps_ddp=True, consensus_file=out / "unfinished.pt"):
        scripts.train(*fresh())
        signal.raise_signal(signal.SIGTERM)
        try:
            raise SystemExit
        except SystemExit:
            hooks.finish(succeeded=True)
    assert not (out / "unfinished.pt").exists()

    # If torchrun will restart the job, a fault-tolerant method stops too.
    os.environ.update(TORCHELASTIC_MAX_RESTARTS="2", TORCHELASTIC_RESTART_COUNT="1")
    with job(AsyncSGD()):
        model, optimizer = fresh()
        if lose_rank_1(optimizer, model):
            with pytest.raises(RunError, match="worker 1 is gone"):
                scripts.train(model, optimizer)
            hooks.finish(succeeded=False)


def test_script_can_save_and_exit_after_a_lost_rank_or_sigterm(tmp_path):
    assert_fine(ended := run_ranks(interruptions, 2, tmp_path))
    assert [rank.output.count("DiLoCo are untuned defaults") for rank in ended] == [1, 0]


def survive(out):
    connect()
    start()
    with contextlib.suppress(RuntimeError), job(ADPSGD(), consensus_file=out / "model.pt"):
        model, optimizer = fresh()
        scripts.train(model, optimizer)
        dist.barrier()
        if dist.get_rank() == 3:
            os._exit(0)
        wait_until(hooks._session()._all_managed[0].lost_workers)
        scripts.train(model, optimizer)
        print("end of training", flush=True)
        dist.all_reduce(torch.ones(100))  # Rank 1 waits for ranks that have failed in it.
    wait_until((out / "model.pt").exists)
    torch.testing.assert_close(torch.load(out / "model.pt"), model.module.state_dict())


def test_survivors_report_a_lost_rank_and_save_their_consensus_after_a_failed_collective(tmp_path):
    ended = run_ranks(survive, 4, tmp_path)
    assert_fine(ended)
    told = "rank 3 is gone; ADPSGD continues without it, and its part of the data is no longer used"
    assert told in ended[0].output.partition("end of training")[0]
    assert sum(each.output.count("is gone") for each in ended) == 1


def restart(out):
    """Create the process group twice on one store, which torchrun keeps between attempts."""
    rank, port = int(os.environ["RANK"]), int(os.environ["MASTER_PORT"])
    store = dist.TCPStore("127.0.0.1", port, is_master=rank == 0, wait_for_workers=False)
    os.environ.update(TORCHELASTIC_USE_AGENT_STORE="True", GLOO_SOCKET_IFNAME="lo")
    start()
    for _ in range(2):
        dist.init_process_group("gloo", timeout=timedelta(seconds=60))
        own = dist.distributed_c10d._get_default_store()
        assert not own.check([f"address of {1 - rank}"])
        dist.barrier()
        own.set(f"address of {rank}", "old")
        dist.barrier()
        dist.destroy_process_group()
    store.add("done", 1)
    wait_until(lambda: rank == 1 or store.add("done", 0) == 2)


def test_a_restarted_rank_sees_no_key_of_the_previous_attempt(tmp_path):
    assert_fine(run_ranks(restart, 2, tmp_path))


SCRIPT = """
import os, signal, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(10**9):
    model(torch.ones(1)).backward()
    optimizer.step()
    if step == 5 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and dist.get_rank() == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if step == 20 and dist.get_rank() == 0:
        print("Ctrl-C", flush=True)
        os.kill(os.getppid(), signal.SIGINT)
"""


@pytest.mark.slow
def test_launch_restarts_a_failed_job_and_reports_an_interrupt_briefly(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [sys.executable, "-m", "offbeat", "launch", "--method=LocalSGD", "--max-restarts=1"]
    command += [
        "--nproc-per-node=2",
        "--master-addr=127.0.0.1",
        f"--master-port={port}",
        "train.py",
    ]
    done = subprocess.run(
        command,
        cwd=tmp_path,
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
    )
    assert done.returncode == 130, done.stdout
    (line,) = done.stdout.partition("Ctrl-C\n")[2].splitlines()
    assert line.startswith("offbeat: interrupted; run the same command again to resume")
