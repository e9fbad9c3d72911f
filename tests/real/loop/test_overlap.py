"""Communication overlaps with computation, and AllReduceSGD still matches DDP."""

import contextlib
import functools
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

from offbeat import methods
from offbeat.collectives import bucketed
from offbeat.methods.sgp import Share
from offbeat.util.errors import RunError
from tests.support import ddp_parity as parity
from tests.support.hosts import wait_until
from tests.support.loop_cases import (
    Cases,
    adamw,
    assert_close,
    backward,
    distribute,
    flat,
    is_same_on_all_ranks,
    mlp,
    sgd,
    train,
)
from tests.support.runtime import reducer, startup

DDP = nn.parallel.DistributedDataParallel
two, three = Cases(), Cases()
test_overlapped_communication_matches_ddp_on_two_ranks = pytest.mark.slow(two.as_test(2))
test_overlapped_communication_matches_ddp_on_three_ranks = pytest.mark.slow(three.as_test(3))
against_ddp = functools.partial(parity.against_ddp, sync_gradients=True)
overlapped = functools.partial(distribute, sync_gradients=True)


def remote(case):
    """Connect ranks by loopback TCP as if on separate machines, with one bucket per layer."""

    @functools.wraps(case)
    def run(rank):
        with (
            mock.patch.object(startup, "machine", return_value=f"boot/{rank}"),
            mock.patch.multiple(bucketed, MIN_GRADIENT_BUCKET=80, MIN_BACKEND_BUCKET=80),
            mock.patch.object(reducer, "BUCKETS_IN_FLIGHT", 2),
        ):
            case(rank)

    return run


@contextlib.contextmanager
def started_tasks():
    tasks, start = [], reducer.start_mean

    def record(*arguments):
        tasks.append(start(*arguments))
        return tasks[-1]

    with mock.patch.object(reducer, "start_mean", record):
        yield tasks


def in_backward(layer, action):
    """Call `action` when backward reaches the layer."""

    def attach(module, inputs, output):
        output.register_hook(lambda _: action())

    return layer.register_forward_hook(attach)


@two
@remote
def buckets_finish_during_backward_despite_an_unused_last_layer(rank):
    model = mlp()
    whole = nn.ModuleList([model, mlp()])
    with overlapped(whole, sgd(whole)) as optimizer:
        train(model, optimizer, rank, [0])
        with started_tasks() as tasks:
            with optimizer.no_sync():
                backward(model, rank, 1)
            assert not tasks
            in_backward(model[0], lambda: wait_until(lambda: tasks[0].outcome))
            backward(model, rank, 2)
        assert all(is_same_on_all_ranks(p.grad) for p in model.parameters())
        assert all(p.grad is None for p in whole[1].parameters())


@two
@remote
def other_methods_communicate_between_steps(rank):
    model = mlp(50_000)  # Larger than the socket buffers.
    streaming = methods.StreamingDiLoCo(local_steps=2, fragments=1, overlap=1)
    for method, steps in ((streaming, 2), (methods.StochasticGradientPush(overlap=1), 1)):
        with distribute(model, sgd(model), method) as optimizer:
            for turn in range(2):  # Rank 0's steps return before rank 1 has sent anything.
                if turn == rank:
                    train(model, optimizer, rank, range(steps))
                dist.barrier()
            scheduler = optimizer.host.scheduler
            if isinstance(method, methods.StreamingDiLoCo):
                wait_until(lambda s=scheduler: len(s.tasks[rank]) == 1)
            elif rank == 0:
                wait_until(lambda s=scheduler: s.mailboxes[0].by_type.get(Share))
            dist.barrier()


@two
@remote
def ordinary_scripts_match_ddp(rank):
    parity.clipping_the_mean(rank)
    parity.accumulation_with_a_scaler(rank)
    parity.uneven_inputs(rank)
    against_ddp(rank, parity.Mixed, sgd, parity.clipped)
    against_ddp(rank, parity.convolutional, sgd)
    against_ddp(rank, parity.Embedded, parity.sparse_adam)


@two
@three
@remote
def unused_parameters_match_ddp(rank):
    against_ddp(rank, parity.Experts, adamw, ddp={"find_unused_parameters": True})


@three
@remote
def gloo_backend_matches_ddp(rank):
    def loop(model, optimizer, rank):
        parity.clipped(model, optimizer, rank, range(2))

    against_ddp(rank, mlp, sgd, loop, all_reduce="gloo")
    unused = {"find_unused_parameters": True}
    for early in (True, False):
        parity.against_ddp(
            rank, parity.Experts, adamw, ddp=unused, all_reduce="gloo", sync_gradients=early
        )


@three
def gloo_agrees_with_the_transport_despite_uneven_loaders_and_saves(rank):
    for method, counts in (
        (methods.AllReduceSGD(), (3, 5, 4)),
        (methods.DiLoCo(local_steps=2), (3, 5, 4)),
        (methods.StreamingDiLoCo(local_steps=2, overlap=1), (3, 5, 4)),
        (methods.SlowMo(inner=methods.StochasticGradientPush(), period=4), (3, 5, 4)),
    ):
        results = []
        for all_reduce in ("ring", "gloo"):
            model = mlp()
            options = {"all_reduce": all_reduce, "tolerate_failures": False}
            with distribute(model, sgd(model), method, **options) as optimizer:
                train(model, optimizer, rank, range(2))
                optimizer.load_state_dict(optimizer.state_dict(exact=True))
                train(model, optimizer, rank, range(2, counts[rank]))
            results.append(flat(model))
        assert_close(*results, method)


@two
@remote
def hooks_that_edit_gradients_match_ddp(rank):
    def clamp(parameter):
        parameter.grad.data.clamp_(-0.01, 0.01)

    def loop(model, optimizer, rank):
        for parameter in model.parameters():
            parameter.register_post_accumulate_grad_hook(clamp)
        train(model, optimizer, rank)

    against_ddp(rank, mlp, sgd, loop)


class Repeated(nn.Sequential):
    """Rank r applies the last layer r + 1 times."""

    def __init__(self, call):
        super().__init__(mlp(outputs=8), nn.Linear(8, 8))
        self.call = call

    def forward(self, inputs):
        hidden = self[0](inputs)
        for _ in range(1 + dist.get_rank()):
            hidden = self.call(self[1], hidden)
        return hidden


@three
@remote
def reentrant_checkpointing_that_changes_a_sent_bucket_matches_ddp(rank):
    expected = DDP(Repeated(nn.Module.__call__))
    train(expected, sgd(expected), rank)
    model = Repeated(functools.partial(checkpoint, use_reentrant=True))
    with overlapped(model, sgd(model)) as optimizer:
        train(model, optimizer, rank)
    assert_close(flat(model), flat(expected))


@two
@remote
def one_rank_skips_batches_whose_backward_fails(rank):
    def fail(model):
        if rank == 0:
            with in_backward(model[0], lambda: 1 / 0), pytest.raises(ZeroDivisionError):
                backward(model, rank, 99)
            model.zero_grad()

    for steps in (range(2), range(2 + rank)):
        expected, model = DDP(mlp()), mlp()
        with expected.join():
            train(expected, sgd(expected), rank, steps)
        with overlapped(model, sgd(model)) as optimizer:
            fail(model)
            train(model, optimizer, rank, steps)
            fail(model)
        assert_close(flat(model), flat(expected))


@three
@remote
def nested_blocks_with_uneven_inputs_match_ddp(rank):
    expected, model = (nn.Sequential(mlp(outputs=16), mlp()) for _ in range(2))
    with (wrapper := DDP(expected)).join():
        train(wrapper, sgd(expected), rank, range(2 * rank))
    with overlapped(model, sgd(model[0])) as first, overlapped(model, sgd(model[1])) as second:
        train(model, [first, second], rank, range(2 * rank))
    assert_close(flat(model), flat(expected))


@three
@remote
def resuming_is_bitwise_identical(rank):
    model, resumed = mlp(), mlp()
    with overlapped(model, adamw(model)) as optimizer:
        train(model, optimizer, rank, range(2))
        saved = optimizer.state_dict()
        for step in range(3):
            train(model, optimizer, rank, [step])
            if rank == 0:
                optimizer.state_dict()  # While the others start their next buckets.
    with overlapped(resumed, adamw(resumed)) as optimizer:
        optimizer.load_state_dict(saved)
        train(resumed, optimizer, rank, range(3))
    assert torch.equal(flat(model), flat(resumed))


@two
@remote
def a_failed_rank_is_an_error_on_the_other(rank):
    for all_reduce, text in (("ring", "cannot average gradients"), ("gloo", "waiting for")):
        model = mlp()
        with (
            contextlib.suppress(ZeroDivisionError),
            overlapped(model, sgd(model), all_reduce=all_reduce) as optimizer,
        ):
            train(model, optimizer, rank, [0])
            dist.barrier()
            if rank:
                in_backward(model[0], lambda: 1 / 0)
            with pytest.raises(RunError, match=text):
                backward(model, rank, 1)


@two
def sgp_tolerates_a_failed_rank_whatever_the_backend(rank):
    model, method = mlp(), methods.StochasticGradientPush()
    with (
        contextlib.suppress(ZeroDivisionError),
        distribute(model, sgd(model), method, all_reduce="gloo") as optimizer,
    ):
        train(model, optimizer, rank, range(1))
        train(model, optimizer, rank, range(3 // (1 - rank)))
    assert rank or (optimizer.completed_steps, optimizer.consensus_ranks) == (4, [0])


def test_buckets_hold_each_nonempty_parameter_once_in_reverse_order():
    assert reducer.assign_buckets([0, 1, 9, 2, 0, 2], 4) == [[5, 3], [2], [1]]
