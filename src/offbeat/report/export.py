"""Export a run's trace to Perfetto, chrome://tracing or CSV.

In Perfetto's format, "ph" is an event's type: X is a slice (a time interval), i an instant, C a
counter and M metadata, while s and f start and finish a flow (an arrow). Its times are in
microseconds, whereas the `start`, `end` and `at` of a run's trace are in nanoseconds.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ..core.trace import FAULT_KINDS, LOST, TABLES
from ..runs.run import Run
from ..runs.setting_text import problem_name
from ..textio.csv_output import write_rows
from ..util.files import atomic_write
from .html.progress import node_names

PID = 1
"""The process ID of all events. Nodes are threads of one process, so viewers stack them."""
_COMPUTE, _SENDS, _RECEIVES = "", " sends", " receives"
"""The tracks of a node, as the suffixes of their names."""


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
        yield _slice(what, threads.reserve(rank, _COMPUTE, start, end), start, end, args)
    start_column = [column for column, _ in TABLES["messages"]].index("start_ns")
    for k, row in enumerate(sorted(_rows(run, "messages"), key=lambda row: row[start_column])):
        yield from _message_events(k, row, trace.kinds, threads, names)
    for rank, at, version, staleness, mixes in _rows(run, "steps"):
        counter = {"ph": "C", "name": f"staleness at {names[rank]}", "pid": PID, "ts": at / 1e3}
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
        self._thread_ids: dict[tuple[int, str, int], int] = {}  # By (rank, track, lane).
        self._busy_until: dict[tuple[int, str], list[int]] = {}
        """For each (rank, track), the end of the last slice in each lane."""
        for rank in range(len(names)):
            self._thread_id(rank, _COMPUTE, 0)

    def first(self, rank: int) -> int:
        """Return the ID of the node's first compute thread."""
        return self._thread_id(rank, _COMPUTE, 0)

    def reserve(self, rank: int, track: str, start: int, end: int) -> int:
        """Return a thread that is free for a slice. Add each track's slices by start time."""
        busy_until = self._busy_until.setdefault((rank, track), [])
        lane = next((k for k, until in enumerate(busy_until) if until <= start), len(busy_until))
        busy_until[lane : lane + 1] = [end]  # Appends a lane if all are busy.
        return self._thread_id(rank, track, lane)

    def metadata(self) -> Iterator[dict[str, Any]]:
        """Yield the events that name the threads and sort them by node."""
        ordered = sorted(self._thread_ids.items())
        for place, ((rank, track, lane), thread) in enumerate(ordered):
            more = f" ({lane + 1})" if lane else ""
            yield _metadata("thread_name", thread, f"{self._names[rank]}{track}{more}")
            yield _metadata("thread_sort_index", thread, place)

    def _thread_id(self, rank: int, track: str, lane: int) -> int:
        return self._thread_ids.setdefault((rank, track, lane), len(self._thread_ids) + 1)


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
        write_rows(path, names, (_name_codes(name, row, run).values() for row in rows))
        written.append(path)
    return written


def _name_codes(table: str, row: dict[str, Any], run: Run) -> dict[str, Any]:
    """Replace the integer codes in a row of a trace table with their names."""
    if table == "messages":
        outcome = "lost" if row["outcome"] == LOST else "delivered"
        return row | {"kind": run.trace.kinds[row["kind"]], "outcome": outcome}
    if table == "faults":
        return row | {"kind": FAULT_KINDS[row["kind"]]}
    return row


def _rows(run: Run, table: str) -> list[Any]:
    return run.trace.table(table).tolist()


def _message_events(
    k: int, row: tuple[Any, ...], kinds: list[str], threads: _Threads, names: list[str]
) -> Iterator[dict[str, Any]]:
    """Yield a message's slices at the sender and the receiver, and a flow event between them."""
    source, to, kind, size, sent, start, end, outcome = row
    lost = outcome == LOST
    args = {"from": names[source], "to": names[to], "bytes": size, "sent_us": sent / 1e3}
    send_thread = threads.reserve(source, _SENDS, start, end)
    yield _slice(kinds[kind], send_thread, start, end, args | {"lost": lost})
    if lost:
        return
    receive_thread = threads.reserve(to, _RECEIVES, start, end)
    yield _slice(kinds[kind], receive_thread, start, end, args)
    flow = {"name": kinds[kind], "cat": "message", "id": k, "pid": PID}
    yield {"ph": "s", **flow, "tid": send_thread, "ts": start / 1e3}
    # A flow's end binds to its enclosing slice, so it is placed 1 ns before the slice ends.
    yield {"ph": "f", "bp": "e", **flow, "tid": receive_thread, "ts": max(start, end - 1) / 1e3}


def _slice(name: str, thread: int, start: int, end: int, args: dict[str, Any]) -> dict[str, Any]:
    event = {"ph": "X", "name": name, "cat": "offbeat", "pid": PID, "tid": thread}
    return event | {"ts": start / 1e3, "dur": (end - start) / 1e3, "args": args}


def _instant(name: str, thread: int, at: int, args: dict[str, Any]) -> dict[str, Any]:
    event = {"ph": "i", "s": "t", "name": name, "cat": "offbeat", "pid": PID, "tid": thread}
    return event | {"ts": at / 1e3, "args": args}


def _metadata(what: str, thread: int, value: object) -> dict[str, Any]:
    key = "sort_index" if what.endswith("sort_index") else "name"
    return {"ph": "M", "name": what, "pid": PID, "tid": thread, "args": {key: value}}
