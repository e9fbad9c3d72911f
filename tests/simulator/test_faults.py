from dataclasses import dataclass

import numpy as np
import pytest
import torch

from offbeat.cluster import Cluster, Constant, Fault
from offbeat.core.messages import message
from offbeat.core.method import Method
from offbeat.core.suspensions import PeerLost
from offbeat.core.trace import FAULT_KINDS
from offbeat.experiments.experiment import Budget
from offbeat.methods import (
    ADPSGD,
    METHODS,
    SGD,
    AllReduceSGD,
    AsyncSGD,
    DelayCompensatedSGD,
    LocalSGD,
    RingAllReduceSGD,
    SlowMo,
    StochasticGradientPush,
    StreamingDiLoCo,
)
from offbeat.methods.sgp import PushSum
from offbeat.schedule import Cosine
from offbeat.simulator.simulation import Simulation
from offbeat.testing import small_experiment
from offbeat.topology import Complete, Ring

EQUAL = Constant(seconds=0.01)
SURVIVORS = [
    SGD(),
    AsyncSGD(),
    AsyncSGD(servers=2),
    DelayCompensatedSGD(),
    ADPSGD(topology=Complete()),
    StochasticGradientPush(topology=Complete()),
]
surviving = pytest.mark.parametrize("method", SURVIVORS, ids=repr)


@message
class Hello:
    round: int


def fault(kind, rank, at, **settings):
    return Fault(kind=kind, rank=rank, at=at, **settings)


def simulate(method, *faults, seconds=0.5, workers=4, **settings):
    cluster = Cluster(workers=workers, faults=faults, **settings)
    simulation = Simulation(
        small_experiment(method, workers=workers, cluster=cluster, budget=Budget(seconds=seconds))
    )
    return simulation, simulation.run()


def last_gradient(run, rank):
    table = run.trace.gradients
    return table["end_ns"][table["node"] == rank].max(initial=0) / 1e9


# Methods that tolerate node failure


@pytest.mark.slow
@surviving
@pytest.mark.parametrize("kind", ["crash", "leave"])
def test_the_others_continue_when_a_worker_departs(method, kind):
    simulation, run = simulate(method, fault(kind, 1, at=0.2))
    assert run.error is None
    assert run.stop == "seconds"
    assert 0.15 < last_gradient(run, 1) < 0.25
    for rank in (0, 2, 3):
        assert last_gradient(run, rank) > 0.45
    assert simulation.departed == {1}
    notes = [note for note in run.notes if "SGD's workers never communicate" not in note]
    assert notes == ["node 1 departed; the remaining nodes continued"]
    assert run.metrics[-1].loss < run.metrics[0].loss / 5


@pytest.mark.parametrize(("name", "ranks"), [("AsyncSGD", [4]), ("DPSGD", [0, 1, 2, 3])])
def test_a_run_that_crashes_ended_does_not_say_that_it_continued(name, ranks):
    _, run = simulate(METHODS[name](), *(fault("crash", rank, at=0.05) for rank in ranks))
    assert f"node {ranks[0]} departed" in run.notes
    assert not any("continued" in note or "did not affect" in note for note in run.notes)


@surviving
def test_a_late_worker_begins_at_the_current_model(method):
    placed = {}

    class Noting(Simulation):
        def _place(self, rank, start):
            placed[rank] = (self.clock.now / 1e9, start.clone())
            if self.clock.now:
                placed["model"] = self.method.model(self.nodes)
            return super()._place(rank, start)

    cluster = Cluster(workers=4, faults=(fault("join", 2, at=0.2),))
    simulation = Noting(small_experiment(method, cluster=cluster, budget=Budget(seconds=0.5)))
    run = simulation.run()
    assert run.error is None
    when, start = placed[2]
    assert when == 0.2
    assert torch.equal(start, placed["model"])
    assert start.abs().max() > 0.01
    table = run.trace.gradients
    first = table["start_ns"][table["node"] == 2].min() / 1e9
    assert 0.2 <= first < 0.25
    assert last_gradient(run, 2) > 0.45


@surviving
def test_run_continues_with_a_single_surviving_worker(method):
    faults = [fault("crash", 0, at=0.1), fault("leave", 2, at=0.15), fault("crash", 3, at=0.2)]
    _, run = simulate(method, *faults)
    assert run.error is None
    assert last_gradient(run, 1) > 0.45


def test_a_slow_down_shows_in_the_trace():
    slow = fault("slow", 1, at=0.1, factor=5.0, until=0.3)
    _, run = simulate(AsyncSGD(), slow, compute=EQUAL)
    table = run.trace.gradients[run.trace.gradients["node"] == 1]
    took = (table["end_ns"] - table["start_ns"]) / 1e9
    asked = table["start_ns"] / 1e9
    assert took[(asked > 0.1) & (asked < 0.3)] == pytest.approx(0.05)
    assert took[(asked < 0.1) | (asked > 0.3)] == pytest.approx(0.01)
    kinds = [(FAULT_KINDS[row["kind"]], row["node"], row["factor"]) for row in run.trace.faults]
    assert kinds == [("slow", 1, 5.0), ("slow", 1, 1.0)]


def test_the_trace_records_every_fault():
    _, run = simulate(
        AsyncSGD(), fault("join", 3, at=0.05), fault("crash", 1, at=0.1), fault("leave", 2, at=0.2)
    )
    rows = [
        (FAULT_KINDS[row["kind"]], int(row["node"]), int(row["at_ns"])) for row in run.trace.faults
    ]
    assert rows == [
        ("join", 3, 50_000_000),
        ("crash", 1, 100_000_000),
        ("leave", 2, 200_000_000),
    ]


def test_messages_in_flight_are_lost_in_a_crash():
    simulation, run = simulate(AsyncSGD(), fault("crash", 1, at=0.22), latency=0.02, compute=EQUAL)
    lost = run.trace.messages[run.trace.messages["outcome"] == 1]
    assert len(lost) >= 1
    assert {1} <= set(lost["source"]) | set(lost["to"])
    assert (run.trace.messages["to"] >= 0).all()
    assert len(lost) == len(simulation.lost_messages)


# Peers after joins and departures


@dataclass(frozen=True, kw_only=True)
class Roll(Method):
    """Records each node's neighbours at every round."""

    seen: dict
    survives_loss = True
    synchronous = False

    async def step(self, node):
        await node.gradient()
        peers = node.peers(Ring())
        total = peers.self_weight + sum(peers.out.values())
        assert total == pytest.approx(1)
        assert set(peers.into) == set(peers.out)
        self.seen.setdefault(node.rank, []).append((node.now, tuple(sorted(peers.out))))


def test_peers_include_only_the_live_workers():
    seen = {}
    simulate(
        Roll(seen=seen),
        fault("crash", 1, at=0.2),
        fault("join", 3, at=0.1),
        workers=5,
        compute=EQUAL,
    )
    zero = dict.fromkeys(peers for _, peers in seen[0])
    assert list(zero) == [(1, 4), (4,)]
    # Node 3 becomes a neighbour of node 4 only once it has joined.
    assert list(dict.fromkeys(peers for _, peers in seen[4])) == [(0,), (0, 3)]
    assert {peers for _, peers in seen[3]} == {(2, 4)}
    noticed = next(when for when, peers in seen[0] if peers == (4,))
    assert noticed == pytest.approx(0.2, abs=0.021)


def test_push_sum_weights_are_split_among_the_remaining_workers():
    simulation, run = simulate(
        StochasticGradientPush(topology=Complete()), fault("leave", 1, at=0.1), compute=EQUAL
    )
    assert run.error is None
    weights = [node.state(PushSum).weight for node in simulation.nodes]
    assert len(weights) == 3
    # On a complete graph, all weights are equal after a round.
    assert weights == pytest.approx([weights[0]] * 3)
    x = torch.stack([node.parameters for node in simulation.nodes])
    torch.testing.assert_close(x, x[:1].expand(3, 8), rtol=0, atol=0.2)


# Methods that do not tolerate node failure


@pytest.mark.slow
@pytest.mark.parametrize(("collectives", "kind"), [("priced", "leave"), ("messages", "crash")])
@pytest.mark.parametrize(
    "method",
    [
        AllReduceSGD(),
        RingAllReduceSGD(),
        LocalSGD(),
        StreamingDiLoCo(),
        SlowMo(inner=StochasticGradientPush(topology=Complete())),
    ],
    ids=lambda method: type(method).__name__,
)
def test_a_collective_without_one_of_its_members_ends_the_run_and_names_it(
    method, collectives, kind
):
    simulation, run = simulate(method, fault(kind, 2, at=0.2), seconds=5.0, collectives=collectives)
    assert run.stop == "error"
    name = type(method).__name__
    assert run.error.startswith(f"{name} on node ")
    assert (
        f"cannot continue: worker 2 is gone, and {name} does not tolerate node failure" in run.error
    )
    assert 0.15 < simulation.clock.now / 1e9 < 1.0
    assert len(run.trace.gradients) > 10
    assert len(run.metrics) >= 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [name for name, method in METHODS.items() if not method().survives_loss]
)
def test_method_without_fault_tolerance_always_reports_a_lost_worker(name):
    # Vary the time, so that the loss is detected both between rounds and within one.
    for kind, at in (("crash", 0.1), ("leave", 0.112), ("crash", 0.12)):
        run = simulate(METHODS[name](), fault(kind, 1, at))[1]
        assert run.error is not None, at
        assert (
            f"cannot continue: worker 1 is gone, and {name} does not tolerate node failure"
            in run.error
        )


@pytest.mark.parametrize("method", [AsyncSGD(), AsyncSGD(servers=2), DelayCompensatedSGD()])
def test_server_crash_ends_the_run_and_names_the_server(method):
    simulation, run = simulate(method, fault("crash", 4, at=0.2), latency=0.01)
    assert run.stop == "error"
    assert run.error.endswith("cannot continue: server 4 is gone")
    assert 0.2 <= simulation.clock.now / 1e9 < 0.3
    assert len(run.metrics) >= 1


def test_no_evaluation_is_recorded_after_the_server_crashes():
    cluster = Cluster(workers=4, latency=0.05, faults=(fault("crash", 4, at=0.2),))
    run = Simulation(
        small_experiment(AsyncSGD(), cluster=cluster, budget=Budget(seconds=1.0), evaluate_every=4)
    ).run()
    assert run.error.endswith("server 4 is gone")
    assert max(row.seconds for row in run.metrics) <= 0.2


def test_run_ends_without_an_error_when_all_workers_crash():
    crashes = (fault("crash", rank, at=0.1) for rank in range(4))
    _, run = simulate(SGD(), *crashes, fault("join", 0, at=0.2))
    assert "worker 0 could not join at 0.2 s: no workers remain" in run.notes
    assert FAULT_KINDS.index("join") not in run.trace.faults["kind"]
    assert run.error is None
    assert len(run.trace.gradients) > 10
    assert {"node 3 departed", "all workers have crashed or left"} <= set(run.notes)


def test_a_server_that_has_lost_all_workers_is_no_deadlock():
    _, run = simulate(AsyncSGD(), *(fault("crash", rank, at=0.1) for rank in range(4)))
    assert run.error == (
        "all workers have crashed or left; keep at least one running in cluster.faults"
    )


@pytest.mark.parametrize("method", [AllReduceSGD(), LocalSGD(), StreamingDiLoCo(), SlowMo()])
def test_late_join_is_rejected_for_methods_without_fault_tolerance(method):
    with pytest.raises(ValueError, match=f"{type(method).__name__} does not support late joins"):
        simulate(method, fault("join", 1, at=0.1))


@pytest.mark.parametrize("kind", ["join", "slow", "leave"])
def test_join_slow_and_leave_faults_are_rejected_for_servers(kind):
    with pytest.raises(ValueError, match=f"fault {kind} refers to node 4, a server; only workers"):
        simulate(AsyncSGD(), fault(kind, 4, at=0.1))


def test_fault_on_a_nonexistent_node_is_rejected():
    with pytest.raises(
        ValueError, match="fault crash refers to node 9; there are 4 workers and 1 ser"
    ):
        simulate(AsyncSGD(), fault("crash", 9, at=0.1))


# PeerLost


def test_messages_sent_before_leaving_are_received_before_peer_lost_is_raised(script):
    seen = []

    @dataclass(frozen=True, kw_only=True)
    class Farewell(Method):
        survives_loss = True
        synchronous = False

        async def step(self, node):
            if node.rank == 1:
                for number in range(3):
                    node.send(0, Hello(number))
                await node.sleep(0.1)
                return
            try:
                while True:
                    seen.append((await node.recv(Hello, source=1))[1].round)
            except PeerLost as lost:
                seen.append(lost)
            await node.sleep(10.0)

    _, run = simulate(Farewell(), fault("leave", 1, at=0.05), workers=2, latency=0.3)
    assert run.error is None
    *numbers, lost = seen
    assert numbers == [0, 1, 2]
    assert lost.peer == 1
    assert str(lost) == "node 1 has failed or left"


def test_departure_notice_never_overtakes_a_simultaneous_message():
    # The notice and the message are due at the same instant; no seed may reorder them.
    seen = {}

    @dataclass(frozen=True, kw_only=True)
    class Farewell(Method):
        survives_loss = True
        number: int
        synchronous = False

        async def step(self, node):
            if node.rank == 1:
                await node.sleep(0.1)
                node.send(0, Hello(1))
                return
            try:
                seen[self.number] = (await node.recv(Hello, source=1))[1].round
            except PeerLost:
                seen[self.number] = None
            await node.sleep(10.0)

    for seed in range(20):
        cluster = Cluster(workers=2, latency=0.01, bandwidth=float("inf"),
                          faults=(fault("leave", 1, at=0.05),))  # fmt: skip
        experiment = small_experiment(
            Farewell(number=seed), cluster=cluster, budget=Budget(seconds=1.0), seed=seed
        )
        Simulation(experiment).run()
    assert list(seen.values()) == [1] * 20


def test_recv_from_a_departed_peer_fails_immediately():
    seen = []

    @dataclass(frozen=True, kw_only=True)
    class Late(Method):
        survives_loss = True
        synchronous = False

        async def step(self, node):
            await node.sleep(0.2)
            if node.rank == 0:
                with pytest.raises(PeerLost):
                    await node.recv(Hello, source=1)
                seen.append(node.now)

    simulate(Late(), fault("crash", 1, at=0.1), workers=2, seconds=0.3)
    assert seen == [0.2]


def test_recv_from_any_source_survives_a_departure():
    seen = []

    @dataclass(frozen=True, kw_only=True)
    class Anyone(Method):
        survives_loss = True
        synchronous = False

        async def step(self, node):
            if node.rank:
                await node.sleep(0.1 * node.rank)
                node.send(0, Hello(node.rank))
                await node.sleep(10.0)
            else:
                seen.append((await node.recv(Hello))[0])

    _, run = simulate(Anyone(), fault("crash", 1, at=0.05), workers=3, seconds=1.0)
    assert run.error is None
    assert seen == [2]


# Joining


def test_staleness_stays_bounded_when_a_worker_joins_late():
    cluster = Cluster(workers=4, compute=EQUAL, faults=(fault("join", 3, at=0.2003),))
    simulation = Simulation(
        small_experiment(AsyncSGD(), cluster=cluster, budget=Budget(seconds=0.5), lr=0.01)
    )
    run = simulation.run()
    assert run.error is None
    assert run.staleness.max() <= 5


def test_late_worker_joins_the_learning_rate_schedule_at_the_current_position():
    cluster = Cluster(workers=4, compute=EQUAL, faults=(fault("join", 3, at=0.2),))
    simulation = Simulation(
        small_experiment(
            ADPSGD(topology=Complete()),
            cluster=cluster,
            budget=Budget(seconds=0.4),
            schedule=Cosine(total=1000),
        )
    )
    assert simulation.run().error is None
    samples = [node.samples for node in simulation.nodes]
    assert max(samples) - min(samples) <= 2 * 4 * 4


def test_delay_compensation_stays_finite_when_a_worker_joins_late():
    cluster = Cluster(workers=4, compute=EQUAL, faults=(fault("join", 3, at=0.2),))
    results = []
    for strength in (0.0, 50.0):
        method = DelayCompensatedSGD(strength=strength)
        run = Simulation(
            small_experiment(method, cluster=cluster, budget=Budget(seconds=0.5), lr=0.01)
        ).run()
        assert run.error is None
        results.append(run.metrics[-1].loss)
    assert np.isfinite(results).all()
