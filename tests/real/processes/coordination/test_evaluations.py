"""How the evaluations of a real run collect snapshots, and count the work of lost processes."""

import weakref

import torch

from offbeat.engine.status import Snapshot, Status
from offbeat.methods import AllReduceSGD, Hogwild
from offbeat.testing import small_experiment
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.runtime import Evaluations, Member, control


def status(computed: int) -> Status:
    return Status(
        idle=False, parked=False, stuck=False, waiting=[], sent={}, received={}, rounds={},
        pausing=None, paused=set(), computed=computed, steps=computed, bytes_sent=0, departed=set(),
    )  # fmt: skip


def test_sample_count_does_not_decrease_when_a_process_is_lost():
    setup = ExperimentSetup(small_experiment(Hogwild(), workers=2))
    seats = [Member(host=rank, ranks=[rank]) for rank in range(2)]
    evaluations = Evaluations(setup, None)
    held = [
        control.SerializedSnapshot.of(
            Snapshot(rank, is_server=False, parameters=setup.initial, states={})
        )
        for rank in range(2)
    ]
    for member in seats:
        member.update(control.Report(status=status(5)))
    evaluations.begin_if_due(gradients=1_000, seconds=1.0)
    for member in seats:
        # Reports are sent four times a second; this answer arrives between two of them.
        message = control.Snapshots(
            request_id=1,
            nodes=(held[member.host],),
            status=status(9),
            taken_ns=0,
            journal_lengths={},
        )
        member.update(message)
        evaluations.receive(member.host, message)
    evaluations.measure_if_complete(seats)
    evaluations.departed(seats[0].status)
    evaluations.measure(2.0, [held[1].snapshot()], [status(9)])
    batch = setup.problem.batch_size
    assert [row.samples for row in evaluations.metrics] == [18 * batch, 18 * batch]


def answer(evaluations, request, parameters):
    """Answer a request for each rank in `parameters`, whose workers are the live ones."""
    for rank, vector in parameters.items():
        node = control.SerializedSnapshot(rank=rank, is_server=False, parameters=vector, states=())
        message = control.Snapshots(
            request_id=request.request_id,
            nodes=(node,),
            status=status(9),
            taken_ns=0,
            journal_lengths={},
        )
        evaluations.receive(rank, message)
    evaluations.measure_if_complete([Member(host=rank, ranks=[rank]) for rank in parameters])


def test_the_request_is_repeated_if_the_sender_of_shared_parameters_is_lost():
    setup = ExperimentSetup(small_experiment(Hogwild(), workers=3))
    evaluations, nothing = Evaluations(setup, None), torch.empty(0)
    answer(evaluations, evaluations.begin_if_due(1_000, 1.0), {1: nothing, 2: nothing})
    assert not evaluations.metrics
    answer(evaluations, evaluations.begin_if_due(1_000, 1.0), {1: 2 * setup.initial, 2: nothing})
    assert len(evaluations.metrics) == 1
    assert torch.equal(evaluations.last_model(), 2 * setup.initial)


def test_snapshots_are_freed_once_they_are_evaluated():
    setup = ExperimentSetup(small_experiment(AllReduceSGD(), workers=2))
    evaluations = Evaluations(setup, None)
    parameters = {rank: setup.initial.clone() for rank in range(2)}
    references = [weakref.ref(vector) for vector in parameters.values()]
    answer(evaluations, evaluations.begin_if_due(1_000, 1.0), parameters)
    parameters.clear()
    assert len(evaluations.metrics) == 1
    assert [reference() for reference in references] == [None, None]
