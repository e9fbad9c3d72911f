"""Waiting for gradient requests on the host of a real run."""

import threading
import time
from unittest.mock import Mock

import pytest

from offbeat.methods import SGD
from tests.support import runtime
from tests.support.hosts import PATIENCE, Clock, wait_until
from tests.support.started_host import begun

__all__ = ["begun"]


def withdraw_at_the_end_of_a_wait(host):
    """Exhaust the budget just as a request ends the first wait. Return a list of the waits."""
    waits, serve = [], host.transport.serve
    (held,) = host.requests
    host.requests.clear()

    def withdrawing(until):
        waits.append(until)
        if len(waits) > 1:
            return serve(until)
        host.requests.append(held)
        assert until()
        host.stop()
        return True

    host.transport.serve = withdrawing
    return waits


def test_serve_request_keeps_waiting_if_the_gradient_request_is_withdrawn(begun):
    host, _, _ = begun(SGD())
    waits, given = withdraw_at_the_end_of_a_wait(host), []
    thread = threading.Thread(target=lambda: given.append(host.serve_request()))
    thread.start()
    wait_until(lambda: len(waits) >= 2 or given)
    # The host keeps waiting: it needs no gradient, but peers may still send it messages.
    assert len(waits) == 2
    assert not given
    host.finish()
    thread.join(PATIENCE)
    assert given == [None]


def test_serve_request_times_out_after_its_request_is_withdrawn(begun, monkeypatch):
    host, _, _ = begun(SGD())
    waits = withdraw_at_the_end_of_a_wait(host)
    clock = Clock()
    monkeypatch.setattr(runtime.host, "time", Mock(wraps=time, monotonic=clock.monotonic))

    def tick():
        if len(waits) > 1:  # Time passes only during the second wait.
            clock.now += 1

    assert host.serve_request(timeout=5, until=tick) is None
    assert len(waits) == 2
    assert 5 < clock.now < 10


@pytest.mark.parametrize(("cores", "keeps_awake"), [(1, False), (2, True)])
def test_host_busy_waits_only_if_each_local_process_has_a_core(
    begun, monkeypatch: pytest.MonkeyPatch, cores, keeps_awake
):
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: range(cores), raising=False)
    other, _, _ = begun(SGD())
    host, _, _ = begun(SGD(), rank=1, hosts=2, meet=[other])
    assert host.transport.spins == keeps_awake
    # The host may learn later that its peers are on other machines.
    host.locate([0, 1])
    assert host.transport.spins
