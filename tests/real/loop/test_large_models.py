"""Large models are communicated in pieces, which saves memory and changes no result."""

import csv
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch

from offbeat import methods
from offbeat.collectives import bucketed
from tests.support.loop_cases import Cases, adamw, assert_close, distribute, flat, mlp, train
from tests.support.runtime import consensus, nodes, transfer

pytestmark = pytest.mark.slow

case = Cases()
test_sending_a_large_model_in_pieces_changes_no_result = case.as_test(3)


def trained(rank, method):
    model = mlp(width=33)
    model[0].weight.data += rank
    optimizer = adamw(model)
    for steps in (range(2), range(2, 4)):
        with distribute(model, optimizer, method) as optimizer:
            train(model, optimizer, rank, steps)
    return flat(model)


@case
def pieces_give_bitwise_identical_results(rank):
    for method in (
        methods.AllReduceSGD(),
        methods.DiLoCo(local_steps=2),
        methods.StreamingDiLoCo(local_steps=2, overlap=1),
        methods.SyncSGD(servers=2),
    ):
        expected = trained(rank, method)
        with (
            mock.patch.object(nodes, "LARGE_MODEL_BYTES", 0),
            mock.patch.object(bucketed, "BUCKET_BYTES", 1000),
            mock.patch.object(transfer, "SLICE_BYTES", 1000),
            mock.patch.object(consensus, "MAX_GATHERED_BYTES", 4000),
        ):
            assert torch.equal(trained(rank, method), expected), method


@case
def a_sliced_consensus_includes_method_state(rank):
    for method in (
        methods.StochasticGradientPush(overlap=2),
        methods.AveragedAsyncSGD(start=1, servers=2),
    ):
        model = mlp()
        with distribute(model, adamw(model), method) as optimizer:
            train(model, optimizer, rank, range(3))
            with mock.patch.object(consensus, "MAX_GATHERED_BYTES", 4000), optimizer.consensus():
                sliced = flat(model)
        assert_close(sliced, flat(model), method)


def test_peak_memory_is_close_to_ddp():
    script = Path(__file__).parents[3] / "benchmarks/speed/peak_memory.py"
    command = [sys.executable, script, "--millions", "34", "--ranks", "2"]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=600)
    rows = list(csv.DictReader(output.stdout.splitlines()))
    assert [row["method"] for row in rows] == ["AllReduceSGD", "DiLoCo"]
    for row in rows:
        assert 4 * 4 * 34 < int(row["peak_mb"]) <= int(row["limit_mb"]), row


def test_bucket_count_is_bounded_for_large_models():
    assert bucketed.bucket_count(28e9, 256) == bucketed.bucket_count(4e9, 2) == 32
    assert bucketed.bucket_count(128 << 20, 2) == 16
    assert bucketed.bucket_count(128 << 20, 256) == 1
    assert bucketed.bucket_count(160e6, 2, streams=16) == 2
