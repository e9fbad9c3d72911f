"""Data for the report's timeline: the events in a window, and binned activity for the whole run."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...core.trace import LOST
from ...runs.run import Run
from .arrays import bin_totals_by, pack
from .progress import fault_list, node_names

BINS = 240
"""The number of time bins in the overview of the whole run."""
MAX_EVENTS = 400_000
"""The maximum number of individual gradients, waits and messages over all runs of a report."""
VIEW_GRADIENTS = 80
"""The number of gradients that the initial view aims to show, over all workers."""
MIN_VIEW_GRADIENTS_PER_WORKER, MAX_VIEW_GRADIENTS_PER_WORKER = 5, 36
MAX_VIEW_BARS = 1200
"""The maximum number of computations and waits in the initial view."""
SPAN_DTYPE = np.dtype([("node", "i4"), ("start_ns", "i8"), ("end_ns", "i8")])


def timeline_data(run: Run, most: int = MAX_EVENTS) -> dict[str, Any]:
    """Return the fractions of each bin spent computing and waiting, and up to `most` events.

    If there are more events, one contiguous window is kept. It starts at the beginning of a
    simulated run, and in the middle of a real run, when all processes have warmed up.

    assets/timeline.js draws the result. "computing" and "waiting" have shape (nodes, BINS). "kept"
    is the window that has events, and "view" the part shown at first, both as [start, end] seconds.
    """
    trace = run.trace
    nodes = range(len(node_names(run)))
    tables = {
        # The time that a server spends processing a message counts as computing.
        "gradients": np.concatenate([_spans(trace.gradients), _spans(trace.work)]),
        "waits": _spans(trace.waits),
        "messages": trace.messages,
    }
    # Server work and waits may end after the last gradient.
    ends = [table["end_ns"].max() for table in tables.values() if len(table)]
    total = max([run.traced, *(int(end) / 1e9 for end in ends)])
    edges = np.linspace(0.0, max(total, 1e-9), BINS + 1)
    begin = 0.0 if run.mode == "simulated" else total / 2
    start, end = _kept_window(tables, begin, total, most)
    kept = {
        name: table[(table["end_ns"] / 1e9 >= start) & (table["start_ns"] / 1e9 <= end)]
        for name, table in tables.items()
    }
    messages = kept["messages"]
    view_seconds = min(_initial_view_seconds(run, tables, begin), end - start)
    return {
        "nodes": node_names(run),
        "workers": run.description.workers,
        "seconds": total,
        "computing": pack(_busy_fractions(tables["gradients"], nodes, edges), "f4"),
        "waiting": pack(_busy_fractions(tables["waits"], nodes, edges), "f4"),
        "kept": [start, end],
        "view": [begin, begin + view_seconds],
        "events": sum(map(len, tables.values())),
        "events_kept": sum(map(len, kept.values())),
        "gradients": _bars(kept["gradients"]),
        "waits": _bars(kept["waits"]),
        "messages": {
            "source": pack(messages["source"], "i2"),
            "to": pack(messages["to"], "i2"),
            "kind": pack(messages["kind"], "u1"),
            "bytes": pack(messages["bytes"], "f4"),
            "start": pack(messages["start_ns"] / 1e9),
            "length": pack((messages["end_ns"] - messages["start_ns"]) / 1e9, "f4"),
            "lost": pack(messages["outcome"] == LOST, "u1"),
        },
        "kinds": trace.kinds,
        "faults": fault_list(run),
    }


def _busy_fractions(
    spans: NDArray[Any], nodes: range, edges: NDArray[np.float64]
) -> NDArray[np.float64]:
    """Return the fraction of each bin that each node's spans cover, with shape (nodes, bins)."""
    starts, ends = spans["start_ns"] / 1e9, spans["end_ns"] / 1e9
    seconds = bin_totals_by(nodes, spans["node"], starts, ends, ends - starts, edges)
    return np.clip(seconds / (edges[1] - edges[0]), 0, 1)


def _bars(table: NDArray[Any]) -> dict[str, Any]:
    return {
        "node": pack(table["node"], "i2"),
        "start": pack(table["start_ns"] / 1e9),
        "length": pack((table["end_ns"] - table["start_ns"]) / 1e9, "f4"),
    }


def _kept_window(
    tables: dict[str, NDArray[Any]], begin: float, total: float, most: int
) -> tuple[float, float]:
    """Return the time window to keep: the whole run, or `most` events starting at `begin`."""
    starts = np.sort(np.concatenate([table["start_ns"] for table in tables.values()])) / 1e9
    if len(starts) <= most:
        return 0.0, total
    first = int(np.searchsorted(starts, begin))
    last = min(first + most, len(starts) - 1)
    return begin, float(starts[last])


def _spans(table: NDArray[Any]) -> NDArray[Any]:
    return table[["node", "start_ns", "end_ns"]].astype(SPAN_DTYPE)


def _initial_view_seconds(run: Run, tables: dict[str, NDArray[Any]], begin: float) -> float:
    """Return the initial view's length in seconds, short enough to show individual events."""
    gradients, messages = run.trace.gradients, tables["messages"]
    if not len(gradients):
        return max(run.traced, 1e-9)
    workers = run.description.workers
    per_worker = max(VIEW_GRADIENTS // workers, MIN_VIEW_GRADIENTS_PER_WORKER)
    per_worker = min(per_worker, MAX_VIEW_GRADIENTS_PER_WORKER)
    # Start with the time that the median worker needs for `per_worker` gradients.
    ended = [gradients["end_ns"][gradients["node"] == worker] / 1e9 for worker in range(workers)]
    ended = [np.sort(ends[ends >= begin])[:per_worker] for ends in ended]
    last_ends = [ends[-1] for ends in ended if len(ends)]
    span = float(np.median(last_ends)) - begin if last_ends else run.traced
    # Widen the view to include the first message, which local methods send late.
    sent = messages["end_ns"][messages["start_ns"] / 1e9 >= begin] / 1e9
    if len(sent):
        span = max(span, 1.2 * (float(sent.min()) - begin))
    # Limit it to `MAX_VIEW_BARS` bars.
    bars = np.concatenate([tables["gradients"]["start_ns"], tables["waits"]["start_ns"]]) / 1e9
    later = np.sort(bars[bars >= begin]) - begin
    longest = float(later[MAX_VIEW_BARS]) if len(later) > MAX_VIEW_BARS else run.traced
    return max(min(span, longest, run.traced), 1e-9)
