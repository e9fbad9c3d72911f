"""A second block with the same optimizer continues the method."""

import torch
import torch.distributed as dist

from offbeat import methods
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

case = Cases()
test_two_ranks = case.as_test(2)


def in_blocks(rank, method, *blocks):
    model = mlp()
    optimizer = adamw(model)
    for steps in blocks:
        with distribute(model, optimizer, method) as optimizer:
            train(model, optimizer, rank, steps)
            rounds = optimizer.node.round
    return flat(model), rounds


@case
def two_blocks_equal_one(rank):
    for method in (*LOOP_METHODS, methods.DiLoCo(local_steps=4), methods.SlowMo(period=4)):
        two, rounds = in_blocks(rank, method, range(9), range(9, 17))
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
        for shared, own in zip(theta.parameters(), expected.parameters(), strict=True):
            shared.grad = (shared - own).detach() / 2
            dist.all_reduce(shared.grad)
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


def test_parameter_servers_continue_too():
    for method in (methods.AsyncLocalSGD(local_steps=2), methods.AveragedAsyncSGD(start=1)):
        two, one = in_blocks(0, method, range(5), range(5, 8)), in_blocks(0, method, range(8))
        assert torch.equal(two[0], one[0]), method
