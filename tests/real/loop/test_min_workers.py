"""`distribute` with `min_workers`: ranks are killed, frozen and restarted one at a time."""

import functools
import os
import re
import signal
import subprocess
import types
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import nn

import offbeat
from offbeat.cli import main
from offbeat.collectives import bucketed
from offbeat.collectives.elastic import worker
from offbeat.compression import E3M0
from offbeat.engine.recording.verdicts import read_incarnations
from offbeat.methods import AllReduceSGD, DiLoCo, LocalSGD, SlowMo, StreamingDiLoCo
from offbeat.system.forks import start_fork_server
from offbeat.util.errors import RunError
from tests.support.elastic_runs import commits
from tests.support.examples import run
from tests.support.hosts import wait_until
from tests.support.loop_ranks import _rank, rank_and_size, run_ranks
from tests.support.namespaces import Network, skip_reason
from tests.support.runtime import (
    Access,
    Handover,
    PrivateStore,
    connections,
    log,
    member,
    nodes,
    replay_loop,
    serve_store,
    transfer,
)

STEPS, FAULT, RETURN = 32, 6, 13
EXAMPLES = Path(__file__).parents[3] / "examples"


def build():
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
    model[0].bias.requires_grad_(False)
    return model, torch.optim.Adam(model.parameters(), lr=0.01)


class Loader:
    """Counts the batches that it has produced."""

    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield torch.randn(8, 4)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state_dict):
        self.position = state_dict["position"]


def train(
    out, method, *, fault=None, waits=False, schedules=True, silence=30.0, loads=False, **options
):
    """Train one rank. With `waits`, pause before step RETURN until a rank asks to join."""
    member.HEARTBEAT_TIMEOUT, log.SNAPSHOT_INTERVAL = silence, 8
    worker.SLICE_BYTES = transfer.SLICE_BYTES = 16
    nodes.LARGE_MODEL_BYTES, bucketed.BUCKET_BYTES = 0, 128
    rank, _ = rank_and_size()
    torch.manual_seed(rank)
    model, inner = build()
    scheduler = torch.optim.lr_scheduler.ExponentialLR(inner, 0.99)
    loader, history, evaluated = Loader(), nn.Embedding(STEPS, 2).requires_grad_(False), {}
    registers = schedules and not loads
    timeout = options.pop("step_timeout", 100)
    with offbeat.distribute(model, inner, method=method, timeout=100, **options) as optimizer:
        if loads:
            saved = torch.load(out / "saved.pt")
            optimizer.load_state_dict(saved["optimizer"])
            scheduler.load_state_dict(saved["scheduler"])
        first = optimizer.completed_steps
        if registers:
            for name, held in (("scheduler", scheduler), ("loader", loader), ("history", history)):
                optimizer.register_state(name, held)
            assert loader.position == scheduler.last_epoch == first
            assert history.weight[:first, 0].tolist() == list(range(first))
        while loads and scheduler.last_epoch < first:
            scheduler.step()
        with optimizer.consensus():
            pass
        for step in range(first, STEPS):
            if step == first + FAULT:
                optimizer._trainer.channel.timeout = optimizer._trainer.stepper.notice = timeout
                if fault:
                    os.kill(os.getpid(), fault)
            if step == RETURN and waits:
                (out / "waiting").touch()
                quorum = optimizer._trainer.membership._member.log.state.quorum
                wait_until(lambda quorum=quorum: quorum.waiting)
            x = next(iter(loader))
            try:
                (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
                optimizer.step()
            except RunError as error:
                if "state_dict" in str(error):
                    saved = {
                        "optimizer": optimizer.state_dict(),
                        "scheduler": scheduler.state_dict(),
                    }
                    torch.save(saved, out / "saved.pt")
                raise
            optimizer.zero_grad()
            scheduler.step()
            history.weight[step] = step
            if step % 2:
                with optimizer.consensus():
                    evaluated[step] = optimizer.consensus_ranks, model[2].weight.tolist()
        own = [p.detach().clone() for p in model.parameters()]
    result = {"first": first, "own": own, "model": model.state_dict(), "evaluated": evaluated}
    torch.save(result | {"ranks": optimizer.consensus_ranks}, out / f"result-{rank}.pt")


def call(function, arguments, options):
    function(*arguments, **options)


class Launcher:
    def __init__(self, out):
        self.out, self.outputs, self.size = out, {}, 3
        self.store = serve_store("127.0.0.1", 0)

    def start(self, rank, method, function=train, **options):
        output = self.out / f"output-{len(self.outputs)}.txt"
        job = call, function, (self.out, method), options
        arguments = rank, self.size, str(self.store.port), output, *job
        process = start_fork_server().Process(target=_rank, args=arguments)
        self.outputs[process] = output
        process.start()
        return process

    def expect(self, code, *processes):
        for process in processes:
            process.join(120)
            assert process.exitcode == code, [path.read_text() for path in self.outputs.values()]
        return self.outputs[processes[0]].read_text()

    def results(self):
        return [torch.load(path) for path in sorted(self.out.glob("result-*.pt"))]


@pytest.fixture
def launcher(tmp_path):
    launcher = Launcher(tmp_path)
    yield launcher
    for process in launcher.outputs:
        process.kill()
        process.join()
    launcher.store = None


def assert_equal(results, key):
    for result in results[1:]:
        torch.testing.assert_close(result[key], results[0][key], rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "victim", "sync"),
    [
        (AllReduceSGD(min_workers=2), 0, False),
        (AllReduceSGD(min_workers=2), 1, True),
        (DiLoCo(min_workers=2, local_steps=4), 0, False),
        (StreamingDiLoCo(min_workers=2, local_steps=4, overlap=3), 1, False),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_killed_rank_rejoins(method, victim, sync, launcher, tmp_path, request):
    options = {"sync_gradients": True} if sync else {"record": tmp_path / "record"}
    earlier = {"start.pt", "node-0.journal", "node-1-1.verdicts", "node-3.gradients"}
    (tmp_path / "record").mkdir()
    for name in earlier:
        (tmp_path / "record" / name).touch()
    store = launcher.store
    if isinstance(method, DiLoCo):
        options["secret"] = secret = tmp_path / "secret"
        secret.touch(0o600)
        secret.write_text("a secret that is long enough")
        access = Access.of(secret)
        launcher.store = serve_store("127.0.0.1", 0, access)
        request.addfinalizer(launcher.store.close)
        store = PrivateStore(f"tcp:127.0.0.1:{launcher.store.port}", access.secret, None, 100)
    survivors = [rank for rank in range(3) if rank != victim]
    others = [launcher.start(r, method, waits=r == survivors[0], **options) for r in survivors]
    launcher.expect(-9, launcher.start(victim, method, fault=signal.SIGKILL, **options))
    wait_until((tmp_path / "waiting").exists)
    launcher.expect(0, launcher.start(victim, method, **options), *others)
    results = launcher.results()
    assert RETURN < results[victim]["first"] <= RETURN + 4
    evaluated = results[survivors[0]]["evaluated"]
    assert [evaluated[step][0] for step in (5, 11, 31)] == [[0, 1, 2], survivors, [0, 1, 2]]
    assert all(evaluated | result["evaluated"] == evaluated for result in results)
    assert_equal(results, "model")
    if method.agreed(STEPS - 1):
        assert_equal(results, "own")
    assert int(store.get("offbeat/elastic/0/floor")) > store.num_keys()
    if not sync:
        assert {path.name for path in tmp_path.glob("record/earlier/1/*")} == earlier
        model, optimizer = build()
        replayed = replay_loop(options["record"], model, optimizer, method=method, workers=3)
        names = [name for name, p in model.named_parameters() if p.requires_grad]
        assert torch.equal(replayed, torch.cat([results[0]["model"][n].flatten() for n in names]))


@pytest.mark.slow
def test_frozen_rank_is_removed_and_late_or_mismatched_ranks_are_rejected(launcher, tmp_path):
    launcher.size, method = 2, AllReduceSGD(min_workers=1)
    frozen = launcher.start(0, method, silence=2.0, fault=signal.SIGSTOP)
    survivor = launcher.start(1, method, silence=2.0, waits=True)
    wait_until((tmp_path / "waiting").exists)
    os.kill(frozen.pid, signal.SIGCONT)
    assert "RunError: rank 0 was removed from the job" in launcher.expect(1, frozen)
    assert "method differs" in launcher.expect(1, launcher.start(0, DiLoCo(min_workers=1)))
    output = launcher.expect(1, launcher.start(0, method, silence=2.0, schedules=False))
    assert re.search(r"lr is 0\.008\d+ on rank 1 and 0\.01 on rank 0; .*completed_steps", output)
    assert "it sent no heartbeat for 2 s" in launcher.expect(0, survivor)
    assert [result["ranks"] for result in launcher.results()] == [[1]]
    assert "the other ranks have finished" in launcher.expect(1, launcher.start(0, method))


def train_on(out, method, host, store, **options):
    os.environ["MASTER_ADDR"] = store
    signal.signal(signal.SIGUSR1, lambda *_: host.down())
    with host.entered():
        train(out, method, **options)


@pytest.mark.slow
def test_a_partitioned_rank_commits_nothing_and_rejoins_after_a_restart(launcher, tmp_path):
    if reason := skip_reason():
        pytest.skip(reason)
    launcher.size, method = 2, AllReduceSGD(min_workers=1)
    with Network(hosts=2) as network:
        near, far = network.hosts
        with near.entered():
            launcher.store = serve_store(near.address, 0)
        start = functools.partial(
            launcher.start, method=method, function=train_on, store=near.address, record=tmp_path
        )
        survivor = start(1, host=near, silence=2.0, waits=True)
        isolated = start(0, host=far, silence=2.0, fault=signal.SIGUSR1)
        wait_until((tmp_path / "waiting").exists)
        far.up()
        assert "RunError: rank 0 was removed from the job" in launcher.expect(1, isolated)
        launcher.expect(0, start(0, host=far, silence=2.0), survivor)
    assert len(commits(read_incarnations(tmp_path, 0)[0])) == FAULT
    assert [result["first"] for result in launcher.results()] == [RETURN + 1, 0]
    assert_equal(launcher.results(), "own")


@pytest.mark.slow
def test_job_below_min_workers_can_be_saved_and_resumed(launcher):
    launcher.size, method = 2, DiLoCo(min_workers=2, local_steps=4)
    launcher.start(0, method, fault=signal.SIGKILL)
    output = launcher.expect(1, launcher.start(1, method, step_timeout=1.0))
    assert "min_workers is 2, but only 1 of 2 workers is available after waiting 1 s" in output
    survivor = launcher.start(1, method, loads=True)
    launcher.expect(-9, launcher.start(0, method, loads=True, fault=signal.SIGKILL))
    assert "lr is" not in launcher.expect(0, launcher.start(0, method, loads=True), survivor)
    assert [result["first"] for result in launcher.results()] == [16, 7]
    assert_equal(launcher.results(), "own")


def test_a_job_starts_without_a_missing_rank_and_can_save_if_the_store_dies(launcher, tmp_path):
    launcher.size, method = 3, LocalSGD(min_workers=1)
    first = launcher.start(0, method, function=train_forever)
    wait_until((tmp_path / "waiting").exists)
    launcher.store = None
    assert "rank 0 lost the store" in launcher.expect(1, first)
    saved, (model, inner) = torch.load(tmp_path / "saved.pt"), build()
    with offbeat.distribute(model, inner, method=method) as optimizer:
        optimizer.load_state_dict(saved["optimizer"])
        assert optimizer.completed_steps > 0
        assert torch.equal(model[2].weight, saved["weight"])


def train_forever(out, method):
    member.HEARTBEAT_TIMEOUT = 0.3
    model, inner = build()
    with offbeat.distribute(model, inner, method=method) as optimizer:
        with pytest.raises(TypeError, match="'data' is a list, which lacks state_dict"):
            optimizer.register_state("data", [])
        (loader := Loader()).position = object()
        opaque = types.SimpleNamespace(state_dict=loader.state_dict, load_state_dict=print)
        with pytest.raises(ValueError, match=r"'opaque' cannot be sent.*position"):
            optimizer.register_state("opaque", opaque)
        optimizer.step()
        for unsupported in (
            optimizer.join,
            lambda: optimizer.register_state("loader", loader),
            lambda: optimizer.state_dict(exact=True),
            lambda: optimizer.load_state_dict(optimizer.state_dict()),
            lambda: offbeat.distribute(*build(), method=method),
        ):
            with pytest.raises(ValueError, match="min_workers does not support"):
                unsupported()
        (out / "waiting").touch()
        try:
            while True:
                optimizer.step()
        finally:
            saved = {"optimizer": optimizer.state_dict(), "weight": model[2].weight.detach()}
            torch.save(saved, out / "saved.pt")


def train_in_three_blocks(out, method):
    rank, _ = rank_and_size()
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
    models = []
    for chosen, steps in ((type(method)(), 20), (method, 20), (method, 20 + 20 * rank)):
        torch.manual_seed(rank)
        model, inner = build()
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        with offbeat.distribute(model, inner, method=chosen, timeout=100) as optimizer:
            for step in range(steps):
                loss = model(torch.randn(8, 4)).square().mean()
                scaler.scale(loss * torch.inf if step == 25 else loss).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
        assert optimizer.completed_steps == steps
        models.append({"model": model.state_dict()})
    assert_equal(models[:2], "model")
    assert all(parameter.isfinite().all() for parameter in model.parameters())


def train_with_nans(method, bad_steps, steps=18, **options):
    """Rank 0 reads NaN inputs, which also reach its batch norm statistics."""
    rank, _ = rank_and_size()
    model, inner = build()
    average = nn.Linear(8, 1).requires_grad_(False)
    with offbeat.distribute(model, inner, method=method, timeout=100, **options) as optimizer:
        optimizer.register_state("average", average)
        for step in range(steps):
            x = torch.randn(8, 4) * (torch.nan if rank == 0 and step in bad_steps else 1)
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            average.weight.lerp_(model[2].weight.detach(), 0.1)
            if step == 12:
                assert average.weight.isfinite().all()
                with optimizer.consensus():
                    assert model[2].weight.isfinite().all()
        assert optimizer.node.round == optimizer.completed_steps == steps
        if not options:
            channel, answers = optimizer._trainer.channel, [True, None]
            assert channel.last_transfer_at > 0, "a transfer must restart the timeouts"
            channel.last_transfer_at = torch.inf
            assert channel.wait(answers.pop, "a slow transfer", interval=0, timeout=0)
            channel.last_transfer_at = 0
    assert all(tensor.isfinite().all() for tensor in model.state_dict().values())
    return optimizer.consensus_ranks


def train_with_a_nan_and_no_minimum(sync_gradients):
    rank, _ = rank_and_size()
    model, inner = build()
    method = AllReduceSGD() if sync_gradients else DiLoCo(local_steps=1)
    with offbeat.distribute(
        model, inner, method=method, sync_gradients=sync_gradients
    ) as optimizer:
        (model(torch.randn(8, 4)).mean() * (torch.nan if rank == 1 else 1)).backward()
        if rank == 1 or sync_gradients:
            text = "rank 1 has a non-finite gradient" if rank == 1 else "the mean gradient .*"
            with pytest.raises(RunError, match=f"{text} in step 1"):
                optimizer.step()
            optimizer.zero_grad()
        else:
            optimizer.step()
    assert all(parameter.isfinite().all() for parameter in model.parameters())


def train_with_a_bad_link(method):
    rank, _ = rank_and_size()
    with offbeat.distribute(*build(), method=method, timeout=100) as optimizer:
        optimizer.step()
        if rank == 0:
            transport = optimizer.host.transport
            transport.call_soon(lambda: [transport.disconnect(peer) for peer in (1, 2)])
            with pytest.raises(RunError, match=r"rank 0 was removed .* cannot reach it"):
                any(optimizer.step() for _ in iter(int, 1))
            assert optimizer.state_dict()["parameters"]
            return
        while 0 in optimizer._trainer.membership._member.log.state.processes:
            optimizer.step()
    assert optimizer.consensus_ranks == [1, 2]


def train_through_faults(out, method):
    worker.SLICE_BYTES = transfer.SLICE_BYTES = 16
    nodes.LARGE_MODEL_BYTES, bucketed.BUCKET_BYTES = 0, 128
    train_in_three_blocks(out, method)
    for sync_gradients in (False, True):
        train_with_a_nan_and_no_minimum(sync_gradients)
    assert train_with_nans(AllReduceSGD(min_workers=3), {5}) == [0, 1, 2]
    assert train_with_nans(AllReduceSGD(min_workers=3), {5}, sync_gradients=True) == [1, 2]
    compressed = DiLoCo(min_workers=3, local_steps=4, compressor=E3M0())
    assert train_with_nans(compressed, {5, 17}) == [1, 2]
    slowmo = SlowMo(min_workers=3, inner=LocalSGD(local_steps=2), period=4)
    assert train_with_nans(slowmo, {2}) == [0, 1, 2]
    streaming = StreamingDiLoCo(min_workers=3, local_steps=4, overlap=3)
    assert train_with_nans(streaming, {2}) == [0, 1, 2]
    train_with_a_bad_link(AllReduceSGD(min_workers=2))


@pytest.mark.slow
def test_min_workers_keeps_fault_free_results_and_survives_overflows_nans_and_a_bad_link(launcher):
    method = DiLoCo(min_workers=3)
    launcher.expect(0, *(launcher.start(r, method, train_through_faults) for r in range(3)))


def test_handover_repairs_only_non_finite_registered_objects_from_a_peer():
    _, inner = build()
    scheduler = torch.optim.lr_scheduler.ExponentialLR(inner, 0.5)
    objects = {"scheduler": scheduler, "poisoned": nn.Linear(2, 1), "finite": nn.Linear(2, 1)}
    host = types.SimpleNamespace(channel=mock.Mock(), host=None)
    handover = Handover(host, None, inner, None)
    for name, stateful in objects.items():
        handover.register(name, stateful)
    peer = nn.Linear(2, 1).state_dict()
    handover._received = {"scheduler": scheduler.state_dict(), "poisoned": peer, "finite": peer}
    handover._groups = [{"lr": group["lr"]} for group in inner.param_groups]
    inner.step()
    scheduler.step()
    objects["poisoned"].bias.data.fill_(torch.nan)
    handover.repair_objects()
    assert torch.equal(objects["poisoned"].bias, peer["bias"])
    assert not torch.equal(objects["finite"].bias, peer["bias"])
    assert scheduler.last_epoch == 1
    assert [group["lr"] for group in inner.param_groups] == scheduler.get_last_lr()
    assert not handover.load_objects()


def test_a_missing_store_or_a_bad_address_is_explained(port, monkeypatch, capsys):
    for name, value in {"RANK": 0, "WORLD_SIZE": 2, "MASTER_PORT": port}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    with pytest.raises(RunError, match=f"start `offbeat store 127.0.0.1:{port}`"):
        offbeat.distribute(*build(), method=DiLoCo(min_workers=1), timeout=0.1)
    monkeypatch.setenv("WORLD_SIZE", "1")
    with offbeat.distribute(*build(), method=DiLoCo(min_workers=1, local_steps=1)) as optimizer:
        optimizer.step()
    assert (optimizer.completed_steps, optimizer.consensus_ranks) == (1, [0])
    taken = serve_store("127.0.0.1", 0)
    for address, text in (("29500", "must be HOST:PORT"), (f"127.0.0.1:{taken.port}", "in use")):
        assert main(["store", address]) == 2
        assert text in capsys.readouterr().err


def start_unreachable(out, method, closed_port):
    member.machine = lambda: f"boot/{os.environ['RANK']}"
    Access.published = lambda self, addresses: f"tcp:127.0.0.1:{closed_port}"
    dial = connections.Connections.dial

    def dial_briefly(self, earlier):
        """Shorten the timeout once both ranks have registered."""
        (out / f"registered-{os.environ['RANK']}").touch()
        wait_until(lambda: len([*out.glob("registered-*")]) == 2)
        self._channel.timeout = 0.3
        dial(self, earlier)

    connections.Connections.dial = dial_briefly
    offbeat.distribute(*build(), method=method)


def test_both_ranks_report_an_unreachable_address(launcher, port):
    launcher.size, method = 2, DiLoCo(min_workers=2)
    for rank in [launcher.start(r, method, start_unreachable, closed_port=port) for r in range(2)]:
        assert re.search(
            rf"at tcp:127\.0\.0\.1:{port}.*OFFBEAT_ADVERTISE", launcher.expect(1, rank)
        )


def test_elastic_example_trains_and_its_restart_script_reruns_a_failed_command(tmp_path):
    (alone,) = run_ranks(run, 1, tmp_path, "elastic.py", "--steps", "640", "--min-workers", "1")
    assert float(re.search(r"ranks \[0\], test accuracy ([\d.]+)%", alone.output)[1]) > 85
    third_time = "echo >> tries; test $(wc -l < tries) = 3"
    subprocess.run(
        ["sh", EXAMPLES / "restart.sh", "sh", "-c", third_time], cwd=tmp_path, check=True
    )
    assert (tmp_path / "tries").read_text() == "\n" * 3
