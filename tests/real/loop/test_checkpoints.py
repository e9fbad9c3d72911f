"""Checkpoints as DDP scripts write them: on rank 0, through DCP, and for another world size."""

import copy
import io
import pickle
import warnings
from contextlib import contextmanager
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn

from offbeat import distribute, methods
from offbeat.methods import AllReduceSGD, AsyncSGD, DiLoCo, LocalSGD
from offbeat.util.errors import RunError
from tests.support.loop_job import flat
from tests.support.loop_methods import IN_LOOPS, model_of
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks
from tests.support.runtime import snapshot_vote


@contextmanager
def job(method, seed=0, kind=torch.optim.AdamW, timeout=60):
    """Yield a model and its optimizer. A method of None means DDP."""
    model = model_of(seed)
    optimizer = kind(model.parameters(), lr=0.01)
    if method is None:
        yield nn.parallel.DistributedDataParallel(model), optimizer
    else:
        with distribute(model, optimizer, method=method, timeout=timeout) as optimizer:
            yield model, optimizer


def train(model, optimizer, steps, *, same_data=False):
    rank = 0 if same_data else rank_and_size()[0]
    for step in steps:
        inputs = torch.randn(4, 6, generator=torch.Generator().manual_seed(1000 * rank + step))
        (model(inputs) - inputs[:, :2]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def reread(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.fixture(autouse=True)
def alone(monkeypatch):
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def saving_on_some_ranks(out):
    dist.init_process_group("gloo")
    rank, size = rank_and_size()
    snapshot_vote.GRACE_SECONDS = 0.05
    streaming = methods.StreamingDiLoCo(local_steps=4)
    for method in (AllReduceSGD(), DiLoCo(local_steps=4), streaming, AsyncSGD(servers=2)):
        with job(method) as (expected, optimizer):
            train(expected, optimizer, range(12))
        with job(method) as (model, optimizer):
            # While one rank saves, the others continue, wait in a barrier or evaluate.
            for step in range(9):
                train(model, optimizer, [step])
                if rank == step // 3:
                    assert len(reread(optimizer.state_dict())["state"]) == 4
                if step % 3 == 1:
                    dist.barrier()
                if step % 3 == 2:
                    with optimizer.consensus():
                        pass
            for turn in range(size):
                if rank == turn:
                    part = reread(optimizer.state_dict())
                dist.barrier()
            assert "nodes" in part, "ranks that save one after another share one exact snapshot"
            train(model, optimizer, range(9, 12))
            if rank == 0:  # The others have finished.
                assert len(optimizer.state_dict()["state"]) == 4
        with job(method, seed=1) as (resumed, optimizer):
            optimizer.load_state_dict(part)
            train(resumed, optimizer, range(9, 12))
        if method.synchronous:
            assert flat(model).equal(flat(expected)), method
            assert flat(resumed).equal(flat(expected)), method

    snapshot_vote.GRACE_SECONDS = 15.0
    with job(AsyncSGD()) as (model, optimizer):
        train(model, optimizer, range(2 + 3 * rank))
        assert "nodes" in optimizer.state_dict(), "asynchronous ranks may save at different steps"
        snapshot_vote.IDLE_FRACTION = 0.001
        train(model, optimizer, [0])
        if rank == 2:
            assert "nodes" not in optimizer.state_dict(), "the others will never catch up"
        dist.barrier()

    with pytest.raises(RunError, match="no rank has taken a step" if rank == 0 else "rank"):
        require_all_ranks_on_one()


def require_all_ranks_on_one():
    with job(LocalSGD()) as (_, optimizer):
        try:
            if optimizer.rank == 0:
                optimizer._trainer.channel.timeout = 0.2
                optimizer.state_dict(exact=True)
        finally:
            dist.barrier()


@pytest.mark.slow
def test_any_rank_can_save_without_changing_or_blocking_training(tmp_path):
    assert_fine(run_ranks(saving_on_some_ranks, 3, tmp_path))


OUTER = [
    LocalSGD(local_steps=4),
    DiLoCo(local_steps=4),
    methods.StreamingDiLoCo(local_steps=4, overlap=0),
    methods.SlowMo(period=4),
    methods.BMUF(local_steps=4, block_momentum=0.5),
]
"""Methods whose results do not depend on the world size if all ranks have the same data."""
MODES = (None, True, False)


def through_dcp(model, optimizer, path, *, load, flatten=False):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint import state_dict as api

    options = api.StateDictOptions(flatten_optimizer_state_dict=flatten)
    weights, state = api.get_state_dict(model, optimizer, options=options)
    with warnings.catch_warnings(action="ignore"):
        (dcp.load if load else dcp.save)({"model": weights, "optim": state}, checkpoint_id=path)
    if load:
        api.set_state_dict(
            model, optimizer, model_state_dict=weights, optim_state_dict=state, options=options
        )
    return state


DCP_CASES = [
    (DiLoCo(local_steps=4), torch.optim.AdamW, False),
    (DiLoCo(local_steps=4), torch.optim.AdamW, True),
    (DiLoCo(local_steps=4), torch.optim.SGD, False),
    (methods.SlowMo(period=3), torch.optim.AdamW, False),
    (methods.SyncSGD(servers=2), torch.optim.AdamW, False),
]


def save_on_two_ranks(out):
    dist.init_process_group("gloo")
    saved = {}
    with job(None) as (model, optimizer):
        train(model, optimizer, range(6))
        saved["ddp"] = model.module.state_dict(), optimizer.state_dict()
        through_dcp(model, optimizer, out / "ddp", load=False)
    with job(AllReduceSGD()) as (model, optimizer):
        train(model, optimizer, range(6))
        saved["inside"] = [optimizer.state_dict(exact=exact) for exact in MODES]
        through_dcp(model, optimizer, out / "all-reduce", load=False)
    saved["after"] = model.state_dict(), optimizer.state_dict()
    for method in OUTER:
        with job(method) as (model, optimizer):
            train(model, optimizer, range(6), same_data=True)
            states = [optimizer.state_dict(exact=exact) for exact in MODES]
            train(model, optimizer, range(6, 12), same_data=True)
        saved[repr(method)] = states, flat(model)
    for number, (method, kind, flatten) in enumerate(DCP_CASES):
        with job(method, kind=kind) as (model, optimizer):
            train(model, optimizer, range(6), same_data=True)
            through_dcp(model, optimizer, out / str(number), load=False, flatten=flatten)
            train(model, optimizer, range(6, 12), same_data=True)
        saved[number] = flat(model)

    for method in (AllReduceSGD(), DiLoCo(local_steps=4)):
        with job(method) as (expected, optimizer):
            train(expected, optimizer, range(12))
        with job(method) as (model, optimizer):
            through_dcp(model, optimizer, out / "unused", load=False)
            train(model, optimizer, range(8))
            state = through_dcp(model, optimizer, out / "unused", load=False)["state"]
            train(model, optimizer, range(8, 12))
        assert flat(model).equal(flat(expected))
        assert [held["exp_avg"].any() for held in state.values()] == [True] * 4
        dist.all_gather_object(both := [None, None], state)
        torch.testing.assert_close(*both, rtol=0, atol=0)
    if dist.get_rank() == 0:
        torch.save(saved, out / "saved.pt")


def resume_on_three_ranks(out):
    dist.init_process_group("gloo")
    saved = torch.load(out / "saved.pt")

    def resumed(method, load, *, same_data=False, **options):
        with job(method, seed=1, **options) as (model, optimizer):
            load(model, optimizer)
            train(model, optimizer, range(6, 12), same_data=same_data)
        return flat(model)

    def both(weights, state, model, optimizer):
        if weights:
            getattr(model, "module", model).load_state_dict(weights)
        optimizer.load_state_dict(copy.deepcopy(state))

    close = partial(torch.testing.assert_close, rtol=0, atol=1e-5)
    expected = resumed(None, partial(both, *saved["ddp"]))
    for pair in (saved["ddp"], saved["after"], *((None, state) for state in saved["inside"])):
        close(resumed(AllReduceSGD(), partial(both, *pair)), expected)
    close(resumed(None, partial(both, saved["after"][0], saved["inside"][0])), expected)
    for method, name in ((None, "all-reduce"), (AllReduceSGD(), "ddp")):
        close(resumed(method, partial(through_dcp, path=out / name, load=True)), expected)
    for method in OUTER:
        states, expected = saved[repr(method)]
        for state in states:
            close(resumed(method, partial(both, None, state), same_data=True), expected)
    for number, (method, kind, flatten) in enumerate(DCP_CASES):
        load = partial(through_dcp, path=out / str(number), load=True, flatten=flatten)
        close(resumed(method, load, same_data=True, kind=kind), saved[number])

    with job(AllReduceSGD()) as (model, optimizer):
        before, state = flat(model), saved["inside"][2]
        state["parameters"]["0.bias"] = torch.zeros(3)
        with pytest.raises(ValueError, match=r"0.bias has shape \(8,\) here and \(3,\) in the"):
            optimizer.load_state_dict(state)
        assert flat(model).equal(before)
        train(model, optimizer, [0])


@pytest.mark.slow
def test_checkpoints_from_two_ranks_resume_on_three(tmp_path):
    assert_fine(run_ranks(save_on_two_ranks, 2, tmp_path))
    assert_fine(run_ranks(resume_on_three_ranks, 3, tmp_path))


@pytest.mark.parametrize("exact", [False, None, True])
@pytest.mark.parametrize("saved_wrapped", [False, True])
def test_a_state_dict_loads_after_the_model_gains_or_loses_a_module_prefix(saved_wrapped, exact):
    def start(seed, wrapped):
        model = model_of(seed)
        whole = nn.ModuleDict({"module": model}) if wrapped else model
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        return model, distribute(whole, optimizer, method=DiLoCo(local_steps=2))

    model, optimizer = start(0, saved_wrapped)
    with optimizer:
        train(model, optimizer, range(3))
        state = reread(optimizer.state_dict(exact=exact))
        train(model, optimizer, range(3, 6))
    resumed, optimizer = start(1, not saved_wrapped)
    with optimizer:
        optimizer.load_state_dict(state)
        train(resumed, optimizer, range(3, 6))
    torch.testing.assert_close(flat(resumed), flat(model))


def every_method_from_rank_zero(out):
    dist.init_process_group("gloo")
    for kind in IN_LOOPS:
        with job(kind()) as (model, optimizer):
            train(model, optimizer, range(5))
            with optimizer.consensus():
                state, consensus = reread(optimizer.state_dict(exact=False)), flat(model)
            train(model, optimizer, range(2))
            optimizer.load_state_dict(state)
            torch.testing.assert_close(flat(model), consensus, msg=kind.__name__)
            dist.barrier()  # Downpour's first fetch would see the steps of a faster rank.
            train(model, optimizer, range(5, 22))
        assert 0 < (flat(model) - consensus).abs().max() < 1, kind.__name__


@pytest.mark.slow
def test_every_method_resumes_from_one_state_dict(tmp_path):
    assert_fine(run_ranks(every_method_from_rank_zero, 2, tmp_path))


def test_model_weights_can_be_loaded_after_the_optimizer():
    with job(LocalSGD()) as (model, optimizer):
        train(model, optimizer, range(3))
        weights, state = reread((model.state_dict(), optimizer.state_dict()))
        assert optimizer.state[model[0].bias]["exp_avg"].equal(state["state"][1]["exp_avg"])
        train(model, optimizer, range(3, 6))
        expected = flat(model)
        optimizer.load_state_dict(state)
        model.load_state_dict(weights)
        train(model, optimizer, range(3, 6))
        assert flat(model).equal(expected)
        optimizer.load_state_dict(state)
        model.load_state_dict(model_of(7).state_dict())
    assert flat(pickle.loads(pickle.dumps(model))).equal(flat(model_of(7)))


def test_channels_last_model_resumes_from_a_state_dict_of_another_world_size():
    model = nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
    inputs = torch.randn(2, 3, 4, 4)
    with distribute(model, torch.optim.Adam(model.parameters()), method=LocalSGD()) as optimizer:

        def step():
            model(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            return flat(model)

        step()
        states, expected = [optimizer.state_dict(exact=exact) for exact in MODES], step()
        for state in states:
            optimizer.load_state_dict(state | {"world_size": 2})
            assert step().equal(expected)


def test_state_dict_hooks_run():
    with job(LocalSGD()) as (_, optimizer):
        calls = []
        optimizer.register_state_dict_pre_hook(lambda _: calls.append("saving"))
        optimizer.register_state_dict_post_hook(lambda _, state: {"wrapped": state})
        optimizer.register_load_state_dict_pre_hook(lambda _, state: state["wrapped"])
        optimizer.register_load_state_dict_post_hook(lambda _: calls.append("loaded"))
        optimizer.load_state_dict(optimizer.state_dict())
    assert calls == ["saving", "loaded"]


def test_dcp_resumes_exactly_with_several_optimizers_and_unused_parameters(tmp_path):
    def run(load=None):
        model = model_of(int(load is True))
        model[0].unused = nn.Parameter(torch.ones(3))
        inner = [
            torch.optim.Adam(model[0].parameters()),
            torch.optim.Adagrad(model[2].parameters()),
        ]
        train(model, inner[0], range(2))  # The block begins with optimizer state.
        model.zero_grad()
        with distribute(model, inner, method=DiLoCo(local_steps=2)) as optimizer:
            train(model, optimizer, range(0 if load else 3))
            if load is not None:
                through_dcp(model, optimizer, tmp_path, load=load)
            train(model, optimizer, range(3, 8))
        return flat(model)

    expected = run()
    assert run(load=False).equal(expected)
    assert run(load=True).equal(expected)


def sharded_through_dcp(out):
    from tests.support import loop_cases
    from tests.support.sharding import fsdp, mesh, unsharded

    dist.init_process_group("gloo")

    def run(model, method, *, load):
        inner = loop_cases.adamw(model)
        with loop_cases.distribute(model, inner, method, mesh=mesh()["worker"]) as optimizer:
            loop_cases.train(model, optimizer, 0, range(0 if load else 3))
            through_dcp(model, optimizer, out / type(method).__name__, load=load)
            loop_cases.train(model, optimizer, 0, range(3, 6))
        return loop_cases.flat(model)

    for method, resumed in ((AllReduceSGD(), unsharded), (DiLoCo(local_steps=2), fsdp)):
        expected = run(fsdp(), method, load=False)
        loop_cases.assert_close(run(resumed(), method, load=True), expected, method)


@pytest.mark.slow
def test_sharded_workers_resume_through_dcp(tmp_path):
    assert_fine(run_ranks(sharded_through_dcp, 4, tmp_path))
