"""With `min_workers`, a worker of two ranks and its own process group leaves and rejoins."""

import copy
import os
import signal

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import offbeat
from offbeat.collectives.elastic import Request
from offbeat.methods import DiLoCo, StreamingDiLoCo
from offbeat.system.forks import start_fork_server
from tests.support.hosts import wait_until
from tests.support.loop_cases import (
    adamw,
    assert_close,
    backward,
    batch,
    distribute,
    flat,
    mlp,
    train,
)
from tests.support.loop_ranks import _rank
from tests.support.runtime import Access, Delivery, Entry, MembershipState, serve_store

FAULT, RETURN, STEPS = 4, 7, 14
SECRET = "0123456789abcdef"


def script(out, port, worker, name, is_sharded):
    os.environ.update(
        OFFBEAT_STORE=f"127.0.0.1:{port}",
        OFFBEAT_WORKER=str(worker),
        OFFBEAT_WORKERS="2",
        OFFBEAT_SECRET=SECRET,
        GLOO_SOCKET_IFNAME="lo",
    )
    model, rank = mlp(), offbeat.rank_and_size()[0]
    if is_sharded:
        dist.init_process_group("gloo", f"file://{out}/{name}", rank=rank % 2, world_size=2)
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    with distribute(model, adamw(model), DiLoCo(local_steps=2, min_workers=1)) as optimizer:
        assert (optimizer.rank, optimizer.local_rank, optimizer.world_size) == (*divmod(rank, 2), 2)
        first = optimizer.completed_steps
        for step in range(first, STEPS):
            if (step, rank) == (FAULT, 3):
                wait_until((out / "committed").exists)
                os.kill(os.getpid(), signal.SIGKILL)
            if (step, rank) == (FAULT, 2):
                (out / "committed").touch()
            if (step, rank) == (RETURN, 0):
                (out / "waiting").touch()
                trainer = getattr(optimizer._trainer, "_leader", optimizer._trainer)
                wait_until(lambda t=trainer: t.membership._member.log.state.quorum.waiting)
            train(model, optimizer, rank, [step])
    torch.save((first, optimizer.consensus_ranks, flat(model)), out / f"result-{rank}.pt")
    survive_a_nan(model, rank, is_sharded)


def survive_a_nan(model, rank, is_sharded):
    """Recover from a NaN that reaches only one shard, or the buffers of a follower."""
    model.register_buffer("seen", torch.zeros(()))
    inner, method = adamw(model), StreamingDiLoCo(local_steps=4, overlap=1, min_workers=2)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(inner, 0.9)
    with distribute(model, inner, method) as optimizer:
        optimizer.register_state("scheduler", scheduler)
        for step in range(12):
            is_bad = (step, rank) == (2, 3)
            if is_bad:
                model.seen.fill_(torch.nan)
                scheduler.gamma = 0.5
            factor = torch.nan if is_bad and not is_sharded else 1
            (model(batch(rank, step)[0]).mean() * factor).backward()
            if is_bad and is_sharded:
                model[2].weight.grad.to_local().fill_(torch.nan)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        assert (model.seen, scheduler.gamma, optimizer.completed_steps) == (0, 0.9, 12)
    assert optimizer.consensus_ranks == [0, 1]
    assert flat(model).isfinite().all()


def reference(first):
    """DiLoCo without offbeat. The second worker is away from step `FAULT` until step `first`."""
    theta = mlp()
    outer = torch.optim.SGD(theta.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    workers = [(model, adamw(model)) for model in (mlp(), mlp())]
    for step in range(STEPS):
        if step == FAULT:
            workers.pop()
        if step == first:
            workers.append(copy.deepcopy(workers[0]))
        for worker, (model, inner) in enumerate(workers):
            for rank in (2 * worker, 2 * worker + 1):
                backward(model, rank, step)
            for parameter in model.parameters():
                parameter.grad /= 2
            inner.step()
            inner.zero_grad()
        if step % 2:
            for name, parameter in theta.named_parameters():
                mean = sum(model.get_parameter(name) for model, _ in workers) / len(workers)
                parameter.grad = (parameter - mean).detach()
            outer.step()
            for model, _ in workers:
                model.load_state_dict(theta.state_dict())
    return flat(theta)


@pytest.mark.slow
@pytest.mark.parametrize("is_sharded", [False, True], ids=["replicas", "fsdp"])
def test_a_machine_that_loses_one_rank_leaves_and_rejoins(is_sharded, tmp_path):
    store, outputs = serve_store("127.0.0.1", 0, Access(secret=SECRET.encode())), {}

    def start(worker, name):
        for rank in range(2):
            output = tmp_path / f"{name}-{rank}.txt"
            job = script, tmp_path, store.port, worker, name, is_sharded
            process = start_fork_server().Process(target=_rank, args=(rank, 2, "1", output, *job))
            outputs[process] = output
            process.start()
        return list(outputs)[-2:]

    def exit_codes(processes):
        for process in processes:
            process.join(120)
        return [process.exitcode for process in processes]

    try:
        healthy, failing = start(0, "healthy"), start(1, "failing")
        assert exit_codes(failing) == [1, -signal.SIGKILL], [
            p.read_text() for p in outputs.values()
        ]
        wait_until((tmp_path / "waiting").exists)
        restarted = start(1, "restarted")
        assert exit_codes(healthy + restarted) == [0] * 4, [p.read_text() for p in outputs.values()]
    finally:
        for process in outputs:
            process.kill()
            process.join()
        store.close()
    results = [torch.load(tmp_path / f"result-{rank}.pt") for rank in range(4)]
    first = results[2][0]
    assert RETURN < first == results[3][0] < STEPS - 2
    for _, workers, parameters in results:
        assert workers == [0, 1]
        assert_close(parameters, reference(first))


def test_a_reduction_commits_for_all_shards_or_for_none():
    state, tag = MembershipState(size=2, min_workers=1, shards=2), (7, 0)
    everyone = [(rank, shard) for rank in (0, 1) for shard in (0, 1)]

    def send(processes, *event):
        entries = (Entry(rank, f"token {rank}", 0, [[*event]], shard) for rank, shard in processes)
        return [
            effect for e in entries for effect in state.apply(e) if isinstance(effect, Delivery)
        ]

    def request(processes, kind, epoch):
        replies = send(processes, "request", Request(kind, tag, epoch), 1)
        return [(reply.process.rank, reply.shard, reply.content.accepted) for reply in replies]

    send(everyone, "register", "machine", "address")
    send(everyone, "connected")
    send(everyone[:2], "start")
    assert request([(0, 0), (1, 0), (1, 1)], "enter", 0) == []
    assert request([(0, 0), (1, 0)], "done", 0) == []
    (rejection,) = send([(1, 1)], "exit")
    assert (rejection.process.rank, rejection.shard, rejection.content.members) == (0, 0, (0,))
    assert request([(0, 0)], "enter", 1) == []
    assert request([(0, 1)], "enter", 0) == [(0, 1, False)]  # The first shard's attempt stands.
    assert request([(0, 1)], "done", 0) + request([(0, 0)], "done", 1) == []
    assert request([(0, 1)], "enter", 1) + request([(0, 1)], "done", 1) == [(0, None, True)]


@pytest.mark.parametrize(
    ("variables", "options", "error"),
    [
        ({"OFFBEAT_WORKERS": None}, {}, "OFFBEAT_WORKERS is not set"),
        ({"OFFBEAT_WORKER": "2"}, {}, "OFFBEAT_WORKER is '2'; it must be an integer >= 0 and < 2"),
        ({"OFFBEAT_STORE": "nowhere"}, {}, "it must be the HOST:PORT of offbeat store"),
        ({}, {"method": DiLoCo()}, "the method has no min_workers"),
        ({}, {"ranks_per_worker": 2}, "a worker consists of all 1 ranks of its launcher"),
    ],
)
def test_invalid_worker_environment_variables_are_rejected(variables, options, error, monkeypatch):
    valid = {"OFFBEAT_STORE": "127.0.0.1:1", "OFFBEAT_WORKER": "0", "OFFBEAT_WORKERS": "2"}
    for name, value in (valid | variables).items():
        if value is not None:
            monkeypatch.setenv(name, value)
    model, before = mlp(), dict(os.environ)
    with pytest.raises((offbeat.RunError, ValueError), match=error):
        distribute(model, adamw(model), **{"method": DiLoCo(min_workers=1)} | options)
    assert os.environ == before
