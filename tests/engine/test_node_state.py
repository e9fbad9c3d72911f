"""Node state capture: a run stopped between rounds resumes bitwise, and invalid states fail."""

import dataclasses
import functools
import re
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

import offbeat.optim
from offbeat.cluster import Cluster
from offbeat.core.messages import message
from offbeat.core.method import Method
from offbeat.core.node import Node
from offbeat.encoding import EncodingError, encode, type_name
from offbeat.engine.node_state import CaptureError, NodeState, capture, read_state, restore
from offbeat.engine.tasks import Finished
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.methods import (
    METHODS,
    SGD,
    AllReduceSGD,
    AsyncSGD,
    BackupSyncSGD,
    StreamingDiLoCo,
    SyncSGD,
)
from offbeat.optim import Delayed, NormalDelay
from offbeat.problems import Digits
from offbeat.real.transport.wire.addresses import local_address
from offbeat.schedule import Schedule
from offbeat.tensors.flat_optimizer import UNUSABLE_OPTIMIZERS
from offbeat.testing import small_experiment
from offbeat.training.checkpoint import next_pause
from offbeat.training.experiment_setup import ExperimentSetup
from offbeat.training.gradient_backends import SerialEvaluator
from offbeat.training.replay import replay_run
from tests.support.node_states import Held
from tests.support.runtime import Host, Member, are_quiescent

SYNCHRONOUS = [name for name, method in METHODS.items() if method.synchronous]
SETTINGS = {
    # Non-default values, so that short runs include overlaps, fragments and outer steps.
    "StreamingDiLoCo": {"local_steps": 4, "fragments": 3, "overlap": 3},
    "SlowMo": {"period": 3},
    "SparseLoCo": {"local_steps": 2},
    "DESLOC": {"local_steps": 2},
    "LocalSGD": {"local_steps": 3},
    "PostLocalSGD": {"local_steps": 2},
    "HierarchicalLocalSGD": {"local_steps": 2, "block_steps": 2},
    "BMUF": {"local_steps": 3, "variant": "nesterov"},
    "DiLoCo": {"local_steps": 3},
}
PATIENCE = 60.0


def assert_resumes(experiment: Experiment, stops: Sequence[int], end: int) -> None:
    """Assert that resuming at each stop gives the same state bytes as an uninterrupted run."""
    whole = Held(experiment, end).carry()
    for stop in stops:
        halfway = Held(experiment, stop).carry()
        assert Held(experiment, end, halfway).carry() == whole, stop


@dataclass(frozen=True, kw_only=True)
class Half(Schedule):
    """A schedule that changes with every sample, so that resuming at a wrong position is caught."""

    def factor(self, samples: int) -> float:
        return 1.0 / (1.0 + samples / 100)


def delayed(parameters, lr: float) -> Delayed:
    inner = torch.optim.SGD(parameters, lr=lr, momentum=0.9)
    return Delayed(inner, NormalDelay(mean=1, std=1))


def combined(parameters, lr: float):
    first, *rest = parameters
    parts = [torch.optim.SGD([first], lr=lr, momentum=0.9), torch.optim.Adam(rest, lr=lr)]
    return offbeat.optim.Combined(parts)


OPTIMIZERS = {
    name: made
    for module in (torch.optim, offbeat.optim)
    for name, made in vars(module).items()
    if isinstance(made, type)
    and issubclass(made, torch.optim.Optimizer)
    and made is not torch.optim.Optimizer
    and name not in UNUSABLE_OPTIMIZERS
} | {"Delayed": delayed, "Combined": combined}
OF_MATRICES = ("Muon", "LARS", "LAMB", "NormalizedMomentumLARS")


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_optimizer_resumes_bitwise_identically(name: str):
    settings = {"momentum": 0.9} if name in ("SGD", "RMSprop") else {}
    made = functools.partial(OPTIMIZERS[name], lr=0.01, **settings)
    experiment = small_experiment(AllReduceSGD(), workers=2, optimizer=made, schedule=Half())
    if name in OF_MATRICES:  # These reject vectors or treat them differently.
        experiment = matrix_experiment(made)
    if name == "Combined":  # It needs several parameters.
        experiment = dataclasses.replace(experiment, problem=offbeat.problems.Digits(batch_size=1))
    assert_resumes(experiment, stops=(3,), end=6)


def matrix_experiment(optimizer) -> Experiment:
    from offbeat.problems import Split, Supervised

    split = Split(torch.randn(32, 3, generator=torch.Generator().manual_seed(0)), torch.ones(32, 2))
    problem = Supervised(
        model_factory=lambda: torch.nn.Linear(3, 2, bias=False),
        train=split,
        test=split,
        loss_function=torch.nn.functional.mse_loss,
        batch_size=4,
    )
    return small_experiment(AllReduceSGD(), workers=2, problem=problem, optimizer=optimizer)


def test_captured_state_includes_the_optimizer_state():
    adam = functools.partial(torch.optim.Adam, lr=0.01)
    experiment = small_experiment(AllReduceSGD(), workers=2, optimizer=adam)
    state = read_state(Held(experiment, 3).carry()[0])
    assert state.optimizer is not None
    assert [float(buffers["step"]) for buffers in state.optimizer.buffers] == [3.0] * len(
        state.parameters
    )


def test_restoring_float64_parameters_keeps_the_dtypes_of_the_optimizer_state():
    # `load_state_dict` would cast NAdam's float32 products to float64.
    experiment = small_experiment(
        AllReduceSGD(), workers=2, optimizer=functools.partial(torch.optim.NAdam, lr=0.01)
    )
    simulation = Held(experiment, 3)
    saved = simulation.carry()
    later = Held(experiment, 3, saved)
    later.carry()
    held, again = (
        [{k: v.dtype for k, v in s.items()} for s in sim.nodes[0].optimizer.inner.state.values()]
        for sim in (simulation, later)
    )
    assert held == again
    assert held


# Real hosts, as threads of this process


class Team:
    """All hosts of an experiment, each with its own thread to compute gradients."""

    def __init__(
        self,
        experiment: Experiment,
        saved: Mapping[int, bytes] = {},
        journals: Path | None = None,
        allowed: int = 1_000_000,
    ) -> None:
        self.setup = ExperimentSetup(experiment)
        self.method = experiment.method
        self.failures: list[BaseException] = []
        self.ticked = threading.Event()
        self.tickets = iter(range(allowed))
        self.hosts = [
            Host(
                experiment.method,
                self.setup.hosts,
                index,
                listen=local_address(index),
                secret=b"secret",
                may_compute=lambda node, request: next(self.tickets, None) is not None,
                on_failure=self.failures.append,
                on_tick=self.ticked.set,
                journals=journals,
            )
            for index in range(self.setup.host_count())
        ]
        self.seats = [
            Member(host=i, ranks=[r for r, at in enumerate(self.setup.hosts) if at == i])
            for i in range(len(self.hosts))
        ]
        addresses = {host.index: host.transport.address for host in self.hosts}
        self.each(lambda host: host.connect(addresses, timeout=30.0))
        for rank, at in enumerate(self.setup.hosts):
            node = self.setup.node(rank, self.hosts[at], self.setup.initial)
            self.hosts[at].add(node, saved.get(rank))
        # Made in one thread: PyTorch's fork_rng can deadlock when two threads call it at once.
        setup = self.setup
        self.evaluators = [
            SerialEvaluator(setup.models.make(), setup.problem.loss, setup.data.train)
            for _ in self.hosts
        ]
        self.threads = [threading.Thread(target=self._compute, args=(host,)) for host in self.hosts]

    def each(self, act) -> None:
        with ThreadPoolExecutor(len(self.hosts)) as pool:
            list(pool.map(act, self.hosts))

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for host in self.hosts:
            host.finish()
        for thread in self.threads:
            if thread.is_alive():
                thread.join(PATIENCE)
        self.each(lambda host: host.close(timeout=5.0))
        if self.failures:
            raise self.failures[0]

    def begin(self) -> None:
        for host in self.hosts:
            host.begin(0)
        for thread in self.threads:
            thread.start()

    def _compute(self, host: Host) -> None:
        torch.set_num_threads(1)  # This applies only to the calling thread.
        evaluator = self.evaluators[host.index]
        try:
            while (asked := host.serve_request()) is not None:
                task, request = asked
                job = self.setup.job(task.node.rank, request)
                evaluator.evaluate_unseeded(job)
                host.fulfil(task, request, job.vector, job.loss, host.elapsed)
        except BaseException as error:
            self.failures.append(error)

    def settle(self) -> None:
        """Wait until all hosts are idle and every message has arrived."""
        deadline = time.monotonic() + PATIENCE
        while not self.failures:
            self.ticked.wait(10.0)
            self.ticked.clear()
            for seat, host in zip(self.seats, self.hosts, strict=True):
                seat.status = host.status()
            if are_quiescent(self.seats, set()):
                return
            if time.monotonic() > deadline:
                alive = [thread.is_alive() for thread in self.threads]
                raise AssertionError(f"never quiet; computing {alive}: {self.seats}")

    def pause(self, at_round: int = 0) -> list[int | dict[int, int]]:
        """Pause every worker, and return the rounds at which pauses were requested."""
        asked: list[int | dict[int, int]] = []
        upcoming: int | dict[int, int] | None = at_round
        while upcoming is not None:
            assert upcoming not in asked, "some worker is in the middle of a round for good"
            asked.append(upcoming)
            for host in self.hosts:
                host.pause(upcoming)
            self.settle()
            upcoming = next_pause([seat.status for seat in self.seats], self.method)
        return asked

    def proceed(self) -> None:
        for host in self.hosts:
            host.proceed()

    def capture(self) -> dict[int, bytes]:
        return {rank: data for host in self.hosts for rank, data in host.capture().items()}

    def rounds(self) -> set[int]:
        return {r for host in self.hosts for r in host.status().rounds.values()}


def digits(method: Method, workers: int = 3, samples: int = 1600) -> Experiment:
    return Experiment(
        method=method,
        problem=Digits(),
        cluster=Cluster(workers=workers),
        optimizer=functools.partial(torch.optim.SGD, lr=0.1, momentum=0.5),
        budget=Budget(samples=samples),
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_synchronous_methods_resume_bitwise_identically_on_real_hosts(name: str):
    experiment = digits(METHODS[name](**SETTINGS.get(name, {})))
    with Team(experiment) as team:
        team.hosts[0].pause(7)
        for host in team.hosts:
            host.pause(7)
        team.begin()
        team.pause(7)
        whole = team.capture()
    with Team(experiment) as team:
        for host in team.hosts:
            host.pause(3)
        team.begin()
        assert team.pause(3) == [3]
        assert team.rounds() == {3}
        halfway = team.capture()
    with Team(experiment, halfway) as team:
        for host in team.hosts:
            host.pause(7)
        team.begin()
        team.pause(7)
        assert team.capture() == whole


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in METHODS if name != "Hogwild"])
def test_any_method_can_be_paused_anywhere_and_its_run_still_replays(name: str, tmp_path: Path):
    experiment, journals = digits(METHODS[name]()), tmp_path / "journals"
    journals.mkdir()
    with Team(experiment, journals=journals, allowed=60) as team:
        for host in team.hosts:
            host.pause(2)
        team.begin()
        team.pause(2)
        team.proceed()
        team.pause()
        held = team.capture()
        team.proceed()
        assert {host.status().pausing for host in team.hosts} == {None}
        team.settle()
        vector = experiment.method.model([n for h in team.hosts for n in h.snapshots()])
    assert len(held) == len(team.setup.hosts)
    assert torch.equal(replay_run(experiment, journals).vector, vector)


@pytest.mark.parametrize("name", ["AsyncSGD", "ADPSGD", "DispatchedAsyncSGD", "StreamingDiLoCo"])
def test_a_resumed_run_replays_from_where_it_was_resumed(name: str, tmp_path: Path):
    experiment, journals = digits(METHODS[name]()), tmp_path / "journals"
    journals.mkdir()
    with Team(experiment) as team:
        for host in team.hosts:
            host.pause(5)
        team.begin()
        team.pause(5)
        saved = team.capture()
    with Team(experiment, saved, journals, allowed=60) as team:
        team.begin()
        team.settle()
        vector = experiment.method.model([n for h in team.hosts for n in h.snapshots()])
        rounds = team.rounds()
    assert max(rounds) > 5
    assert torch.equal(replay_run(experiment, journals).vector, vector)


def held_apart(experiment: Experiment, at_round: int = 3) -> Team:
    """Return a team whose node 0 is mid-round, waiting for peers that paused before that round."""
    team = Team(experiment)
    for host in team.hosts:
        host.pause(at_round + (host.index == 0))
    team.begin()
    team.settle()
    return team


@pytest.mark.parametrize("name", ["AllReduceSGD", "SyncSGD", "DPSGD", "StochasticGradientPush"])
def test_workers_waiting_for_paused_peers_all_pause_at_the_next_round(name: str):
    with held_apart(digits(METHODS[name]())) as team:
        statuses = [host.status() for host in team.hosts]
        assert [status.paused for status in statuses[:3]] == [set(), {1}, {2}]
        assert [status.rounds for status in statuses[:3]] == [{0: 3}, {1: 3}, {2: 3}]
        assert next_pause(statuses, team.method) == 4
        assert team.pause(4) == [4]
        assert team.rounds() == {4}
        assert len(team.capture()) == len(team.setup.hosts)


def test_pause_advances_each_worker_one_round_if_a_lagging_worker_is_blocked():
    # Each step needs two gradients. Nodes 1 and 2 run five rounds while node 0 is paused. They are
    # then paused while node 0 waits for one of them, so no common round would work.
    with Team(digits(BackupSyncSGD())) as team:
        for host in team.hosts:
            host.pause({0: 0, 1: 5, 2: 5})
        team.begin()
        team.settle()
        for host in team.hosts:
            host.pause({0: 2, 1: 5, 2: 5})
        team.settle()
        statuses = [host.status() for host in team.hosts]
        assert [status.rounds for status in statuses[:3]] == [{0: 1}, {1: 5}, {2: 5}]
        assert [status.paused for status in statuses[:3]] == [set(), {1}, {2}]
        with pytest.raises(
            CaptureError, match=r"^node 0 \(worker\) is waiting for recv\(Pull.* middle"
        ):
            team.hosts[0].capture()
        assert team.pause() == [0, {0: 2, 1: 6, 2: 6}]
        states = [read_state(data) for _, data in sorted(team.capture().items())]
        assert [state.round for state in states[:3]] == [2, 6, 6]
        assert states[3].versions == (6,)  # Five steps from nodes 1 and 2, and one with node 0.


def test_a_node_in_the_middle_of_a_round_is_not_captured():
    with held_apart(digits(SyncSGD())) as team:
        with pytest.raises(
            CaptureError, match=r"^node 0 \(worker\) is waiting for recv\(Pull.* middle"
        ):
            team.hosts[0].capture()
        # The server has already read one of three gradients.
        with pytest.raises(
            CaptureError, match=r"^node 3 \(server\) is waiting for recv\(Push, source=1\)"
        ):
            team.hosts[3].capture()
        assert list(team.hosts[1].capture()) == [1]


def test_capture_requires_background_tasks_to_have_finished():
    method = StreamingDiLoCo(local_steps=3, fragments=1, overlap=2)
    with held_apart(digits(method), at_round=2) as team:
        statuses = [host.status() for host in team.hosts]
        assert [status.paused for status in statuses] == [{0}, {1}, {2}]
        with pytest.raises(CaptureError, match=r"^node 0 \(outer_mean\) is waiting for recv\("):
            team.hosts[0].capture()
        assert next_pause(statuses, team.method) == 3
        assert team.pause(3) == [3]
        (kept,) = read_state(team.hosts[0].capture()[0]).states
        assert [type(task) for task in kept.pending.values()] == [Finished]
        assert kept.pending[0].result.shape == team.setup.initial.shape


def quota_team(experiment: Experiment, allowed: int, saved=None) -> Team:
    team = Team(experiment, saved or {})
    for host in team.hosts:
        host.executor._may_compute = lambda node, request: request.step < allowed
    team.begin()
    team.settle()
    return team


@pytest.mark.parametrize("name", ["AllReduceSGD", "SlowMo", "SyncSGD", "LocalSGD"])
def test_run_with_an_exhausted_budget_resumes_with_a_larger_one(name: str):
    experiment = digits(METHODS[name]())
    with quota_team(experiment, 7) as team:
        whole = team.capture()
    with quota_team(experiment, 4) as team:
        assert team.pause() == [0]
        saved = team.capture()
        assert {read_state(data).round for rank, data in saved.items() if rank < 3} == {4}
        assert {read_state(data).requests for rank, data in saved.items() if rank < 3} == {4}
    with quota_team(experiment, 7, saved) as team:
        assert team.capture() == whole


@message
class Ask:
    number: int


@message
class Answer:
    number: int


@dataclass
class Counted:
    asked: int = 0


@dataclass(frozen=True, kw_only=True)
class Courteous(Method):
    """Sends its neighbor a request before the gradient, or after it if `lazy`; awaits the reply."""

    lazy: bool = True
    synchronous = True
    background = ("answer",)
    messages = (Ask, Answer)

    async def step(self, node: Node) -> None:
        if self.lazy:
            await node.gradient()
        node.send(1 - node.rank, Ask(node.round))
        if not self.lazy:
            await node.gradient()
        await node.recv(Answer)

    async def answer(self, node: Node) -> None:
        peer, ask = await node.recv(Ask)
        node.send(peer, Answer(ask.number))


@dataclass(frozen=True, kw_only=True)
class Announcing(Courteous):
    """Its background role sends before it receives."""

    async def answer(self, node: Node) -> None:
        node.send(1 - node.rank, Answer(-1))
        peer, ask = await node.recv(Ask)
        node.send(peer, Answer(ask.number))


def test_capture_fails_if_the_round_sent_a_message_before_the_budget_ran_out():
    with quota_team(digits(Courteous(), 2), 3) as team:
        assert sorted(team.capture()) == [0, 1]
    text = r"node 0 \(worker\) is waiting for gradient\(\) in the middle .* cannot be saved"
    with (
        quota_team(digits(Courteous(lazy=False), 2), 3) as team,
        pytest.raises(CaptureError, match=text),
    ):
        team.hosts[0].capture()


def test_capture_fails_if_a_background_role_sends_before_it_receives():
    with (
        quota_team(digits(Announcing(), 2), 3) as team,
        pytest.raises(
            CaptureError, match=r"node 0 \(answer\) is waiting for recv\(Ask\) in the middle"
        ),
    ):
        team.hosts[0].capture()


@dataclass(frozen=True, kw_only=True)
class Pairing(Courteous):
    """Its background role reads two messages per round."""

    async def answer(self, node: Node) -> None:
        await node.recv(Ask)
        await node.recv(Ask)


def test_capture_fails_if_a_background_role_has_read_a_message_in_its_round():
    with Team(digits(Pairing(), 2)) as team:
        scheduler = team.hosts[0].scheduler
        for host in team.hosts:
            host.pause()
        team.begin()
        team.settle()
        assert sorted(team.capture()) == [0, 1]
        scheduler.deliver(0, 1, Ask(0))
        scheduler.deliver(0, 1, Ask(1))  # The next round finds a message in the mailbox.
        scheduler.deliver(0, 1, Ask(2))
        scheduler.drain()
        assert scheduler.mailboxes[0].unread() == []
        with pytest.raises(
            CaptureError, match=r"node 0 \(answer\) is waiting for recv\(Ask\) in the mid"
        ):
            capture(scheduler, 0)


@dataclass(frozen=True, kw_only=True)
class Starting(Courteous):
    """Starts a task that finishes immediately, and then requests its gradient."""

    background = ()

    async def step(self, node: Node) -> None:
        started = node.start(self._count(node))
        await node.gradient()
        await started

    async def _count(self, node: Node) -> None:
        node.state(Counted).asked += 1


def test_capture_fails_if_the_round_started_a_task_before_the_budget_ran_out():
    with (
        quota_team(digits(Starting(), 2), 3) as team,
        pytest.raises(
            CaptureError, match=r"node 0 \(worker\) is waiting for gradient\(\) in the middle"
        ),
    ):
        team.hosts[0].capture()


def test_state_is_unchanged_if_the_budget_runs_out_right_after_a_pause():
    with Team(digits(AllReduceSGD())) as team:
        for host in team.hosts:
            host.executor._may_compute = lambda node, request: request.step < 3
            host.pause(3)
        team.begin()
        assert team.pause(3) == [3]
        held = team.capture()
        team.proceed()
        team.settle()
        assert all(host.status().parked for host in team.hosts)
        assert team.capture() == held


def test_unread_messages_are_saved_and_restored():
    with quota_team(digits(AsyncSGD(), 1), 2) as team:
        scheduler = team.hosts[0].scheduler
        scheduler.deliver(0, 1, Ask(5))
        scheduler.deliver(0, 1, Ask(6))
        counts = dict(scheduler.mailboxes[0].counts)
        saved = team.capture()
    state = read_state(saved[0])
    assert [(s, n, m.number) for s, n, m in state.unread] == [(1, 2, 5), (1, 3, 6)]
    with Team(digits(AsyncSGD(), 1), saved) as team:
        mailbox = team.hosts[0].scheduler.mailboxes[0]
        assert mailbox.counts == counts == {1: 4}
        assert [message.number for _, message in mailbox.unread()] == [5, 6]
        team.begin()


def test_paused_worker_can_leave_or_be_stopped():
    with Team(digits(SGD(), 2)) as team:
        for host in team.hosts:
            host.pause(1)
        team.begin()
        team.settle()
        team.hosts[0].leave()
        assert team.hosts[0].host_lock.finished
        team.hosts[1].stop()
        status = team.hosts[1].status()
        assert (status.parked, status.stuck, status.paused) == (True, False, set())
        team.hosts[1].proceed()
        assert team.hosts[1].status().rounds == {1: 1}


def a_state(**settings) -> tuple[Held, bytes]:
    simulation = Held(small_experiment(SGD(), workers=1, **settings), 2)
    return simulation, simulation.carry()[0]


def test_restore_recovers_every_field_of_a_node():
    simulation, before = a_state(problem=Digits())
    node = simulation.nodes[0]
    node.rng.random()
    node.departed, node.first_round = {3, 1}, {2: 5}
    node.versions[0], node.round, node.requests, node.samples = 9, 8, 7, 6
    node._mixes, node._mixes_at_snapshot = 5, 4
    node._collectives = {(node.workers, None): 3, ((0, 5), 2): 1}
    node.states = {Counted: Counted(asked=2)}
    node.optimizer.inner.param_groups[0]["lr"] = 0.25
    node.optimizer._base_rates, node.optimizer._scale = [0.5], 0.5
    data = capture(simulation.scheduler, 0)
    fresh, again = a_state(problem=Digits())
    assert again == before
    restore(fresh.scheduler, read_state(data))
    assert capture(fresh.scheduler, 0) == data
    restored = fresh.nodes[0]
    assert (
        restored.rng.random()
        == node.rng.random()
        != simulation.setup.node(0, simulation, simulation.setup.initial).rng.random()
    )
    for name in ("departed", "first_round", "versions", "round", "requests", "samples", "states"):
        assert getattr(restored, name) == getattr(node, name), name
    for name in ("_mixes", "_mixes_at_snapshot", "_collectives"):
        assert getattr(restored, name) == getattr(node, name), name
    assert (restored.optimizer.lr, restored.optimizer._scale) == (0.25, 0.5)
    assert restored.parameters.data_ptr() != node.parameters.data_ptr()


def test_a_state_of_another_model_is_refused():
    small, _ = a_state()
    _, other = a_state(problem=Digits())
    with pytest.raises(CaptureError, match=r"^the models differ: parameter \S+ of node 0 has sha"):
        restore(small.scheduler, read_state(other))


def test_state_with_another_dtype_or_rank_is_refused():
    """torch would cast the values silently."""
    simulation, data = a_state()
    state = read_state(data)
    halves = {name: saved.half() for name, saved in state.parameters.items()}
    with pytest.raises(
        CaptureError, match=r"has dtype torch.float\d\d here and torch.float16 in the ch"
    ):
        restore(simulation.scheduler, replace(state, parameters=halves))
    with pytest.raises(CaptureError, match="belongs to node 7, which is not in this process"):
        restore(simulation.scheduler, replace(state, rank=7))


def test_state_with_different_parameter_groups_is_refused():
    def grouped(parameters):
        first, *rest = list(parameters)
        return torch.optim.SGD([{"params": [first]}, {"params": rest}], lr=0.1)

    two, _ = a_state(problem=Digits(), optimizer=grouped)
    _, one = a_state(problem=Digits())
    with pytest.raises(CaptureError, match=r"has 1 groups and 4 parameters; expected 2 and 4"):
        restore(two.scheduler, read_state(one))


def test_read_state_rejects_data_that_is_not_a_node_state():
    with pytest.raises(CaptureError, match="expected a node state, got dict"):
        read_state(encode({}))
    with pytest.raises(EncodingError):
        read_state(b"")


def test_state_class_defined_in_a_function_must_be_passed_in_types():
    @dataclass
    class Local:
        values: Tensor

    simulation, _ = a_state()
    simulation.nodes[0].states[Local] = Local(torch.ones(2))
    data = capture(simulation.scheduler, 0)
    with pytest.raises(EncodingError, match="or pass the class in `types`"):
        read_state(data)
    (held,) = read_state(data, types=[Local]).states
    assert torch.equal(held.values, torch.ones(2))


def test_capture_error_names_the_state_that_cannot_be_saved():
    simulation, _ = a_state()
    simulation.nodes[0].states[Counted] = Ask(1)
    with pytest.raises(CaptureError, match="node 0 stores a Ask as its Counted"):
        capture(simulation.scheduler, 0)
    simulation.nodes[0].states = {Counted: Counted(asked=threading.Lock())}  # type: ignore[arg-type]
    with pytest.raises(EncodingError, match=r"^states.0.asked: _thread.lock cannot be encoded"):
        capture(simulation.scheduler, 0)


def test_restored_outer_optimizer_is_saved_again_before_its_first_use():
    method = StreamingDiLoCo(local_steps=2, fragments=1, overlap=0)
    experiment = small_experiment(method, workers=2)
    saved = Held(experiment, 5).carry()
    assert Held(experiment, 5, saved).carry() == saved


def test_optimizer_state_that_belongs_to_no_parameter_is_refused():
    simulation, _ = a_state()
    simulation.nodes[0].optimizer.inner.state["steps"] = 3  # type: ignore[index]
    with pytest.raises(CaptureError, match="SGD has state not tied to a parameter"):
        capture(simulation.scheduler, 0)


def test_documented_examples_read_a_node_checkpoint(tmp_path: Path, monkeypatch, capsys):
    page = (Path(__file__).parents[2] / "docs" / "reference" / "saved-work.md").read_text()
    simulation, data = a_state(problem=Digits())
    folder = tmp_path / "runs" / "long" / "checkpoints" / "20480"
    folder.mkdir(parents=True)
    (folder / "node-0.safetensors").write_bytes(data)
    monkeypatch.chdir(tmp_path)
    model = simulation.setup.models.make()
    blocks = re.findall(r"```py\n(.*?)```", page, re.DOTALL)
    blocks = [block for block in blocks if "node-0.safetensors" in block]
    assert len(blocks) == 2
    for block in blocks:
        exec(block, {"model": model})
    assert capsys.readouterr().out == "2 (2,) 0.05\n"
    layout = simulation.setup.layout
    assert torch.equal(layout.flatten(list(model.parameters())), simulation.nodes[0].parameters)


def test_a_state_is_stored_under_a_fixed_name():
    """The checksums in checkpoints, and the time that a join takes, depend on its bytes."""
    assert type_name(NodeState) == "offbeat.runtime.engine.node_state:NodeState"
