"""A second block with the same optimizer continues the method."""

import contextlib
import io
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from offbeat import methods
from offbeat.collectives import shared
from offbeat.compression import Half, Identity
from tests.support.loop_cases import (
    LOOP_METHODS,
    Cases,
    adamw,
    assert_close,
    distribute,
    flat,
    mlp,
    train,
)
from tests.support.runtime import Left

case = Cases()
test_second_block_continues_the_method_on_two_ranks = pytest.mark.slow(case.as_test(2))


def in_blocks(rank, method, *blocks):
    model = mlp()
    optimizer = adamw(model)
    for steps in blocks:
        with distribute(model, optimizer, method) as optimizer:
            train(model, optimizer, rank, steps)
            rounds = optimizer.node.round
    return flat(model), rounds


def leave_last(optimizer):
    """Hold back this rank's incoming messages until it has seen rank 0 exit its loop."""
    host, departures, channel = (
        optimizer.host,
        optimizer._trainer.rank_host.departures,
        optimizer._trainer.channel,
    )
    deliver, leave_loop, held = host.scheduler.deliver, departures.leave_loop, []

    def release(rank, message):
        del host.scheduler.deliver
        for arguments in held:
            deliver(*arguments)
            host.drain()

    def leave():
        channel.wait(lambda: channel.has_left(0) or None, "rank 0 to exit")
        leave_loop()

    host.scheduler.deliver = lambda *arguments: held.append(arguments)
    channel.subscribe(Left, release, queue=True)
    departures.leave_loop = leave


def with_messages_in_flight(rank, method, model, optimizer, step):
    """Take nine steps in two blocks. Rank 1 gets the fourth step's messages after the first."""
    with distribute(model, optimizer, method) as optimizer:
        for index in range(3):
            step(optimizer, index)
        with optimizer.consensus():  # Delivers all earlier messages.
            if rank == 1:
                leave_last(optimizer)
            dist.barrier()
        step(optimizer, 3)
    with distribute(model, optimizer, method) as optimizer:
        for index in range(4, 9):
            step(optimizer, index)


@case
def a_reduction_in_flight_continues_in_the_next_block(rank):
    for compressor in (Identity(), Half()):
        model = mlp()
        method = methods.StreamingDiLoCo(local_steps=4, overlap=1, compressor=compressor)

        def step(optimizer, index, model=model):
            train(model, optimizer, rank, [index])

        with mock.patch.object(
            shared, "MAX_UNCHUNKED_BYTES", 0
        ):  # Two phases, as for a large model.
            with_messages_in_flight(rank, method, model, adamw(model), step)
        assert torch.equal(flat(model), in_blocks(rank, method, range(9))[0]), method


@case
def shares_in_flight_continue_in_the_next_block(rank):
    """With constant gradients, the consensus does not depend on when shares arrive."""
    model, method = mlp(), methods.StochasticGradientPush(overlap=1)

    def step(optimizer, index):
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, 1 + 2 * rank)
        optimizer.step()

    with_messages_in_flight(rank, method, model, torch.optim.SGD(model.parameters(), 0.1), step)
    assert_close(flat(model), flat(mlp()) - 9 * 0.1 * 2)


@case
def a_worker_that_left_early_synchronizes_again(rank):
    model, method = mlp(), methods.DecoupledDiLoCo(local_steps=2, fragments=1, quorum=2)
    optimizer = adamw(model)
    with distribute(model, optimizer, method) as optimizer:
        channel, server = optimizer._trainer.channel, optimizer.host.scheduler.nodes.get(2)
        if rank == 0:
            channel.wait(lambda: 1 in server.departed or None, "rank 1 to exit", interval=0.01)
            train(model, optimizer, rank, range(4))
    missed = server.version if rank == 0 else 0
    with distribute(model, optimizer, method) as optimizer:
        for step in range(4):
            train(model, optimizer, rank, [step])
            with optimizer.consensus():  # Delivers all messages.
                pass
        if rank == 0:
            latest = optimizer.host.scheduler.nodes[2].version
    assert rank == 1 or 0 < missed < latest


@case
def two_blocks_equal_one(rank):
    for method in (*LOOP_METHODS, methods.DiLoCo(local_steps=4), methods.SlowMo(period=4)):
        with contextlib.redirect_stderr(io.StringIO()) as notices:
            two, rounds = in_blocks(rank, method, range(9), range(9, 17))
        assert "previous block" not in notices.getvalue(), notices.getvalue()
        if method.synchronous:
            assert torch.equal(two, in_blocks(rank, method, range(17))[0]), method
        elif not method.keeps_pace:
            assert rounds == 17, method


@case
def unfreezing_keeps_outer_momentum(rank):
    model, expected, theta = mlp(), mlp(), mlp()
    optimizer, inner = adamw(model), adamw(expected)
    outer = torch.optim.SGD(theta.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    for is_trained in (False, True):
        model[0].requires_grad_(is_trained)
        with distribute(model, optimizer, methods.DiLoCo(local_steps=6)) as optimizer:
            train(model, optimizer, rank)
        expected[0].requires_grad_(is_trained)
        train(expected, inner, rank)
        for common, own in zip(theta.parameters(), expected.parameters(), strict=True):
            common.grad = (common - own).detach() / 2
            dist.all_reduce(common.grad)
        outer.step()
        expected.load_state_dict(theta.state_dict())
    assert_close(flat(model), flat(expected))


@case
def weights_loaded_between_blocks_are_used(rank):
    model = mlp()
    optimizer = adamw(model)
    for _ in range(2):
        with distribute(model, optimizer, methods.DiLoCo(local_steps=4)) as optimizer:
            assert torch.equal(flat(model), flat(mlp()))
            train(model, optimizer, rank)
        if rank == 0:
            model.load_state_dict(mlp().state_dict())


def test_parameter_server_state_carries_over_to_the_next_block():
    for method in (methods.AsyncLocalSGD(local_steps=2), methods.AveragedAsyncSGD(start=1)):
        two, one = in_blocks(0, method, range(5), range(5, 8)), in_blocks(0, method, range(8))
        assert torch.equal(two[0], one[0]), method
