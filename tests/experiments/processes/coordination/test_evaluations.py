"""How the evaluations of a real run count the work of lost processes."""

from offbeat.experiments.training.experiment_setup import ExperimentSetup
from offbeat.methods import Hogwild
from offbeat.runtime.engine.status import Snapshot, Status
from offbeat.testing import small_experiment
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
