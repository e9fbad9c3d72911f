"""Data for the report's staleness histograms, by the worker that computed each gradient."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...core.trace import DELIVERED
from ...experiments.runs import Run
from .arrays import packed
from .progress import node_names

BINS = 60
"""The maximum number of bins. With a larger range, each bin covers several staleness values."""


def staleness_data(run: Run) -> dict[str, Any] | None:
    """Return the total and per-worker staleness histograms, or None if the run has no steps."""
    steps = run.trace.steps
    if not len(steps):
        return None
    owners = gradient_owners(run)
    top = int(steps["staleness"].max())
    width = max(1, -(-(top + 1) // BINS))
    bins = top // width + 1
    shown = np.unique(owners)
    counts = np.zeros((len(shown), bins), dtype=np.int64)
    np.add.at(counts, (np.searchsorted(shown, owners), steps["staleness"] // width), 1)
    names = node_names(run)
    return {
        "width": width,
        "max": top,
        "from": packed(np.arange(bins) * width, "i4"),
        "counts": packed(counts, "i4"),
        "total": packed(counts.sum(axis=0), "i4"),
        "nodes": [names[node] for node in shown.tolist()],
        "means": [round(float(steps["staleness"][owners == n].mean()), 3) for n in shown],
        "averaging": run.description.family == "decentralized",
        "by_worker": bool((shown < run.description.workers).all()),
    }


def gradient_owners(run: Run) -> NDArray[np.int64]:
    """Return the worker that computed each step's gradient, or else the node that applied it.

    A server's trace does not record the worker. If a server takes one step per message of some
    kind, its k-th step is attributed to the sender of the k-th such message. Otherwise its steps
    are attributed to the server itself.
    """
    steps, messages = run.trace.steps, run.trace.messages
    owners = steps["node"].astype(np.int64)
    first = run.description.workers
    for server in range(first, first + run.description.servers):
        mine = np.flatnonzero(steps["node"] == server)
        mine = mine[np.argsort(steps["version"][mine], kind="stable")]
        pushed = messages[(messages["to"] == server) & (messages["outcome"] == DELIVERED)]
        pushed = pushed[np.argsort(pushed["end_ns"], kind="stable")]
        for kind in np.unique(pushed["kind"]):
            same = pushed[pushed["kind"] == kind]
            ends = same["end_ns"]
            # Messages that arrived simultaneously may have been processed in either order.
            apart = len(ends) < 2 or bool((np.diff(ends) > 0).all())
            if len(same) == len(mine) and apart and bool((steps["at_ns"][mine] >= ends).all()):
                owners[mine] = same["source"]
                break
    return owners
