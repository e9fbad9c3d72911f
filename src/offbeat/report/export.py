"""Export a run's trace to Perfetto, chrome://tracing or CSV."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..core.trace import FAULT_KINDS, LOST, TABLES
from ..experiments.runs import Run
from ..experiments.setting_text import problem_name
from ..textio.csv_output import write_rows
from ..util.files import atomic_write
from .html.progress import node_names

PROCESS = 1
"""The process ID of all events. Nodes are threads of one process, so viewers stack them."""


def write_perfetto(run: Run, path: Path | str) -> Path:
    """Write the trace as JSON in Google's Trace Event Format, with times in microseconds.

    Each node has tracks for computing and waiting, sending, and receiving. Messages are flow
    events, staleness is a counter and faults are instant events. Open the file in ui.perfetto.dev
    or chrome://tracing.

    Format: https://docs.google.com/document/d/1CvAClvFfyA5R-PhYUmn5OOQtYMH4h6I0nSsKchNAySU
    """
    path = Path(path)
    with atomic_write(path) as part, part.open("w", encoding="utf-8") as file:
        file.write('{"displayTimeUnit": "ms", "traceEvents": [\n')
        for k, event in enumerate(trace_events(run)):
            file.write((",\n" if k else "") + json.dumps(event))
        file.write("\n]}\n")
    return path


def trace_events(run: Run) -> Iterator[dict[str, Any]]:
    """Yield the events that `write_perfetto` writes."""
    name = run.description.method
    yield _metadata("process_name", 0, f"{name} on {problem_name(run.description)}")
    names, trace = node_names(run), run.trace
    threads = _Threads(names)
    work = [
        (start, end, rank, "computing", loss) for rank, start, end, loss in _rows(run, "gradients")
    ]
    work += [(start, end, rank, "waiting", math.nan) for rank, start, end in _rows(run, "waits")]
    work += [(start, end, rank, "working", math.nan) for rank, start, end in _rows(run, "work")]
    for start, end, rank, what, loss in sorted(work, key=lambda slice: slice[:4]):
        # JSON has no NaN or infinity, so such a loss is omitted.
        args = {"loss": loss} if math.isfinite(loss) else {}
        yield _slice(what, threads.at(rank, "", start, end), start, end, args)
    for k, row in enumerate(sorted(_rows(run, "messages"), key=lambda row: row[5])):
        yield from _message(k, row, trace.kinds, threads, names)
    for rank, at, version, staleness, mixes in _rows(run, "steps"):
        counter = {"ph": "C", "name": f"staleness at {names[rank]}", "pid": PROCESS, "ts": at / 1e3}
        yield counter | {"args": {"staleness": staleness}}
        step = {"version": version, "staleness": staleness, "mixes": mixes}
        yield _instant("step", threads.first(rank), at, step)
    for rank, at, kind, factor in _rows(run, "faults"):
        yield _instant(FAULT_KINDS[kind], threads.first(rank), at, {"factor": factor})
    yield from threads.metadata()


class _Threads:
    """Assigns slices (time intervals) to the threads that a trace viewer shows as rows.

    Viewers cannot show overlapping slices on one thread. Each track of a node (computing, sending
    or receiving) therefore gets as many threads, called lanes, as it needs.
    """

    def __init__(self, names: list[str]) -> None:
        self._names = names
        self._numbers: dict[tuple[int, str, int], int] = {}
        self._free: dict[tuple[int, str], list[int]] = {}
        for rank in range(len(names)):
            self._number(rank, "", 0)

    def first(self, rank: int) -> int:
        """Return the ID of the node's first compute thread."""
        return self._number(rank, "", 0)

    def at(self, rank: int, track: str, start: int, end: int) -> int:
        """Return a thread that is free for a slice. Add slices of each kind in order of start."""
        busy_until = self._free.setdefault((rank, track), [])
        lane = next((k for k, until in enumerate(busy_until) if until <= start), len(busy_until))
        busy_until[lane : lane + 1] = [end]  # Appends a lane if all are busy.
        return self._number(rank, track, lane)

    def metadata(self) -> Iterator[dict[str, Any]]:
        """Yield the events that name the threads and sort them by node."""
        ordered = sorted(self._numbers.items())
        for place, ((rank, track, lane), thread) in enumerate(ordered):
            more = f" ({lane + 1})" if lane else ""
            yield _metadata("thread_name", thread, f"{self._names[rank]}{track}{more}")
            yield _metadata("thread_sort_index", thread, place)

    def _number(self, rank: int, track: str, lane: int) -> int:
        return self._numbers.setdefault((rank, track, lane), len(self._numbers) + 1)


def write_csv_tables(run: Run, directory: Path | str) -> list[Path]:
    """Write each trace table as a CSV file, with kinds and outcomes as names.

    The columns follow `offbeat.core.trace.TABLES`. Times are nanoseconds from the start of the run.
    """
    directory = Path(directory)
    directory.mkdir(parents=True, exist_ok=True)
    written: list[Path] = []
    for name, columns in TABLES.items():
        path = directory / f"{name}.csv"
        names = [column for column, _ in columns]
        rows = (dict(zip(names, row, strict=True)) for row in run.trace.table(name).tolist())
        write_rows(path, names, (_worded(name, row, run).values() for row in rows))
        written.append(path)
    return written


def _worded(table: str, row: dict[str, Any], run: Run) -> dict[str, Any]:
    """Replace the integer codes in a row of a trace table with their names."""
    if table == "messages":
        outcome = "lost" if row["outcome"] == LOST else "delivered"
        return row | {"kind": run.trace.kinds[row["kind"]], "outcome": outcome}
    if table == "faults":
        return row | {"kind": FAULT_KINDS[row["kind"]]}
    return row


def _rows(run: Run, table: str) -> list[Any]:
    return run.trace.table(table).tolist()


def _message(
    k: int, row: tuple[Any, ...], kinds: list[str], threads: _Threads, names: list[str]
) -> Iterator[dict[str, Any]]:
    """Yield a message's slices at the sender and the receiver, and a flow event between them."""
    source, to, kind, size, sent, start, end, outcome = row
    lost = outcome == LOST
    args = {"from": names[source], "to": names[to], "bytes": size, "sent_us": sent / 1e3}
    leaves = threads.at(source, " sends", start, end)
    yield _slice(kinds[kind], leaves, start, end, args | {"lost": lost})
    if lost:
        return
    arrives = threads.at(to, " receives", start, end)
    yield _slice(kinds[kind], arrives, start, end, args)
    flow = {"name": kinds[kind], "cat": "message", "id": k, "pid": PROCESS}
    yield {"ph": "s", **flow, "tid": leaves, "ts": start / 1e3}
    # A flow's end binds to its enclosing slice, so it is placed 1 ns before the slice ends.
    yield {"ph": "f", "bp": "e", **flow, "tid": arrives, "ts": max(start, end - 1) / 1e3}


def _slice(name: str, thread: int, start: int, end: int, args: dict[str, Any]) -> dict[str, Any]:
    where = {"ph": "X", "name": name, "cat": "offbeat", "pid": PROCESS, "tid": thread}
    return where | {"ts": start / 1e3, "dur": (end - start) / 1e3, "args": args}


def _instant(name: str, thread: int, at: int, args: dict[str, Any]) -> dict[str, Any]:
    where = {"ph": "i", "s": "t", "name": name, "cat": "offbeat", "pid": PROCESS, "tid": thread}
    return where | {"ts": at / 1e3, "args": args}


def _metadata(what: str, thread: int, value: object) -> dict[str, Any]:
    key = "sort_index" if what.endswith("sort_index") else "name"
    return {"ph": "M", "name": what, "pid": PROCESS, "tid": thread, "args": {key: value}}
