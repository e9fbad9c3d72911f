"""`--out`, `--log` and `--metric` record a job without affecting its training."""

import errno
import os
import socket
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from offbeat import load_run
from offbeat.loggers import TensorBoard
from offbeat.methods import AllReduceSGD, LocalSGD
from offbeat.runs.run import Run
from tests.support.launching import connect, job, start
from tests.support.loop_ranks import assert_fine, run_ranks
from tests.support.runtime import Coordinates, Output

pytestmark = pytest.mark.slow


def train(method, folder, *, log=None, saved=None, scaler=None, fused=None, before_step=None):
    """Take 20 steps. The loss is 1, except in steps that are skipped."""
    output = folder and Output(folder=folder, log=log)
    with job(method, output=output, keeps_ddp=isinstance(method, AllReduceSGD)):
        torch.manual_seed(0)
        model = DistributedDataParallel(torch.nn.Linear(4, 1))
        optimizer = torch.optim.Adam(model.parameters(), fused=fused)
        scaler = scaler or torch.amp.GradScaler("cpu", enabled=False)
        if saved is not None:
            optimizer.load_state_dict(saved)
        for step in range(20):
            if before_step:
                before_step(step)
            if step == 15:  # The script discards this batch.
                optimizer.zero_grad()
                (0 * model(torch.ones(4)).sum() + 100).backward()
            optimizer.zero_grad()
            overflows = scaler.is_enabled() and (step < 10 or step == 12)
            value = model(torch.randn(4)).sum() * (1e36 if overflows else 1)
            scaler.scale(value - value.detach() + (50 if overflows else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
        state = optimizer.state_dict()
    dist.barrier()
    return model.module.weight.tolist(), state


def skipped_steps(out, methods):
    for number, (method, fused) in enumerate(methods):
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**40)
        train(method, out / f"{number}", scaler=scaler, fused=fused)
        (row,) = load_run(out / f"{number}").metrics
        assert (row.steps, row["worker_loss"]) == (40, pytest.approx(1))


def with_ddp(out):
    connect()
    start(keeps_ddp=True)
    skipped_steps(out, [(AllReduceSGD(), None), (AllReduceSGD(), True)])
    saved = None
    for _ in range(3):
        _, saved = train(AllReduceSGD(), out / "resumed", saved=saved)
    run = load_run(out / "resumed")
    assert [row.steps for row in run.metrics] == [*range(20, 121, 20)]
    for name in ("seconds", "bytes"):
        assert [row[name] for row in run.metrics] == sorted({row[name] for row in run.metrics})
    assert sum("include the earlier attempts" in note for note in run.notes) == 1


def test_record_of_plain_ddp_omits_skipped_steps_and_continues_after_a_resume(tmp_path):
    assert_fine(run_ranks(with_ddp, 2, tmp_path))


def own_wandb_runs(out):
    import wandb

    os.environ.update(WANDB_MODE="offline", WANDB_SILENT="true", WANDB_ERROR_REPORTING="false")
    os.environ.update({f"WANDB{kind}_DIR": str(out) for kind in ("", "_CACHE", "_CONFIG", "_DATA")})
    os.environ["WANDB_RUN_ID"] = "mine"

    def look(step):
        if step == 5 and dist.get_rank() == 0:
            with wandb.init(project="mine") as own:
                assert (own.project, own.id) == ("mine", "mine")

    socket.setdefaulttimeout(120)  # As scripts do for their downloads.
    train(LocalSGD(), out / "logged", log="wandb", before_step=look)
    socket.setdefaulttimeout(None)
    wandb.teardown()
    (logged,) = (out / "logged").glob("wandb/offline-run-*/*.wandb")
    assert "mine" not in logged.name
    assert b"worker_loss" in logged.read_bytes()


def failing_recorders(out):
    connect()
    start()
    skipped_steps(out, [(LocalSGD(), None)])
    own_wandb_runs(out)
    expected, _ = train(LocalSGD(), None)
    print("failures:", flush=True)
    (out / "file").touch()
    assert train(LocalSGD(), out / "file")[0] == expected
    full = OSError(errno.ENOSPC, "No space left on device")
    for owner, name, errors in (
        (Run, "_write", [None, *[full] * 1000]),
        (TensorBoard, "__call__", KeyError("tag")),
        (Coordinates, "sample", NotImplementedError("take")),
    ):
        with patch.object(owner, name, side_effect=errors):
            log = "tensorboard" if owner is TensorBoard else None
            assert train(LocalSGD(), out / name, log=log)[0] == expected
    with patch.dict(os.environ, WANDB_BASE_URL="not a URL"):
        assert train(LocalSGD(), out / "unlogged", log="wandb")[0] == expected
    assert load_run(out / "unlogged").metrics[-1].steps == 40


def test_recorder_errors_do_not_end_the_job_and_wandb_runs_of_the_script_are_untouched(tmp_path):
    assert_fine(ended := run_ranks(failing_recorders, 2, tmp_path))
    fine, _, failed = ended[0].output.partition("failures:")
    assert (fine.count("recorded the job"), fine.count("incomplete")) == (2, 0)
    assert (failed.count("recorded the job"), failed.count("but the job continues")) == (0, 5)
    assert "Traceback" not in failed
