"""`distribute` on the stand-in device and its backend. `test_stand_in.py` runs these tests."""

import contextlib
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import offbeat
from offbeat import compression, methods
from offbeat.experimental.launch import hooks
from offbeat.experimental.launch.environment import Settings
from offbeat.real.host import streams
from offbeat.real.loop.balancing.settings import Balance
from offbeat.real.loop.monitoring.clock import BusyClock
from offbeat.real.loop.protocol import snapshot_vote
from offbeat.real.loop.protocol.backends import Backends
from offbeat.real.loop.protocol.torch_collectives import TorchCollectives
from offbeat.real.loop.step import nodes, reducer
from offbeat.real.rendezvous.store import serve_store
from offbeat.testing import job_script
from offbeat.testing.jobs import check_job
from offbeat.topology import RandomMatching
from tests.accelerators import backend, stand_in
from tests.accelerators.stand_in import DEVICE
from tests.support.balancing import Data
from tests.support.balancing import balanced as balanced_job
from tests.support.launching import start
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks

SHORT = {"local_steps": 2, "period": 2, "overlap": 1}
USE_THE_BACKEND = {
    *("AllReduceSGD", "CompressedAllReduceSGD", "DeMo", "PowerSGD"),
    *("DPSGD", "GradientTracking", "StochasticGradientPush"),
    *("LocalSGD", "PostLocalSGD", "HierarchicalLocalSGD", "SlowMo", "BMUF", "DESLOC", "SPARTA"),
    *("DiLoCo", "StreamingDiLoCo", "SparseLoCo"),
}
"""The methods that use the backend, as listed in docs/reference/methods.md."""
WITH_SERVERS = {"AsyncSGD", "SyncSGD", "Downpour", "DANA", "FedAvg"}
"""A sample of the server methods, none of which uses the backend."""


def accepted():
    """Yield methods that `distribute` accepts, with settings that make them synchronize early."""
    for kind in methods.METHODS.values():
        method = kind()
        if kind is methods.SGD or method.shares_parameters:
            continue
        if method.chooses_samples or method.unequal_rounds:
            continue
        if method.server_count and kind.__name__ not in WITH_SERVERS:
            continue
        settings = {name: value for name, value in SHORT.items() if hasattr(method, name)}
        with contextlib.suppress(ValueError, TypeError):
            (short := kind(**settings)).validate(2)
            method = short
        yield method


def small_model(device=DEVICE, dtype=torch.float32):
    torch.manual_seed(rank_and_size()[0])
    layers = torch.nn.PReLU(), torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8)
    return torch.nn.Sequential(*layers).to(device, dtype), torch.randn(16, 8).to(device, dtype)


def step(model, inputs, optimizer):
    loss = (model(inputs) - inputs).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss.detach()


def await_file(path, patience=None):
    deadline = time.monotonic() + (patience or stand_in.patience.value)
    while not path.exists():
        backend.require(time.monotonic() < deadline, f"deadlock: no {path.name}")
        time.sleep(0.01)


def script(method, *, delay=0.02, **options):
    """Train as scripts do. The last rank is slow, so the others wait for it in the collectives."""
    (rank, size), (model, inputs) = rank_and_size(), small_model()
    sgd = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
    with offbeat.distribute(model, sgd, method=method, timeout=120, **options) as optimizer:
        for epoch in range(2):
            for _ in range(2):
                time.sleep(delay * (rank == size - 1))
                loss = step(model, inputs, optimizer)
                if epoch:
                    dist.all_reduce(loss)  # The next step begins while this holds the stream.
            if rank == 0:
                state = optimizer.state_dict()
                assert "nodes" in state or not method.synchronous, method
            dist.barrier()
        # The others move on instead of waiting for rank 0.
        step(model, inputs, optimizer)
        if rank == 0:
            time.sleep(delay)
            optimizer.state_dict()
        dist.all_reduce(torch.ones(1).to(DEVICE))
        step(model, inputs, optimizer)
    assert loss.isfinite().item()
    assert not stand_in.violations.value, method


def connect(patience=60):
    snapshot_vote.GRACE_SECONDS, stand_in.patience.value = 0.05, patience
    dist.init_process_group(DEVICE)


class Custom(methods.LocalSGD):
    """Averages two halves concurrently, in another order on each rank, and then the whole."""

    async def synchronize(self, node):
        halves = list(enumerate(node.parameters.repeat(16384).chunk(2)))
        order = halves[:: 1 if node.rank else -1]
        for task in [node.start(self._mean(node, half, key)) for key, half in order]:
            await task
        node.load((await node.all_reduce(node.parameters.repeat(16384)))[: len(node.parameters)])

    async def _mean(self, node, values, key):
        await node.all_reduce(values, key=key)


def every_method(out):
    connect()
    uses_backend = set()
    for method in accepted():
        backend.operations.clear()
        script(method, tolerate_failures=False)
        if backend.operations.total() > 5:  # The script's own.
            uses_backend.add(type(method).__name__)
    assert uses_backend == USE_THE_BACKEND
    script(methods.AllReduceSGD(), sync_gradients=True)
    script(methods.AllReduceSGD(), all_reduce="ring", sync_gradients=True)
    script(methods.DiLoCo(local_steps=2), all_reduce="ring")
    script(methods.DiLoCo(local_steps=2), offload_outer=True)
    script(methods.StreamingDiLoCo(local_steps=2, overlap=1), all_reduce="ring")
    script(methods.DiLoCo(local_steps=2), ranks_per_worker=2)
    script(methods.CompressedAllReduceSGD(compressor=compression.RandomK()))
    backend.operations.clear()
    script(Custom(local_steps=2), all_reduce="nccl")
    assert backend.operations["alltoall_base"] == 2 * 3, "only those without a key"


def test_every_method_runs_with_collectives_and_saves(tmp_path):
    assert_fine(run_ranks(every_method, 2, tmp_path))


def steps_before_waiting_for_rank_2(out):
    """On a ring, rank 0 does not need rank 2's third round until its own fourth round."""
    rank, (model, inputs) = rank_and_size()[0], small_model()
    sgd = torch.optim.SGD(model.parameters(), lr=0.01)
    with offbeat.distribute(model, sgd, method=methods.DPSGD(), timeout=120) as optimizer:
        for number in range(4):
            if (rank, number) == (2, 1):
                await_file(out / "rank 0 has taken three steps")
            step(model, inputs, optimizer)
            if (rank, number) == (0, 2):
                (out / "rank 0 has taken three steps").touch()


def four_ranks(out):
    connect()
    steps_before_waiting_for_rank_2(out)
    for method in (
        methods.AllReduceSGD(),
        methods.AsyncSGD(servers=2),
        methods.ADPSGD(),
        methods.StochasticGradientPush(),
        methods.HierarchicalLocalSGD(local_steps=1, group_size=2),
    ):
        script(method, tolerate_failures=False)
    script(methods.AsyncSGD(), ranks_per_worker=2)
    for method, counts in (
        (methods.GradientTracking(), (3, 5, 4, 4)),
        (methods.SlowMo(inner=methods.StochasticGradientPush(), period=4), (3, 5, 4, 4)),
        (methods.StochasticGradientPush(topology=RandomMatching(), send_every=2), (4, 4, 4, 4)),
        (methods.DeMo(), (3, 5, 4, 4)),
        (methods.SparseLoCo(local_steps=2), (3, 5, 4, 4)),
        (
            methods.CompressedAllReduceSGD(compressor=compression.QSGD(), error_feedback=False),
            (3,) * 4,
        ),
    ):
        results = []
        for all_reduce in ("ring", None):
            model, inputs = small_model()
            sgd = torch.optim.SGD(model.parameters(), lr=0.01)
            options = {"all_reduce": all_reduce, "tolerate_failures": False}
            with offbeat.distribute(model, sgd, method=method, **options) as optimizer:
                for number in range(counts[optimizer.rank]):
                    step(model, inputs, optimizer)
                    if number == 1:
                        optimizer.load_state_dict(optimizer.state_dict(exact=True))
            results.append([parameter.detach().cpu() for parameter in model.parameters()])
        torch.testing.assert_close(*results, msg=str(method))
    assert not stand_in.violations.value


def test_methods_run_on_four_ranks_with_a_straggler(tmp_path):
    assert_fine(run_ranks(four_ranks, 4, tmp_path))


def loop(method, device, dtype=torch.float32, **options):
    rank, _ = rank_and_size()
    torch.manual_seed(rank)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8)).to(device, dtype)
    inputs = torch.randn(16, 8).to(device, dtype)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)

    def train(optimizer):
        for _ in range(3):
            loss = (model(inputs) - inputs).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        return loss.item()

    first = train(sgd)
    for _ in range(2):
        with offbeat.distribute(model, sgd, method=method, timeout=120, **options) as optimizer:
            train(optimizer)
            state = optimizer.state_dict()
            with optimizer.consensus():
                pass
            optimizer.load_state_dict(state)
            train(optimizer)
    assert train(sgd) < first
    assert {tensor.device.type for tensor in model.state_dict().values()} == {device}
    return [parameter.detach().cpu() for parameter in model.parameters()]


def outer_devices(method):
    """Return where offloaded outer state is after resuming from state that was not offloaded."""
    model, state = torch.nn.Linear(8, 8).to(DEVICE), None
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    for offloads in (False, True):
        with offbeat.distribute(model, sgd, method=method, offload_outer=offloads) as optimizer:
            if state is not None:
                optimizer.load_state_dict(state)
            for _ in range(3):
                model(torch.ones(8).to(DEVICE)).sum().backward()
                optimizer.step()
            state, outer = optimizer.state_dict(), optimizer.state_dict(exact=False)["outer"]
    assert any("momentum" in key for key in outer)
    return {tensor.device.type for tensor in outer.values()}


def work_per_step(method, first=torch.nn.PReLU, dtype=torch.float32, **options):
    """Return the waits for the device, host collectives and kernels of steps 2 and 3."""
    layers = first(), *(torch.nn.Linear(8, 8) for _ in range(8))
    model = torch.nn.Sequential(*layers).to(DEVICE, dtype)
    inputs, sgd = torch.randn(4, 8).to(DEVICE, dtype), torch.optim.SGD(model.parameters(), lr=0.1)
    found = []
    with (
        offbeat.distribute(model, sgd, method=method, timeout=120, **options) as optimizer,
        mock.patch.object(Backends, "_start", autospec=True, side_effect=Backends._start) as start,
        mock.patch("offbeat.real.loop.step.averaging.FIRST_CHECKED_STEPS", 1),  # Checksums wait.
    ):
        assert all(parameter.data_ptr() % 16 == 0 for parameter in model.parameters())
        for _ in range(3):
            start.reset_mock()
            stand_in.synchronizations.value = 0
            model(inputs).sum().backward()
            stand_in.kernels.value = 0
            optimizer.step()
            optimizer.zero_grad()
            on_host = sum(call.args[1] == "host" for call in start.call_args_list)
            found.append((stand_in.synchronizations.value, on_host, stand_in.kernels.value))
    return found[1:]


def loops(out):
    connect()
    diloco, all_reduce = methods.DiLoCo(local_steps=2), methods.AllReduceSGD()
    for options in ({}, {"sync_gradients": True}):
        assert [work[:2] for work in work_per_step(all_reduce, **options)] == [(0, 1)] * 2
    for options in ({}, {"all_reduce": "ring"}):
        assert work_per_step(diloco, **options)[1][:2] == (0, 0), "a local step"
    assert work_per_step(diloco, ranks_per_worker=2)[1][:2] == (0, 2)
    odd, even = (work_per_step(diloco, first)[1][2] for first in (torch.nn.PReLU, torch.nn.ReLU))
    assert odd <= even + 8, "only the first parameter is copied"

    stand_in.reverses_sums.value = 0
    for method, options in [
        (all_reduce, {}),
        (all_reduce, {"sync_gradients": True}),
        (diloco, {"clip_norm": 1.0}),
        (diloco, {"ranks_per_worker": 2}),
        (methods.StochasticGradientPush(), {"tolerate_failures": False}),
    ]:
        torch.testing.assert_close(loop(method, DEVICE, **options), loop(method, "cpu", **options))
    for method in (diloco, methods.StreamingDiLoCo(local_steps=2, overlap=1)):
        assert outer_devices(method) == {"cpu"}
        torch.testing.assert_close(loop(method, DEVICE, offload_outer=True), loop(method, "cpu"))
    loop(methods.ADPSGD(), DEVICE, torch.bfloat16)
    loop(methods.AsyncSGD(), DEVICE)
    # Buckets, which the transport's thread reduces during backward.
    with (
        mock.patch.object(reducer, "gradient_bucket_size", return_value=32),
        mock.patch.object(reducer.Reducer, "if_useful", reducer.Reducer),
        mock.patch.object(nodes, "LARGE_MODEL_BYTES", 0),
    ):
        for name in ("ring", None):
            found = loop(all_reduce, DEVICE, sync_gradients=True, all_reduce=name)
            torch.testing.assert_close(found, loop(all_reduce, "cpu", sync_gradients=True))
    assert not stand_in.violations.value


def test_training_loop_matches_the_cpu_without_extra_synchronizations_or_kernels(tmp_path):
    assert_fine(run_ranks(loops, 2, tmp_path))


def balanced(out):
    connect()
    rank, data = rank_and_size()[0], Data(640)

    def train(model, optimizer, loader):
        """Return the batch sizes, and the steps that have waited for the device."""
        sizes, waits = [], []
        for step, batch in enumerate(loader):
            inputs, targets = (batch[key].to(next(model.parameters()).device) for key in "xy")
            scale = torch.ones(()).to(inputs.device)  # Reading it waits, as with a `GradScaler`.
            before = stand_in.synchronizations.value
            optimizer.zero_grad()
            ((model(inputs) - targets).square().mean() * scale).backward()
            waits += [step] * (stand_in.synchronizations.value > before)
            optimizer.step()
            sizes.append(len(inputs))
        return sizes, waits

    def fresh(device):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1).to(device)
        loader = DataLoader(data, 8, sampler=DistributedSampler(data))
        return model, torch.optim.SGD(model.parameters(), lr=0.05), loader

    expected, sgd, loader = fresh("cpu")
    with offbeat.distribute(expected, sgd, method=methods.AllReduceSGD()) as optimizer:
        train(expected, optimizer, loader)
    model, sgd, loader = fresh(DEVICE)
    with offbeat.distribute(model, sgd, method=methods.AllReduceSGD()) as optimizer:
        sizes, waits = train(model, optimizer, optimizer.balance(loader, speeds=(3, 1)))
    assert sizes[-1] == (12, 4)[rank]  # Fixed speeds are exempt from the memory limit.
    assert waits == [0, 1, 2, 3, *[step for step, size in enumerate(sizes) if size != 8][:3]]
    torch.testing.assert_close(model.weight.cpu(), expected.weight)

    # Under `launch`, with speeds from the device's events. Rank 1 seems much slower.
    finished = BusyClock.finished

    def slowed(clock, **options):
        for label, seconds in finished(clock, **options):
            assert 0 < seconds < 120
            if type(label) is tuple and (split := label[0]):  # The monitor's laps are left alone.
                label = split, 1000.0 * (split.sizes or [8, 8])[1]
                seconds += 1000 * split.own * (1, 3)[rank]
            yield label, seconds

    start(keeps_ddp=True, balance=Balance())
    with mock.patch.object(BusyClock, "finished", slowed), balanced_job():
        model, sgd, loader = fresh(DEVICE)
        sizes, _ = train(torch.nn.parallel.DistributedDataParallel(model), sgd, loader)
    assert sizes[-1] == (10, 6)[rank]  # The memory suffices for 10.3 samples.
    torch.testing.assert_close(model.weight.cpu(), expected.weight)
    assert not stand_in.violations.value


def test_balanced_batches_fit_the_memory_and_wait_for_the_device_only_in_checks(tmp_path):
    assert_fine(run_ranks(balanced, 2, tmp_path))


def elastic(out, port):
    os.environ["MASTER_PORT"] = port
    for method in (
        methods.AllReduceSGD(min_workers=1),
        methods.DiLoCo(local_steps=2, min_workers=1),
    ):
        model, inputs = small_model()
        sgd = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
        with offbeat.distribute(model, sgd, method=method, timeout=120) as optimizer:
            losses = [step(model, inputs, optimizer) for _ in range(6)]
            optimizer.state_dict()
        assert losses[-1] < losses[0]
    assert not stand_in.violations.value


def test_job_with_min_workers_has_no_stream_races(tmp_path):
    store = serve_store("127.0.0.1", 0)
    assert_fine(run_ranks(elastic, 2, tmp_path, str(store.port)))


def raising(out, method, options):
    model, inputs = small_model()
    sgd = torch.optim.SGD(model.parameters(), lr=0.01)
    with offbeat.distribute(model, sgd, method=method, **options) as optimizer:
        for number in range(8):
            if (rank_and_size()[0], number) == (1, 3):
                raise torch.OutOfMemoryError("out of memory")
            step(model, inputs, optimizer)


def raising_under_launch(out):
    connect()
    Settings(method=methods.DiLoCo(local_steps=2), options={}).export()
    hooks.install()
    hooks._SHUTDOWN_WAIT_SECONDS = 0.1
    with mock.patch.object(job_script, "ERROR", "out of memory"):
        try:
            job_script.train(torch.device(DEVICE), None, fails=True)
        finally:
            dist.destroy_process_group()


@pytest.mark.parametrize(
    "job",
    [
        (raising, methods.AllReduceSGD(), {}),
        (raising, methods.DPSGD(), {}),
        (raising, methods.DiLoCo(local_steps=2), {}),
        (raising, methods.DiLoCo(), {"ranks_per_worker": 2}),
        (raising_under_launch,),
    ],
)
def test_an_error_on_one_rank_is_shown_and_ends_all(job, tmp_path):
    other, failed = run_ranks(job[0], 2, tmp_path, *job[1:])
    assert "Error: out of memory" in failed.output, failed.output
    assert other.returncode
    assert "RunError" in other.output
    assert "deadlock" not in other.output + failed.output


def test_doctor_check_job_passes_on_the_stand_in_device(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(
        "import os\nif 'LOCAL_RANK' in os.environ:\n    import tests.accelerators.backend\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    check_job("AsyncSGD", DEVICE, 2, launches=True, limit=300)


# Each rule of the stand-in catches a broken version of offbeat.


def served_during_a_collective(out):
    rank, (model, inputs) = rank_and_size()[0], small_model()
    sgd = torch.optim.SGD(model.parameters(), lr=0.01)
    with offbeat.distribute(model, sgd, method=methods.AsyncSGD(), timeout=120) as optimizer:
        if rank == 1:
            await_file(out / "waiting", 120)
        dist.all_reduce(step(model, inputs, optimizer))
        (out / ("done" if rank else "waiting")).touch()
        while not (out / "done").exists():
            assert (failure := optimizer.host.host_lock.failure) is None, failure
            time.sleep(0.01)


def saved_by_another_rank(out):
    rank, (model, inputs) = rank_and_size()[0], small_model()
    sgd = torch.optim.SGD(model.parameters(), lr=0.01)
    with offbeat.distribute(model, sgd, method=methods.DiLoCo(), timeout=120) as optimizer:
        step(model, inputs, optimizer)
        if rank == 0:
            optimizer.state_dict()
            (out / "saved").touch()
        while not ((out / "saved").exists() or stand_in.violations.value):
            time.sleep(0.01)
        for thread in threading.enumerate() if stand_in.violations.value else ():
            if thread.name == "offbeat-save":
                thread.join(30)  # It reports the violation as it ends.
        backend.require(not stand_in.violations.value, "the snapshot failed")


def failing_alone(out):
    model, inputs = small_model()
    sgd = torch.optim.SGD(model.parameters(), lr=0.01)
    try:
        with offbeat.distribute(model, sgd, method=methods.DiLoCo(), timeout=120) as optimizer:
            step(model, inputs, optimizer)
            if rank_and_size()[0] == 0:
                await_file(out / "failed", 120)
            raise SystemExit
    finally:
        (out / "failed").touch()


def default_stream(*_):
    return torch.accelerator.current_stream()


def gossip_with_everyone(self, *arguments, exchange=TorchCollectives._exchange):
    wait, complete = self.start_mean(torch.zeros(1, device=DEVICE)), exchange(self, *arguments)
    return lambda: (wait(), complete())


def advance_in_a_thread(self, *arguments, advance=TorchCollectives.advance, **options):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(advance, self, *arguments, **options).result()


BROKEN = {
    "background threads use the default stream": (
        mock.patch.object(streams, "own_stream", default_stream),
        served_during_a_collective,
        "deadlock: a collective holds the stream",
    ),
    "the lock changes hands with kernels pending": (
        mock.patch.object(streams.StreamLock, "_synchronize"),
        served_during_a_collective,
        "race: two streams",
    ),
    "a snapshot does not wait for the last step": (
        mock.patch.object(streams.StreamLock, "await_step"),
        saved_by_another_rank,
        "race: two streams",
    ),
    "a failed rank shuts its backend down": (
        mock.patch.object(Backends, "_is_gloo", return_value=True),
        failing_alone,
        "deadlock: the other ranks have not closed the backend",
    ),
    "gossip involves all ranks": (
        mock.patch.object(TorchCollectives, "_exchange", gossip_with_everyone),
        steps_before_waiting_for_rank_2,
        "deadlock: no rank 0 has taken three steps",
    ),
    "another thread issues collectives": (
        mock.patch.object(TorchCollectives, "advance", advance_in_a_thread),
        steps_before_waiting_for_rank_2,
        "two threads issue collectives",
    ),
}


def broken(out, name):
    patch, situation, _ = BROKEN[name]
    connect(patience=1)
    with patch:
        situation(out)


def intact(out):
    connect()
    served_during_a_collective(out)
    saved_by_another_rank(out)
    failing_alone(out)


@pytest.mark.parametrize("name", BROKEN)
def test_stand_in_device_reports_each_deliberately_injected_bug(name, tmp_path):
    size = 4 if name.startswith("gossip") else 2
    assert BROKEN[name][2] in "".join(
        rank.output for rank in run_ranks(broken, size, tmp_path, name)
    )


def test_bug_injection_scenarios_pass_without_the_injected_bug(tmp_path):
    assert_fine(run_ranks(intact, 2, tmp_path))
