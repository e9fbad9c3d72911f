"""Elastic methods under seeded fault schedules. Set OFFBEAT_SCHEDULES to run more."""

import os

import pytest

from offbeat.collectives.elastic import Quorum, worker
from offbeat.collectives.elastic.links import Links
from offbeat.engine.elastic import ElasticWorker
from offbeat.simulator.coordinator import Coordinator
from offbeat.testing.elastic import check_elastic
from tests.support.elastic_methods import METHODS

pytestmark = pytest.mark.slow

SCHEDULES = int(os.environ.get("OFFBEAT_SCHEDULES", "300"))


@pytest.mark.parametrize("name", METHODS)
def test_surviving_workers_agree_and_finish_under_membership_faults(name):
    seeds = range(list(METHODS).index(name), SCHEDULES, len(METHODS))
    finished = retried = transferred = dropped = expelled = 0
    for seed in seeds:
        audit = check_elastic(METHODS[name], seed)
        finished += audit.stop == "samples"
        retried += audit.retries > 0
        transferred += "PeerState" in audit.trace.kinds
        dropped += bool(audit.quorum.dropped)
        expelled += bool(audit.quorum.expelled)
    print(f"{name}: {len(seeds)} schedules, {finished=}, {retried=}, {transferred=}")
    assert min(finished, retried, transferred) > len(seeds) / 3
    assert min(dropped, expelled) > len(seeds) / 10


def commit_without_waiting_for_peers(patch):
    handle = Quorum.handle

    def hasty(self, rank, request):
        if request.kind == "done" and request.epoch == self.epoch:
            self._attempts[request.tag].entered.remove(rank)
            return [(rank, self._verdict(request.tag, accepted=True))]
        return handle(self, rank, request)

    patch.setattr(Quorum, "handle", hasty)


def reuse_tags_across_attempts(patch):
    attempt = worker.Participant._attempt

    def untagged(self, collective, tag, epoch, members):
        return attempt(self, lambda group, _: collective(group, tag), tag, epoch, members)

    patch.setattr(worker.Participant, "_attempt", untagged)
    patch.setattr(worker.Participant, "_drop_stale", lambda self: None)


def forget_outer_momentum(patch):
    load = ElasticWorker.import_state

    def forgetful(self, data):
        load(self, data)
        self.node.saved_outer.clear()

    patch.setattr(ElasticWorker, "import_state", forgetful)


def miss_failures(patch):
    patch.setattr(Quorum, "remove", lambda self, rank: [])


def believe_the_first_accusation(patch):
    def accuse(self, rank, peer):
        self.broken, self.poll = {(rank, peer)}, peer

    patch.setattr(Links, "cut", accuse)
    patch.setattr(Links, "culprit", lambda self, holders: self.poll if self.broken else None)


def contribute_anything(patch):
    patch.setattr(worker.Participant, "require_finite", lambda self, values: None)


def reach_across_partitions(patch):
    patch.setattr(Coordinator, "_reachable_at", lambda self, rank: self._clock.now)
    patch.setattr(Coordinator, "_evict_unreachable", lambda self, _=None: None)


@pytest.mark.parametrize(
    ("defect", "symptom", "first_seed"),
    [
        (commit_without_waiting_for_peers, "disagree|deadlock", 0),
        (reuse_tags_across_attempts, "contribution|deadlock", 0),
        (forget_outer_momentum, "disagree", 0),
        (miss_failures, "deadlock", 0),
        (believe_the_first_accusation, "evicted the healthy", 61),
        (contribute_anything, "non-finite mean", 0),
        (reach_across_partitions, "minority", 262),
    ],
)
def test_random_fault_schedules_detect_bugs_injected_into_the_elastic_protocol(
    defect, symptom, first_seed, monkeypatch
):
    defect(monkeypatch)
    with pytest.raises(AssertionError, match=symptom):
        all(check_elastic(METHODS["diloco"], seed) for seed in range(first_seed, 300))
