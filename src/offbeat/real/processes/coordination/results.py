"""Assembly of a `Run` from the results of its processes."""

from __future__ import annotations

from collections.abc import Sequence

from ....core.method import ModelLost
from ....core.trace import Trace
from ....engine.status import Status
from ....experiments.identity.input_record import record_code
from ....runs.notes import equal_speed_notes
from ....runs.run import Run
from ....training.divergence import divergence_error, nan_loss_notes, rising_loss_notes
from ....training.schedulers import schedule_length_notes
from ....training.setting_notes import setting_notes
from .evaluations import MetTarget
from .member import Member
from .run_state import RunState


def build_run(
    state: RunState, members: Sequence[Member], error: str | None
) -> tuple[Run, list[int]]:
    """Build the `Run` from the surviving processes' snapshots and the traces of all processes.

    Returns:
        The run, and the ranks that hold its final model. The list is empty if the run falls back to
        an earlier model.
    """
    setup, evaluations, notes = state.setup, state.evaluations, state.notes
    stop = state.stop or "finished"
    finished = [member for member in members if member.has_results and member.absence is None]
    nodes = [snapshot for member in finished for snapshot in member.snapshots or []]
    statuses = [member.status for member in finished if member.status is not None]
    if met := evaluations.met_target:
        _discard_later_events(members, met)
        stop = stop if stop in ("error", "interrupted") else met.limit
    trace = _merge_traces(members)
    seconds = evaluations.metrics[-1].seconds if met else _end_seconds(state, trace, statuses)
    more_notes = _cut_if_truncated(trace, members)
    survivors = [node.rank for node in nodes]
    try:
        vector = evaluations.last_model() if met else evaluations.measure(seconds, nodes, statuses)
    except ModelLost as lost:  # Fall back to the last model that was evaluated or restored.
        if error is None and state.began and stop != "interrupted":
            error, stop = "; ".join([f"the model is lost: {lost}", *notes]), "error"
        vector, survivors = evaluations.last_model(), []
        if evaluations.metrics:
            model_seconds = evaluations.metrics[-1].seconds
            more_notes += [f"returning the last available model, from {model_seconds:.2f} s"]
    if error is None and stop == "seconds" and evaluations.has_lost_all_progress:
        error = "; ".join(
            ["the time budget ran out after a rollback discarded all progress", *notes]
        )
        stop = "error"
    if error is None and (error := divergence_error(evaluations.metrics)) is not None:
        stop = "error"
    more_notes += _late_gradient_notes(members) + equal_speed_notes(setup.experiment)
    samples = evaluations.metrics[-1].samples if met else evaluations.counts(statuses)[0]
    more_notes += schedule_length_notes(setup.schedule, samples)
    more_notes += setting_notes(setup, evaluations.metrics, stop, links="real")
    more_notes += nan_loss_notes(trace, error)
    raised = next((member for member in members if error and member.traceback), None)
    run = Run(
        experiment=setup.experiment,
        mode="processes",
        metrics=evaluations.metrics,
        trace=trace,
        vector=vector.clone(),
        layout=setup.layout,
        buffers=setup.buffers(vector),
        _frozen=setup.models.frozen,
        _python_state=setup.states.leading(),
        _proof_failure=setup.proof_failure,
        fused_conv=setup.fused_conv,
        _latest=setup.latest,
        inputs=record_code(setup.experiment, setup.models.checksum, setup.variables),
        seconds=seconds,
        stop=stop,
        error=error,
        traceback=raised.traceback if raised else "",
        _problem_raised=raised is not None and not raised.is_run_error,
        notes=[*setup.notes, *notes, *more_notes, *rising_loss_notes(evaluations.metrics)],
    )
    return run, survivors


def _discard_later_events(members: Sequence[Member], met: MetTarget) -> None:
    """End each process's trace at its snapshot, so that the traces agree with the last row."""
    latest = max(met.taken_ns.values(), default=0)
    for member in members:
        trace, end = member.trace, met.taken_ns.get(member.host, latest)
        if trace is not None and (trace.until is None or trace.until > end):
            trace.cut(end)
            trace.until = None  # It covers the whole run.


def _merge_traces(members: Sequence[Member]) -> Trace:
    trace = Trace()
    for member in members:
        if member.trace is not None:
            trace.merge(member.trace)
    return trace


def _end_seconds(state: RunState, trace: Trace, statuses: Sequence[Status]) -> float:
    """Return the time of the last gradient or evaluation. A resumed run may have no gradient."""
    metrics = state.evaluations.metrics
    evaluated_at = metrics[-1].seconds if metrics else 0.0
    gradient_ends_ns = [
        int(trace.gradients["end_ns"].max(initial=0)),
        *(status.latest for status in statuses),
    ]
    return max(evaluated_at, max(gradient_ends_ns) / 1e9)


def _cut_if_truncated(trace: Trace, members: Sequence[Member]) -> list[str]:
    """If a process truncated its trace, end `trace` at the earliest such time and return a note."""
    trace_ends = [member.trace.until for member in members if member.trace is not None]
    cuts = [end for end in trace_ends if end is not None]
    if not cuts:
        return []
    trace.cut(min(cuts))
    return [f"the trace was truncated at {min(cuts) / 1e9:,.0f} s to limit its size"]


def _late_gradient_notes(members: Sequence[Member]) -> list[str]:
    return [
        f"worker {rank}: {counts.late:,} of {counts.gradients:,} gradients took longer than the "
        "injected compute time"
        for member in members
        for rank, counts in sorted(member.delay_counts.items())
        if counts.late
    ]
