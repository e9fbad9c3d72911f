"""Fit a cluster to the trace of a real run, for `offbeat calibrate RUN`."""

from __future__ import annotations

from statistics import fmean
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..core.trace import DELIVERED
from ..runs.run import Run
from .fitting import fit_compute, model_settings
from .result import Calibration

WARM_UP_GRADIENTS = 3
"""The number of initial gradients to discard per worker. At most half are discarded."""
MAX_SMALL_MESSAGE_BYTES = 256
"""Messages of up to this many bytes measure latency; larger ones measure bandwidth."""


def fit_run(run: Run) -> Calibration:
    """Estimate compute times and one uniform link from a run of real processes.

    This is less precise than a calibration. Transfer times include the receiver's delay, latency
    may be folded into the bandwidth, and Gloo and NCCL transfers are not traced.

    None of the run's code is imported.

    Raises:
        ValueError: if the run was not real or computed no gradients.
    """
    description, gradients = run.description, run.trace.gradients
    if run.mode != "processes" and not description.is_script:
        raise ValueError(
            f"the run's mode is {run.mode!r}, so its times are not measurements; "
            "use a directory saved by `offbeat run` or `offbeat launch --out`"
        )
    if not len(gradients):
        raise ValueError("the run's trace has no gradients; use a run that trained for longer")
    times: dict[int, list[float]] = {}
    for rank in np.unique(gradients["node"]).tolist():
        rows = gradients[gradients["node"] == rank]
        rows = rows[min(WARM_UP_GRADIENTS, len(rows) // 2) :]
        times[rank] = ((rows["end_ns"] - rows["start_ns"]) / 1e9).tolist()
    link, notes = _fit_link(run)
    if absent := [str(rank) for rank in range(description.workers) if rank not in times]:
        notes.append(
            f"Workers without traced gradients get the typical speed: {', '.join(absent)}."
        )
    if description.config.get("inject") or any(
        fault["kind"] == "slow" for fault in description.config["cluster"].get("faults", ())
    ):
        notes.append("Compute times include the delays that the run injected.")
    if description.is_script:
        notes.append("Compute times include the optimizer, data loading and any evaluation.")
    settings = {
        "workers": description.workers,
        **fit_compute(times),
        **({} if description.is_script else _fit_optimizer(run)),
        **link,
        "network": "measured",
        **model_settings(run.layout, run.vector.dtype),
    }
    source = (
        f"Fitted to {len(gradients):,} gradients of {description.label} on {description.problem}."
    )
    return Calibration(settings=settings, source=source, notes=notes)


def _fit_optimizer(run: Run) -> dict[str, float]:
    """Estimate `optimizer_seconds` as the time from the start of a step to the node's next event.

    The trace does not record when an optimizer step ends.
    """
    trace, description = run.trace, run.description
    seconds: dict[int, float] = {}
    for rank in np.unique(trace.steps["node"]).tolist():
        starts = trace.steps["at_ns"][trace.steps["node"] == rank]
        others = [rows["start_ns"][rows["node"] == rank] for rows in (trace.gradients, trace.waits)]
        sends = trace.messages["sent_ns"][trace.messages["source"] == rank]
        events = np.sort(np.concatenate([*others, sends]))
        starts = starts[starts < events.max(initial=0)]
        if len(starts):
            seconds[rank] = float(np.median(events[events.searchsorted(starts)] - starts)) / 1e9
    if not seconds:
        return {}
    worker_seconds = [value for rank, value in seconds.items() if rank < description.workers]
    # If only servers step, add up their times, because each of them steps one shard of the model.
    return {"optimizer_seconds": fmean(worker_seconds) if worker_seconds else sum(seconds.values())}


def _fit_link(run: Run) -> tuple[dict[str, Any], list[str]]:
    """Return the settings `latency` and `bandwidth`, and notes on their limitations.

    Clocks differ between machines. Averaging over both directions cancels the offsets.
    """
    description, messages = run.description, run.trace.messages.copy()
    # Address the messages by process instead of by node, since a server may share a process.
    nodes = np.arange(description.workers + description.servers)
    process_of = nodes % description.workers if description.colocated else nodes
    for end in ("source", "to"):
        messages[end] = process_of[messages[end]]
    messages = messages[(messages["outcome"] == DELIVERED) & (messages["source"] != messages["to"])]
    is_small = messages["bytes"] <= MAX_SMALL_MESSAGE_BYTES
    small, large = messages[is_small], messages[~is_small]
    latency = _latency(small)
    # Measure at the servers if there are any. Workers wait for a server's link, so their own
    # transfers understate the bandwidth.
    measured = process_of[description.workers :] if description.servers else process_of
    # Each process has two links to measure: its outgoing and its incoming transfers.
    directions = [large[large[end] == process] for process in measured for end in ("source", "to")]
    periods = [_busy_periods(transfers) for transfers in directions if len(transfers)]

    def seconds_per_byte(delay: float) -> float:
        """Return the inverse bandwidth, assuming that the latency is `delay` seconds."""
        return fmean(np.median((seconds - delay) / sizes) for seconds, sizes in periods)

    if not periods or seconds_per_byte(0.0) <= 0:
        consequence = "bandwidth keeps its default" if latency else "the links keep their defaults"
        note = f"The trace times no transfers of tensors between processes, so {consequence}."
        return {"latency": latency} if latency else {}, [note]
    notes: list[str] = []
    # If the latency explains over three quarters of a transfer, the rest is too noisy to use.
    if not latency or seconds_per_byte(latency) < seconds_per_byte(0.0) / 4:
        latency = 0.0
        notes.append(
            "The run's messages do not separate latency from bandwidth. The bandwidth accounts "
            f"for both, and holds for messages of about {np.median(large['bytes']):,.0f} bytes."
        )
    return {"latency": latency, "bandwidth": 1 / seconds_per_byte(latency)}, notes


def _latency(messages: NDArray[np.void]) -> float:
    """Return the delay of small messages that were not queued, or 0 if it is unknown."""
    if not len(messages):
        return 0.0
    messages = np.sort(messages, order=["source", "to"])
    _, pair_starts = np.unique(messages[["source", "to"]], return_index=True)
    delays = np.split((messages["end_ns"] - messages["sent_ns"]) / 1e9, pair_starts[1:])
    # Use the first decile of each sender and receiver, because slower messages were queued.
    return max(0.0, fmean(np.quantile(pair_delays, 0.1) for pair_delays in delays))


def _busy_periods(messages: NDArray[np.void]) -> tuple[NDArray[np.float64], NDArray[np.int64]]:
    """Merge overlapping transfers, which share a link, and return their seconds and bytes."""
    messages = messages[np.argsort(messages["sent_ns"])]
    sent, arrived = messages["sent_ns"], messages["end_ns"]
    # A period starts with a message that is sent after all earlier ones have arrived.
    period_starts = np.flatnonzero(np.r_[True, sent[1:] > np.maximum.accumulate(arrived)[:-1]])
    seconds = (np.maximum.reduceat(arrived, period_starts) - sent[period_starts]) / 1e9
    return seconds, np.add.reduceat(messages["bytes"], period_starts)
