"""The order in which transfers begin when several wait for the same links."""

import itertools
import sys

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from offbeat.cluster import Access, Backbone, Cluster, Outage, Site
from offbeat.core.messages import codec_of, message
from offbeat.problems import Objective
from offbeat.simulator import transfer_queues


@message
class Parcel:
    number: int
    payload: Tensor


EMPTY = codec_of(Parcel).size(Parcel(0, torch.zeros(0)))
PROBLEM = Objective(function=torch.sum, start=torch.ones(1))  # It suits any number of workers.


def parcel(number, size):
    """Return a message of about `size` bytes."""
    return Parcel(number, torch.zeros((size - EMPTY) // 4))


def sent_by(script, plan, seed=0, **cluster):
    """Send a message for each (at, source, to, bytes) in `plan`, and return their trace rows."""
    workers = cluster.setdefault("workers", 4)

    async def worker(node):
        for number, (at, source, to, size) in enumerate(sorted(plan)):
            if source == node.rank:
                if at > node.now:
                    await node.sleep(at - node.now)
                node.send(to, parcel(number, size))
        expected = sum(to == node.rank for _, _, to, _ in plan)
        for _ in range(expected):
            await node.recv(Parcel)

    simulation = script(
        worker, workers=workers, cluster=Cluster(**cluster), seed=seed, problem=PROBLEM
    )
    assert simulation.result.error is None
    assert simulation.in_flight == []
    return simulation.result.trace.messages


def starts(rows):
    return {(int(row["source"]), int(row["to"])): row["start_ns"] / 1e9 for row in rows}


def test_busy_receiver_does_not_delay_messages_to_other_receivers(script):
    plan = [(0.0, 1, 2, 10_000), (1e-4, 0, 2, 1000), (2e-4, 0, 3, 1000)]
    began = starts(sent_by(script, plan, latency=0.0, bandwidth=1e6))
    # Node 1 occupies node 2 for 10 ms, which does not delay node 0's later message to node 3.
    assert began[0, 3] == pytest.approx(2e-4)
    assert began[0, 2] == pytest.approx(0.01, rel=0.01)


def test_oldest_ready_transfer_begins_first(script):
    plan = [(0.0, 0, 3, 10_000), (1e-3, 2, 3, 1000), (2e-3, 1, 3, 1000), (2e-3, 1, 0, 1000)]
    began = starts(sent_by(script, plan, latency=0.0, bandwidth=1e6))
    assert began[2, 3] < began[1, 3]
    assert began[1, 0] == pytest.approx(2e-3)


@pytest.mark.parametrize("seed", range(8))
def test_transfer_sent_as_the_link_becomes_free_does_not_overtake_queued_ones(script, seed):
    size = codec_of(Parcel).size(parcel(0, 10_000))
    plan = [(0.0, 0, 3, 10_000), (1e-3, 1, 3, 1000), (size / 1e6, 2, 3, 1000)]
    began = starts(sent_by(script, plan, seed=seed, latency=0.0, bandwidth=1e6))
    assert began[1, 3] == pytest.approx(size / 1e6)
    assert began[2, 3] > began[1, 3]


def test_exchange_with_both_ring_neighbours_takes_two_transfer_times(script):
    n, size, bandwidth, latency = 16, 10_000, 1e6, 1e-4
    plan = [(0.0, i, (i + step) % n, size) for i in range(n) for step in (-1, 1)]
    rows = sent_by(script, plan, workers=n, latency=latency, bandwidth=bandwidth)
    assert rows["end_ns"].max() / 1e9 == pytest.approx(2 * size / bandwidth + latency, rel=0.01)


def all_to_all(workers):
    pairs = itertools.permutations(range(workers), 2)
    return [(1e-3 * (source % 3), source, to, 1000) for source, to in pairs]


SITES = {
    "sites": (Site(name="a", nodes=(0, 1, 2, 3, 4)), Site(name="b", nodes=(5, 6, 7))),
    "backbone": Backbone(latency=1e-3, bandwidth=2e6),
}


@pytest.mark.parametrize(
    "links", [{}, SITES, {"outages": (Outage(isolated=(1,), at=0, until=0.004),)}]
)
def test_passing_over_busy_peers_changes_no_event(script, monkeypatch, links):
    rows = sent_by(script, all_to_all(8), workers=8, bandwidth=1e6, **links)
    monkeypatch.setattr(transfer_queues, "UNFILTERED", sys.maxsize)
    assert (
        rows.tolist() == sent_by(script, all_to_all(8), workers=8, bandwidth=1e6, **links).tolist()
    )


def test_a_message_examines_no_more_transfers_on_a_larger_complete_graph(script, monkeypatch):
    candidates, examined = transfer_queues.Queues._candidates, []

    def counting(*arguments):
        for transfer in candidates(*arguments):
            examined.append(transfer)
            yield transfer

    def per_message(workers):
        examined.clear()
        rows = sent_by(script, all_to_all(workers), workers=workers, bandwidth=1e6)
        return len(examined) / len(rows)

    monkeypatch.setattr(transfer_queues.Queues, "_candidates", counting)
    assert per_message(32) < 1.4 * per_message(16)


PLANS = st.lists(
    st.tuples(
        st.floats(0, 0.02), st.integers(0, 3), st.integers(0, 3), st.integers(200, 5000)
    ).filter(lambda entry: entry[1] != entry[2]),
    max_size=25,
)
LINES = st.sampled_from(
    [{}, {"access": {0: Access(up=2e5), 2: Access(down=3e5, latency=5e-3)}}],
)


@pytest.mark.slow
@settings(max_examples=60)
@given(plan=PLANS, lines=LINES)
def test_no_link_is_idle_while_a_transfer_could_use_it(plan, lines):
    from tests.conftest import run_script

    cluster = {"latency": 1e-3, "bandwidth": 1e6} | lines
    rows = sent_by(run_script, plan, **cluster)
    access = lines.get("access", {})

    def seconds(size, host, way):
        own = getattr(access.get(host), way, None)
        return size / (own or 1e6)

    # (side, begin, end) of every transfer, in seconds.
    taken = []
    for row in rows:
        begin, size = row["start_ns"] / 1e9, int(row["bytes"])
        taken.append((("out", row["source"]), begin, begin + seconds(size, row["source"], "up")))
        taken.append((("in", row["to"]), begin, begin + seconds(size, row["to"], "down")))
    for row in rows:
        sides = {("out", row["source"]), ("in", row["to"])}
        when, begin = row["sent_ns"] / 1e9, row["start_ns"] / 1e9
        # From when it was sent until it began, one of its two sides was always busy.
        while when < begin - 2e-9:
            ends = [end for side, start, end in taken if side in sides and start <= when + 2e-9]
            later = [end for end in ends if end > when + 2e-9]
            assert later, f"idle at {when} although a message waited until {begin}"
            when = min(later)
    for side in {side for side, _, _ in taken}:
        spans = sorted((start, end) for s, start, end in taken if s == side)
        for (_, end), (start, _) in itertools.pairwise(spans):
            assert start >= end - 2e-9, "two transfers at one side"


@pytest.mark.slow
@settings(max_examples=60)
@given(plan=PLANS)
def test_between_two_nodes_messages_stay_in_order(plan):
    from tests.conftest import run_script

    outages = (Outage(isolated=(1,), at=0.004, until=0.012),)
    rows = sent_by(run_script, plan, latency=1e-3, bandwidth=1e6, outages=outages)
    assert len(rows) == len(plan)
    for source in range(4):
        for to in range(4):
            pair = rows[(rows["source"] == source) & (rows["to"] == to)]
            assert (sorted(pair["sent_ns"]) == pair["sent_ns"]).all()
            assert (pair["start_ns"][1:] >= pair["start_ns"][:-1]).all()
    crossing = rows[(rows["source"] == 1) | (rows["to"] == 1)]
    began = crossing["start_ns"] / 1e9
    assert ((began < 0.004) | (began >= 0.012)).all()
