"""Large values, buffers and long waits between ranks."""

import math
import threading
from unittest import mock

import pytest
import torch
from torch import nn

from offbeat.encoding import EncodingError
from offbeat.util.errors import RunError
from tests.support.loop_cases import Cases, backward, distribute, mlp, sgd
from tests.support.runtime import broadcast_buffers, transfer, wait

case = Cases()
test_large_values_and_buffers_are_transferred_between_two_ranks = case.as_test(2)


def values():
    large = torch.arange(6000.0).view(30, 200)
    strided_element = large[:1, 7]
    return [{"large": large, "transposed": large.T}, None, [strided_element, large[:0], large > 9]]


@case
def values_arrive_in_bounded_parts_and_tags_keep_transfers_apart(rank):
    model, sizes, unread = mlp(), [], []
    with (
        distribute(model, sgd(model)) as optimizer,
        mock.patch.object(transfer, "SLICE_BYTES", 1000),
    ):
        channel = optimizer._trainer.channel

        def record(source, part):
            sizes.append(len(part.data))
            unread.append(sum(isinstance(m, transfer.Part) for m in channel.unread[source]))

        channel.subscribe(transfer.Part, record, queue=True)
        torch.distributed.barrier()
        if rank == 0:
            transfer.send_values(channel, ["early"], "a text", tag=3)
            with pytest.raises(EncodingError):
                transfer.send_values(channel, [threading.Lock()], "a lock")
            transfer.send_values(channel, values(), "values")
            return
        *received, last = transfer.receive_values(channel, 0, "values")
        assert received[1] is None
        torch.testing.assert_close([received[0], last], values()[::2], rtol=0, atol=0)
        assert [*transfer.receive_values(channel, 0, "a text", tag=3)] == ["early"]
        assert len(sizes) > 54
        assert max(sizes) == 1000
        assert max(unread) <= 6


def buffers_of(rank):
    """On rank 1, only the first matches. All have the same number of bytes."""
    return {
        "equal": torch.full((2, 3), 1.0 + rank),
        "reshaped": torch.full((3, 2) if rank else (2, 3), 1.0 + rank),
        "retyped": torch.full((2, 3), 1 + rank, dtype=torch.int32 if rank else torch.float32),
    }


@case
def only_buffers_of_equal_shape_and_dtype_are_copied(rank):
    for options in ({}, {"ranks_per_worker": 2}):
        model = mlp()
        for name, buffer in buffers_of(0).items():
            model.register_buffer(name, buffer)
        wrapped = nn.parallel.DistributedDataParallel(model)

        def assert_copied(model=model):
            assert [buffer.unique().item() for buffer in model.buffers()] == [1, *[1 + rank] * 2]
            model._buffers.update(buffers_of(rank))

        with distribute(model, sgd(model), **options) as optimizer:
            model._buffers.update(buffers_of(rank))
            backward(wrapped, rank, 0)
            optimizer.step()
            wrapped(torch.zeros(16))
            assert_copied()
            if not options:
                broadcast_buffers(optimizer._trainer.channel, model, 0)
                assert_copied()


def test_a_wait_prints_fewer_and_fewer_notices_and_then_times_out(monkeypatch, capsys):
    monkeypatch.setattr(wait, "time", clock := mock.Mock(**{"monotonic.return_value": 0.0}))
    timer = wait.Wait("rank 0", 60)
    for remaining in (10, 10, 20, 20):
        assert timer.check("rank 1") == remaining
        clock.monotonic.return_value += remaining
    notices = [f"offbeat: rank 0 has waited {seconds} s for rank 1" for seconds in (10, 20, 40)]
    assert capsys.readouterr().err.splitlines() == notices
    assert timer.check("rank 1", since=59) == 59
    with pytest.raises(RunError, match=r"after 60 s waiting for rank 1 \(why\); .* longer timeout"):
        timer.check(lambda: "rank 1", details=lambda: " (why)")
    assert wait.Wait("rank 0", math.inf).check("rank 1") == 10
