"""Data for the report's staleness histograms, by the worker that computed each gradient."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...core.senders import NO_WORKER
from ...core.trace import DELIVERED
from ...runs.run import Run
from .arrays import pack
from .progress import node_names

BINS = 60
"""The maximum number of bins. With a larger range, each bin covers several staleness values."""


def staleness_data(run: Run) -> dict[str, Any] | None:
    """Return the total and per-worker staleness histograms, or None if the run has no steps.

    "counts" has shape (nodes, bins). Each bin starts at "from" and covers "width" staleness values.
    """
    is_update = run.trace.model_updates(run.description.workers)
    steps = run.trace.steps[is_update]
    if not len(steps):
        return None
    owners = gradient_owners(run)[is_update]
    largest = int(steps["staleness"].max())
    width = max(1, -(-(largest + 1) // BINS))  # Rounds up.
    bins = largest // width + 1
    nodes = np.unique(owners)
    counts = np.zeros((len(nodes), bins), dtype=np.int64)
    np.add.at(counts, (np.searchsorted(nodes, owners), steps["staleness"] // width), 1)
    names = node_names(run)
    return {
        "width": width,
        "max": largest,
        "from": pack(np.arange(bins) * width, "i4"),
        "counts": pack(counts, "i4"),
        "total": pack(counts.sum(axis=0), "i4"),
        "nodes": [names[node] for node in nodes.tolist()],
        "means": [round(float(steps["staleness"][owners == n].mean()), 3) for n in nodes],
        "averaging": run.description.family == "decentralized",  # Adds a note to the plot.
        "by_worker": bool((nodes < run.description.workers).all()),
    }


def gradient_owners(run: Run) -> NDArray[np.int64]:
    """Return the worker that caused each step, or else the node that applied it.

    If none of a server's steps has a worker, and it takes one step per message of some kind, its
    k-th step is attributed to the sender of the k-th such message.
    """
    steps, messages = run.trace.steps, run.trace.messages
    recorded = run.trace._step_workers()["worker"]
    owners = np.where(recorded == NO_WORKER, steps["node"], recorded).astype(np.int64)
    workers = run.description.workers
    for server in range(workers, workers + run.description.servers):
        server_steps = np.flatnonzero(steps["node"] == server)
        if (recorded[server_steps] != NO_WORKER).any():
            continue
        server_steps = server_steps[np.argsort(steps["version"][server_steps], kind="stable")]
        pushed = messages[(messages["to"] == server) & (messages["outcome"] == DELIVERED)]
        pushed = pushed[np.argsort(pushed["end_ns"], kind="stable")]
        for kind in np.unique(pushed["kind"]):
            of_kind = pushed[pushed["kind"] == kind]
            ends = of_kind["end_ns"]
            # Require distinct arrival times, since ties may have been processed in either order.
            is_ordered = len(ends) < 2 or bool((np.diff(ends) > 0).all())
            one_per_step = len(of_kind) == len(server_steps)
            # No step may precede the arrival of its message.
            if one_per_step and is_ordered and bool((steps["at_ns"][server_steps] >= ends).all()):
                owners[server_steps] = of_kind["source"]
                break
    return owners
