"""Two workers of two ranks each give the results of two workers with one rank each."""

import contextlib
import copy
import functools
import io
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from offbeat import RunError, methods, reestimate_statistics
from offbeat.compression import E3M0, Half
from offbeat.experimental.launch import hooks
from offbeat.experimental.launch.environment import Settings
from offbeat.optim import LAMB
from tests.support.loop_cases import (
    Cases,
    adamw,
    assert_close,
    backward,
    batch,
    distribute,
    flat,
    is_same_on_all_ranks,
    mlp,
    sgd,
    train,
)
from tests.support.sharding import fsdp, mesh, unsharded

pytestmark = pytest.mark.slow

DDP = nn.parallel.DistributedDataParallel
case = Cases()
test_workers_of_two_ranks_match_workers_of_one_rank = case.as_test(4)


def tensor_parallel():
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    return parallelize_module(unsharded(), mesh()["shard"], plan)


@torch.no_grad()
def loss(model):
    inputs, targets = batch(0, 0)
    return F.cross_entropy(model(inputs), targets)


def results(rank, model, method, **options):
    """Return the consensus loss, and the parameters after two blocks and a local step."""
    inner = adamw(model)
    for _ in range(2):
        with distribute(model, inner, method, mesh=mesh()["worker"], **options) as optimizer:
            assert (optimizer.rank, optimizer.world_size) == (rank // 2, 2)
            train(model, optimizer, rank // 2, range(1))
            with optimizer.consensus():
                consensus = loss(model)
            train(model, optimizer, rank // 2, range(1, 3))
    train(model, inner, 0, range(1))
    return consensus, flat(model)


@case
def sharding_does_not_change_the_result(rank):
    for method, options in (
        (methods.AllReduceSGD(), {}),
        (methods.DiLoCo(local_steps=2), {"clip_norm": 0.3}),
        (methods.StochasticGradientPush(), {}),
    ):
        expected = results(rank, unsharded(), method, **options)
        for make in (fsdp, tensor_parallel):
            assert_close(results(rank, make(), method, **options), expected, (method, make))


@case
def half_precision_outer_gradients_run_on_shards(rank):
    method = methods.DiLoCo(local_steps=2, compressor=Half(), error_feedback=True)
    sharded, whole = (results(rank, make(), method) for make in (fsdp, unsharded))
    # The chunk that a worker averages without rounding depends on the shards.
    torch.testing.assert_close(sharded, whole, rtol=0, atol=1e-4)


@case
def an_inferred_mesh_with_clipping_equals_ddp(rank):
    def loop(model, optimizer):
        train(
            model,
            optimizer,
            rank // 2,
            range(3),
            lambda: nn.utils.clip_grad_norm_(model.parameters(), 0.3),
        )

    model, expected = fsdp(), DDP(unsharded())
    loop(expected, sgd(expected))
    with distribute(model, sgd(model), sync_gradients=True) as optimizer:
        loop(model, optimizer)
    assert_close(flat(model), flat(expected))


@case
def async_sgd_trains(rank):
    for make in (fsdp, tensor_parallel):
        model = make()
        inner, before = adamw(model), loss(model)
        with distribute(model, inner, methods.AsyncSGD()) as optimizer:
            train(model, optimizer, 0, [0] * (8 + rank // 2))
        assert loss(model) < before / 2
        assert is_same_on_all_ranks(flat(model))


@case
def each_rank_resumes_its_shard(rank):
    model, resumed, method = fsdp(), fsdp(), methods.DiLoCo(local_steps=2)
    with distribute(model, adamw(model), method) as optimizer:
        train(model, optimizer, rank // 2, range(3))
        saved = optimizer.state_dict()
        train(model, optimizer, rank // 2, range(2))
    with distribute(resumed, adamw(resumed), method) as optimizer:
        optimizer.load_state_dict(saved)
        train(resumed, optimizer, rank // 2, range(2))
    assert torch.equal(flat(model), flat(resumed))


@case
def unshardable_methods_optimizers_and_meshes_are_rejected(rank):
    model = fsdp()
    for method in (methods.PowerSGD(), methods.ChocoSGD(), methods.CompressedAllReduceSGD()):
        with pytest.raises(ValueError, match=f"^{type(method).__name__} needs the whole"):
            distribute(model, sgd(model), method)
    with pytest.raises(ValueError, match="optimizer LAMB may need whole tensors"):
        distribute(model, LAMB(model.parameters(), lr=0.1))
    with pytest.raises(ValueError, match="dimension that the model is not sharded over"):
        distribute(model, sgd(model), mesh=mesh()["shard"])
    with pytest.raises(ValueError, match="pass the one-dimensional DeviceMesh"):
        distribute(model, sgd(model), mesh=mesh())


def machine_ddp():
    return DDP(unsharded(), process_group=mesh()["shard"].get_group())


def doubled_backward(model, worker, step):
    inputs, targets = map(
        torch.cat, zip(*(batch(2 * worker + i, step) for i in (0, 1)), strict=True)
    )
    F.cross_entropy(model(inputs), targets).backward()


def plain_diloco(steps):
    """Two workers with the doubled batch, without offbeat."""
    theta = unsharded()
    outer = torch.optim.SGD(theta.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    workers = [(model, adamw(model)) for model in (unsharded(), unsharded())]
    for step in range(steps):
        for worker, (model, inner) in enumerate(workers):
            doubled_backward(model, worker, step)
            nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            inner.step()
            inner.zero_grad()
        if step % 2:
            for p, a, b in zip(
                theta.parameters(), *(m.parameters() for m, _ in workers), strict=True
            ):
                p.grad = (p - (a + b) / 2).detach()
            outer.step()
            for model, _ in workers:
                model.load_state_dict(theta.state_dict())
    return flat(theta)


@case
def machines_equal_workers_with_the_doubled_batch(rank):
    method, expected = methods.DiLoCo(local_steps=2), plain_diloco(4)
    for make in (unsharded, machine_ddp, lambda: DDP(unsharded()), fsdp):
        model = make()
        with distribute(model, adamw(model), method, ranks_per_worker=2) as optimizer:
            assert (optimizer.rank, optimizer.local_rank) == divmod(rank, 2)
            assert optimizer.world_size == 2
            clip = functools.partial(nn.utils.clip_grad_norm_, [*model.parameters()], 0.3)
            train(model, optimizer, rank, range(4), clip)
        assert_close(flat(model), expected, make)


@case
def replicas_run_methods_and_optimizers_that_need_whole_tensors(rank):
    def run(method, compute, **layout):
        model = unsharded()
        inner = LAMB(model.parameters(), lr=0.01)
        for _ in range(2):
            with distribute(model, inner, method, **layout) as optimizer:
                for step in range(3):
                    compute(model, step)
                    optimizer.step()
                    optimizer.zero_grad()
                    if step == 0:
                        with optimizer.consensus():
                            consensus = loss(model)
        train(model, inner, 0, range(1))  # Every rank needs the optimizer state.
        return consensus, flat(model)

    def halves(model, step):
        for index in (0, 1):
            backward(model, rank // 2 * 2 + index, step)
        for parameter in model.parameters():
            parameter.grad /= 2

    for method in (
        methods.StreamingDiLoCo(local_steps=2, overlap=1, compressor=E3M0()),
        methods.SyncSGD(),
    ):
        found = run(method, lambda model, step: backward(model, rank, step), ranks_per_worker=2)
        assert_close(found, run(method, halves, mesh=mesh()["worker"]), method)


@case
def clipping_before_the_workers_average_is_refused(rank):
    model = unsharded()
    clip = functools.partial(nn.utils.clip_grad_norm_, [*model.parameters()], 0.3)
    with distribute(model, sgd(model), ranks_per_worker=2) as optimizer:
        train(model, optimizer, rank, range(1))
        with pytest.raises(ValueError, match="pass sync_gradients=True"):
            train(model, optimizer, rank, range(1), clip)


@case
def all_reduce_between_replicas_equals_ddp(rank):
    def run(block):
        torch.manual_seed(0)
        layers = mlp(width=1 << 16)  # Several buckets.
        layers[0].bias.requires_grad_(False)
        model, scaler = DDP(layers), torch.amp.GradScaler("cpu", init_scale=64.0)
        with block(model, sgd(model), scaler) as optimizer:
            for step in range(3):
                inputs, targets = batch(rank, step)
                with model.no_sync():
                    scaler.scale(model(inputs).mean()).backward()
                factor = torch.inf if (rank, step) == (3, 1) else 1
                scaler.scale(F.cross_entropy(model(inputs), targets) * factor).backward()
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.3)
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
        return flat(model), scaler.get_scale()

    expected = run(lambda model, inner, scaler: contextlib.nullcontext(inner))
    found = run(lambda m, inner, scaler: distribute(m, inner, scaler=scaler, ranks_per_worker=2))
    assert_close(found, expected)


@case
def replicas_stay_equal_through_skips_new_parameters_and_uneven_loaders(rank):
    def is_replicated():
        dist.all_gather(
            both := [flat(model), flat(model)], flat(model), mesh()["shard"].get_group()
        )
        return torch.equal(*both)

    torch.manual_seed(rank)
    model = nn.Sequential(nn.Linear(16, 8), nn.BatchNorm1d(8), nn.Linear(8, 4))
    model[0].requires_grad_(False)
    method = methods.DiLoCo(local_steps=2)
    with distribute(model, sgd(model), method, ranks_per_worker=2) as optimizer:
        assert is_same_on_all_ranks(flat(model))
        train(model, optimizer, rank, range(1))
        (model(batch(rank, 1)[0]).sum() * (torch.nan if rank == 1 else 1)).backward()
        with contextlib.nullcontext() if rank > 1 else pytest.raises(RunError, match="non-finite"):
            optimizer.step()
        optimizer.zero_grad()
        assert optimizer.completed_steps == 2
        assert is_same_on_all_ranks(flat(model))
        frozen = model[0].requires_grad_(True).weight.clone()
        with optimizer.join():
            train(model, optimizer, rank, range(1 + rank // 2 * 2))
        assert is_replicated()
        with optimizer.consensus():
            reestimate_statistics(model, [batch(rank, 0)])
            assert is_same_on_all_ranks(model[1].running_mean)
        assert is_replicated()
    assert not model[0].weight.equal(frozen)
    assert is_same_on_all_ranks(torch.cat([flat(model), model[1].running_var]))


@case
def replicas_train_an_added_parameter_group(rank):
    model = mlp()
    first, *others = model.parameters()
    before, inner = first.detach().clone(), torch.optim.SGD(others, 0.1)
    with distribute(model, inner, methods.DiLoCo(local_steps=2), ranks_per_worker=2) as optimizer:
        train(model, optimizer, rank, range(2))
        optimizer.add_param_group({"params": [first]})
        train(model, optimizer, rank, range(2, 4))
        assert optimizer.completed_steps == 4
    assert not first.equal(before)
    assert is_same_on_all_ranks(flat(model))


@case
def replicas_resume(rank):
    def resumed(load):
        model = unsharded()
        with distribute(model, adamw(model), method, ranks_per_worker=2) as optimizer:
            load(model, optimizer)
            train(model, optimizer, rank, range(2))
        return flat(model)

    def load_dcp(model, optimizer):
        set_state_dict(model, optimizer, model_state_dict=shared[0], optim_state_dict=shared[1])

    def load_first(model, optimizer):
        with pytest.raises(ValueError, match="empty, because only the first rank of a worker"):
            optimizer.load_state_dict(everyone[1])
        optimizer.load_state_dict(everyone[0])
        assert optimizer.completed_steps == 2

    model, method, everyone = unsharded(), methods.DiLoCo(local_steps=2), [None] * 4
    with distribute(model, adamw(model), method, ranks_per_worker=2) as optimizer:
        train(model, optimizer, rank, range(2))
        saved, shared = optimizer.state_dict(), copy.deepcopy(get_state_dict(model, optimizer))
        train(model, optimizer, rank, range(2))
    dist.all_gather_object(everyone, saved)
    assert resumed(lambda model, optimizer: optimizer.load_state_dict(saved)).equal(flat(model))
    assert resumed(load_dcp).equal(resumed(load_first))


@case
def doubtful_layouts_are_reported(rank):
    def said(model, **options):
        with contextlib.redirect_stderr(io.StringIO()) as output:
            distribute(model, sgd(model), methods.DiLoCo(), **options).close()
        return output.getvalue()

    everywhere = fully_shard(unsharded(), mesh=init_device_mesh("cpu", (4,)))
    for text, expected in (
        (said(everywhere), "all 4 ranks form a single worker"),
        (said(unsharded(), ranks_per_worker=4), "for several workers, lower ranks_per_worker"),
        (said(machine_ddp()), "pass ranks_per_worker=2"),
    ):
        assert text.count(expected) == (rank == 0), text
    for model, options, error in (
        (everywhere, {"ranks_per_worker": 2}, "has 2 ranks, but the model is sharded over 4"),
        (mlp(), {"ranks_per_worker": 3}, "must divide the world size, 4"),
        (mlp(), {"ranks_per_worker": 0}, "must be a positive integer"),
        (mlp(), {"ranks_per_worker": 2 + rank // 2 * 2}, "differs between ranks: 2 and 4"),
        (mlp(), {"ranks_per_worker": 2, "mesh": mesh()["worker"]}, "pass only one"),
        (mlp(), {"offload_outer": True}, "AllReduceSGD has no outer state"),
    ):
        with pytest.raises(ValueError, match=error):
            distribute(model, sgd(model), **options)
    with pytest.raises(RunError, match=f"within worker {rank // 2}, "):
        distribute(model := mlp(8 + rank % 2), sgd(model), ranks_per_worker=2)
    with (
        pytest.raises(RunError, match="give the ranks of a worker equally many batches"),
        distribute(model := mlp(), sgd(model), ranks_per_worker=2) as optimizer,
    ):
        train(model, optimizer, rank, range(rank % 2))


@case
def launch_keeps_ddp_or_fsdp_within_each_machine(rank):  # Last, because it patches torch.
    expected, options = plain_diloco(4), {"ranks_per_worker": 2, "timeout": 60}
    method, path = methods.DiLoCo(local_steps=2), Path("consensus.pt")
    Settings(method=method, options=options, consensus_file=path).export()
    hooks.install()

    def sharded_over_all_ranks(model):
        dist.fsdp.fully_shard(model[0], mesh=init_device_mesh("cpu", (4,)))
        return dist.fsdp.fully_shard(model)

    for wrap in (DDP, sharded_over_all_ranks):
        hooks._session.cache_clear()
        model = wrap(unsharded())
        clip = functools.partial(nn.utils.clip_grad_norm_, [*model.parameters()], 0.3)
        train(model, adamw(model), rank, range(4), clip)
        hooks.finish(succeeded=True)
        if rank == 0:
            (saved := unsharded()).load_state_dict(torch.load(path))
            path.unlink()
            assert_close(flat(saved), expected, wrap)
    hooks._session.cache_clear()
    Settings(method=methods.AllReduceSGD(), options=options).export()
    model = sharded_over_all_ranks(unsharded())
    clip = functools.partial(nn.utils.clip_grad_norm_, [*model.parameters()], 0.3)
    train(model, sgd(model), rank, range(3), clip)  # The script cannot pass sync_gradients.
    hooks.finish(succeeded=True)
