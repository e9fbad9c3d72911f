"""SIGTERM to the ranks of `srun offbeat run`."""

import os
import signal
from contextlib import suppress

import pytest

from offbeat import load_run
from offbeat.engine.recording.journal import JournalError, read_journal
from offbeat.training.checkpoint import checkpoints
from tests.support.commands import Command
from tests.support.hosts import wait_until
from tests.support.runtime import is_rank_of_srun

RUN = "run --method LocalSGD --problem LeastSquares --workers 2 --budget.seconds 60 --out out"


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("", False),
        ("SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=1", False),
        ("SLURM_PROCID=1 SLURM_STEP_NUM_TASKS=2", True),
        ("SLURM_STEP_NUM_TASKS=2 RANK=1 WORLD_SIZE=2", True),
        ("SLURM_STEP_NUM_TASKS=2 RANK=1 WORLD_SIZE=2 TORCHELASTIC_RUN_ID=none", False),
        ("RANK=1 WORLD_SIZE=2", False),
    ],
)
def test_ranks_of_srun_are_told_from_those_of_torchrun(variables, expected, monkeypatch):
    for variable in variables.split():
        monkeypatch.setenv(*variable.split("="))
    assert is_rank_of_srun() == expected


def has_begun(journal):
    with suppress(JournalError):  # It has no header yet.
        return bool(read_journal(journal))
    return False


@pytest.mark.linux
@pytest.mark.parametrize("signaled", [(1, 0), pytest.param((1,), marks=pytest.mark.slow)])
def test_sigterm_saves_a_final_checkpoint_and_ends_all_ranks(signaled, port, tmp_path):
    job = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    job |= {"SLURM_STEP_NUM_TASKS": "2"}
    options = [*RUN.split(), "--checkpoint", "600"]
    ranks = [Command(*options, cwd=tmp_path, env=job | {"SLURM_PROCID": rank}) for rank in "01"]
    ranks[0].come_to("out/journals/node-0.journal")
    wait_until(lambda: has_begun(tmp_path / "out/journals/node-0.journal"), 120)
    for rank in signaled:
        ranks[rank].send(signal.SIGTERM)
    ended = [rank.finish() for rank in ranks]
    assert [code for code, _, _ in ended] == [130, 130], ended
    assert checkpoints(tmp_path / "out")
    assert load_run(tmp_path / "out").stop == "interrupted"
