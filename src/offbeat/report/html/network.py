"""Data for the report's network plot: bytes per second, in total and for each node."""

from __future__ import annotations

from typing import Any

import numpy as np

from ...runs.run import Run
from .arrays import bin_totals, bin_totals_by, pack
from .progress import node_names

BINS = 120


def network_data(run: Run) -> dict[str, Any] | None:
    """Return the bytes per second in each time bin, or None if no message left its host.

    A message's bytes are spread evenly over its transfer. Messages within a host do not count.
    """
    messages = run.trace.messages
    hosts = np.array(_hosts(run))
    messages = messages[hosts[messages["source"]] != hosts[messages["to"]]]
    if not len(messages):
        return None
    starts, ends = messages["start_ns"] / 1e9, messages["end_ns"] / 1e9
    edges = np.linspace(0.0, max(run.traced, float(ends.max())), BINS + 1)
    bin_seconds = edges[1]
    nodes = range(len(hosts))
    columns = {"out": messages["source"], "in": messages["to"]}
    rates = {
        direction: bin_totals_by(nodes, column, starts, ends, messages["bytes"], edges)
        / bin_seconds
        for direction, column in columns.items()
    }
    return {
        "nodes": node_names(run),
        "seconds": pack((edges[:-1] + edges[1:]) / 2),
        "width": float(bin_seconds),
        "total": pack(bin_totals(starts, ends, messages["bytes"], edges) / bin_seconds),
        "out": pack(rates["out"], "f4"),
        "in": pack(rates["in"], "f4"),
    }


def _hosts(run: Run) -> list[int]:
    """Return the host of each node. Colocated server k shares the host of worker k."""
    description, workers = run.description, run.description.workers
    first_server_host = 0 if description.colocated else workers
    return [*range(workers), *(first_server_host + k for k in range(description.servers))]
