"""The behavior of `min_workers` in the simulator."""

import functools
from dataclasses import replace

import pytest
import torch

from offbeat.cluster import Cluster, Constant, Fault, Outage
from offbeat.collectives.elastic import Quorum, Request
from offbeat.collectives.elastic.quorum import PROBE
from offbeat.collectives.elastic.worker import SLICES_IN_FLIGHT
from offbeat.compression import Half, Sign
from offbeat.encoding import decode, encode
from offbeat.methods import DPSGD, AllReduceSGD, DiLoCo, HierarchicalLocalSGD, LocalSGD, SlowMo
from offbeat.problems import Digits
from offbeat.simulator.simulation import Simulation
from offbeat.testing import check_method, simulated
from offbeat.testing.elastic import Cut, ElasticAudit, Poison
from tests.support.elastic_methods import METHODS
from tests.support.experiments import small_experiment


def experiment(method, *faults, steps=20, **cluster):
    faults = tuple(Fault(kind=kind, rank=rank, at=at) for kind, rank, at in faults)
    cluster = Cluster(workers=3, compute=Constant(), faults=faults, **cluster)
    adam = functools.partial(torch.optim.Adam, lr=0.01)
    return small_experiment(method, workers=3, steps=steps, cluster=cluster, optimizer=adam)


def audited(*arguments, poisons=(), cut=None, slice_bytes=None, **settings):
    audit = ElasticAudit(experiment(*arguments, **settings), poisons, cut, slice_bytes)
    run = audit.run()
    assert run.error is None
    return audit, run


def stepped_between(run, start, end):
    steps = run.trace.steps
    return set(steps["node"][(start * 1e9 < steps["at_ns"]) & (steps["at_ns"] < end * 1e9)])


@pytest.mark.slow
@pytest.mark.parametrize(("collectives", "evaluator"), [("priced", "auto"), ("messages", "serial")])
@pytest.mark.parametrize("name", METHODS)
def test_min_workers_does_not_change_the_result_of_a_run_without_faults(
    name, collectives, evaluator
):
    cluster = Cluster(workers=4, collectives=collectives)
    settings = {
        "cluster": cluster,
        "evaluator": evaluator,
        "problem": Digits(hidden=8),
        "momentum": 0.9,
    }
    fixed, elastic = (
        simulated(small_experiment(replace(METHODS[name], min_workers=k), steps=9, **settings))
        for k in (None, 2)
    )
    assert torch.equal(fixed.vector, elastic.vector)
    assert fixed.metrics[-1].bytes == elastic.metrics[-1].bytes


def test_elastic_local_sgd_passes_conformance_checks():
    check_method(LocalSGD(min_workers=2))


@pytest.mark.parametrize("timing", [{}, {"parameters": 10**7, "backward": 0.67}])
def test_min_workers_adds_one_round_trip_to_each_reduction(timing):
    fixed, elastic = (
        simulated(experiment(AllReduceSGD(min_workers=k), latency=0.002, steps=11, **timing))
        for k in (None, 2)
    )
    assert elastic.seconds - fixed.seconds == pytest.approx(10 * 2 * 0.002, rel=0.01)


@pytest.mark.parametrize("collectives", ["priced", "messages"])
def test_a_crash_during_a_reduction_repeats_no_gradient(collectives):
    audit, run = audited(AllReduceSGD(min_workers=2), ("crash", 0, 0.0102), collectives=collectives)
    assert list(audit.commits.values()) == [(1, 2)] * 20
    assert audit.retries == 2
    assert len(run.trace.gradients) == 1 + 2 * 20
    assert not audit.in_flight


@pytest.mark.parametrize("slice_bytes", [None, 16])
def test_a_new_worker_gets_inner_and_outer_optimizer_state(slice_bytes):
    method = DiLoCo(local_steps=4, min_workers=1)
    audit, run = audited(method, ("join", 2, 0.05), steps=8, slice_bytes=slice_bytes, latency=1e-3)
    if slice_bytes:
        messages = run.trace.messages
        sent = messages[
            (messages["kind"] == run.trace.kind("StateSlice")) & (messages["source"] == 0)
        ]
        assert (sent["sent_ns"] == sent["sent_ns"].min()).sum() == SLICES_IN_FLIGHT < len(sent)
    donor, _, joiner = audit.nodes
    exact = functools.partial(torch.testing.assert_close, rtol=0, atol=0)
    exact(joiner.parameters, donor.parameters)
    exact(joiner.optimizer.states(), donor.optimizer.states())
    exact(*(node._outer["theta"]._optimizer.states() for node in (joiner, donor)))
    assert (joiner.round, joiner.samples) == (8, donor.samples)


def test_state_sent_to_a_joining_worker_is_sized_by_the_modelled_parameter_count():
    _, run = audited(DiLoCo(local_steps=4, min_workers=1), ("join", 2, 0.01), parameters=10**7)
    messages = run.trace.messages
    (size,) = messages["bytes"][messages["kind"] == run.trace.kind("PeerState")]
    # Parameters, two Adam moments, outer parameters and outer momentum, in float64.
    assert size == pytest.approx(5 * 8 * 10**7, rel=0.001)


def test_another_peer_takes_over_when_the_donor_crashes():
    faults = ("join", 2, 0.001), ("crash", 0, 0.02)
    audit, run = audited(AllReduceSGD(min_workers=1), *faults, bandwidth=1e5)
    messages = run.trace.messages
    assert list(messages["source"][messages["kind"] == run.trace.kind("PeerState")]) == [0, 1]
    assert list(audit.commits.values())[-1] == (1, 2)


@pytest.mark.parametrize("compressor", [Half(), Sign()], ids=str)
def test_a_compressor_does_not_hide_an_infinite_contribution(compressor):
    method = DiLoCo(local_steps=1, min_workers=3, compressor=compressor)
    audit, run = audited(method, poisons=[Poison(0, 0.045, torch.inf)])
    assert [members for members in audit.commits.values() if len(members) < 3] == [(1, 2)]
    assert run.notes == ["worker 0 had non-finite values; 1 of its contributions was dropped"]


@pytest.mark.parametrize("name", ["diloco", "slowmo"])
def test_the_final_model_omits_a_worker_that_is_not_finite(name):
    audit, run = audited(replace(METHODS[name], min_workers=2), steps=7, poisons=[Poison(0, 0.059)])
    assert not audit.nodes[0].parameters.isfinite().all()
    torch.testing.assert_close(run.vector, sum(node.parameters for node in audit.nodes[1:]) / 2)


@pytest.mark.parametrize(
    ("ranks", "error"),
    [
        ((0, 1, 2), "no worker with finite values remains"),
        ((1,), "worker 1 had non-finite values in 5"),
    ],
)
def test_repeated_non_finite_contributions_end_the_run_as_diverged(ranks, error):
    poisons = [Poison(rank, 0.01 * step) for rank in ranks for step in range(9)]
    run = ElasticAudit(experiment(AllReduceSGD(min_workers=1)), poisons).run()
    assert run.error.startswith(f"diverged: {error}")


@pytest.mark.parametrize("victim", range(3))
def test_badly_connected_worker_is_expelled(victim):
    peers = tuple({0, 1, 2} - {victim})
    audit, _ = audited(AllReduceSGD(min_workers=2), cut=Cut(victim, peers, 0.055))
    assert audit.quorum.expelled == [victim]


def test_one_report_of_broken_links_expels_no_worker_but_a_majority_does():
    def accuse(rank, *peers):
        replies = [r for p in peers for r in quorum.handle(rank, Request("suspect", peer=p))]
        polls.extend(verdict.epoch for _, verdict in replies if verdict.tag == PROBE)
        quorum.handle(rank, Request("report", epoch=polls[-1], unheard=peers))

    quorum, polls = Quorum(3, 1, (0, 1, 2)), []
    accuse(2, 0, 1)
    assert quorum.members == (0, 1, 2)
    quorum.remove(0)
    quorum.remove(1)
    assert 2 not in quorum.expelled, "both peers had died"
    quorum = Quorum(3, 1, (0, 1, 2))
    accuse(1, 0)
    accuse(2, 0)
    assert quorum.members == (1, 2)


def test_training_waits_while_fewer_than_min_workers_are_available():
    crashes = ("crash", 0, 0.05), ("crash", 1, 0.05)
    audit, run = audited(AllReduceSGD(min_workers=2), *crashes, ("join", 1, 5.0))
    assert not stepped_between(run, 0.05, 5.0)
    assert [node.round for node in audit.nodes] == [20, 20]
    run = Simulation(experiment(AllReduceSGD(min_workers=2), *crashes)).run()
    assert run.error.startswith("min_workers is 2, but only 1 of 3 workers is available")
    assert run.metrics[-1].loss < run.metrics[0].loss


def test_run_fails_if_all_workers_crash_even_if_a_new_one_joins():
    faults = [("crash", rank, 0.05) for rank in range(3)] + [("join", 0, 0.1)]
    run = Simulation(experiment(AllReduceSGD(min_workers=1), *faults)).run()
    assert run.error.startswith("all workers that held the training state have failed")


@pytest.mark.parametrize(
    ("isolated", "minimum", "active"), [((0,), 1, {1, 2}), ((1, 2), 1, {1, 2}), ((0,), 3, set())]
)
def test_only_the_majority_trains_during_a_partition(isolated, minimum, active):
    outage = Outage(isolated=isolated, at=0.05, until=0.12)
    audit, run = audited(AllReduceSGD(min_workers=minimum), outages=(outage,))
    assert stepped_between(run, 0.05, 0.12) == active
    assert [node.round for node in audit.nodes] == [20] * 3


def test_error_for_a_lost_worker_suggests_min_workers_and_checkpoints():
    error = Simulation(experiment(DiLoCo(), ("crash", 1, 0.05))).run().error
    assert "--method.min_workers" in error
    assert "--checkpoint" in error


@pytest.mark.parametrize(
    ("method", "message"),
    [
        (AllReduceSGD(min_workers=0), "min_workers is 0; it must be"),
        (SlowMo(inner=LocalSGD(min_workers=4)), "min_workers is 4; it must be"),
        (SlowMo(inner=DPSGD(), min_workers=2), "its inner method, DPSGD, does not"),
        (HierarchicalLocalSGD(min_workers=2), "does not support min_workers"),
        (DiLoCo(), "late joins; set min_workers"),
    ],
)
def test_invalid_elastic_settings_are_rejected(method, message):
    with pytest.raises(ValueError, match=message):
        Simulation(experiment(method, ("join", 1, 0.05)))


def test_quorum_serialized_during_a_reduction_commits_it_after_decoding():
    quorum = Quorum(2, 1, (0, 1))
    for rank, kind in ((0, "enter"), (1, "enter"), (0, "done")):
        assert quorum.handle(rank, Request(kind, (7, 0))) == []
    replies = decode(encode(quorum)).handle(1, Request("done", (7, 0)))
    assert [(rank, verdict.accepted) for rank, verdict in replies] == [(0, True), (1, True)]
