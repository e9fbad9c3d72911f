"""`offbeat topologies NAME...`: tabulate the traffic and mixing rate of graphs, or draw them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import MISSING, fields
from pathlib import Path
from typing import Any

from ...report.topologies import Properties, notes, properties, topologies_table
from ...system.capacity import memory_available
from ...topology import TOPOLOGIES, Topology
from ..errors import UsageError, one_line
from ..output import console
from ..parsers import add_names, command_parser, parse_command
from ..spec import build_from_spec

DEFAULT_SIZE = 2410
"""The number of parameters of the default problem's model."""
MAX_WORKERS = 16_384
"""The limit of `--workers`, because computing the diameter takes quadratic time."""
MAX_EDGES = 4096**2
TABLE_EDGE_BYTES, DRAWN_EDGE_BYTES = 80, 300
"""Low estimates of the memory per edge without and with `--draw` (measured: 110 and 410)."""
IMAGE_SUFFIXES = (".png", ".svg")


def topologies(options: Sequence[str]) -> int:
    """Run `offbeat topologies` and return its exit code."""
    parser = command_parser("topologies")
    add_names(
        parser,
        "names",
        'Topologies, such as Ring "Torus(rows=4)" my_file.py:MyTopology. Defaults to all '
        "that have no required settings.",
    )
    parser.add_argument(
        "--workers", type=int, default=16, help=f"Number of workers, up to {MAX_WORKERS:,}."
    )
    parser.add_argument(
        "--parameters", type=int, default=DEFAULT_SIZE, help="Message size in 4-byte parameters."
    )
    parser.add_argument(
        "--bytes", type=int | None, help="Message size in bytes; overrides --parameters."
    )
    parser.add_argument(
        "--draw", type=str | None, help="Also draw the topologies to this .png or .svg file."
    )
    parser.add_argument("--round", type=int | None, help="Draw only this round, counting from 0.")
    parsed: Any = parse_command(parser, options)
    workers: int = parsed.workers
    for option, minimum in (("workers", 1), ("parameters", 0), ("bytes", 0), ("round", 0)):
        value = parsed[option]
        if value is not None and value < minimum:
            raise UsageError(f"--{option} is {value}; it must be at least {minimum}")
    if workers > MAX_WORKERS:
        raise UsageError(f"--workers is {workers}; it must be at most {MAX_WORKERS:,}")
    path = None if parsed.draw is None else Path(parsed.draw)
    if path is not None and path.suffix not in IMAGE_SUFFIXES:
        raise UsageError(f"--draw {path}: the path must end in {' or '.join(IMAGE_SUFFIXES)}")
    if parsed.round is not None and path is None:
        raise UsageError("--round requires --draw PATH")
    chosen = {text: build_from_spec(text, Topology) for text in parsed.names or _default_names()}
    edge_bytes = TABLE_EDGE_BYTES if path is None else DRAWN_EDGE_BYTES
    by_label, reasons = _properties_of(chosen, workers, edge_bytes)
    out = console(least=118)
    message_bytes: int = 4 * parsed.parameters if parsed.bytes is None else parsed.bytes
    drawable = {label: chosen[label] for label in by_label if by_label[label] is not None}
    if path is not None:
        from ...report.graphs import draw_topologies

        try:
            draw_topologies(drawable, workers, path, round=parsed.round)
        except MemoryError:
            raise UsageError(f"--draw ran out of memory; lower --workers from {workers}") from None
        except OSError as error:
            raise UsageError(f"cannot write to --draw {path}: {error.strerror or error}") from error
    out.print(topologies_table(by_label, workers, message_bytes))
    for note in [*notes(by_label.values()), *reasons]:
        out.print(note, markup=False, highlight=False, soft_wrap=True)
    if path is not None:
        out.print(f"wrote {path}", markup=False, highlight=False, soft_wrap=True)
    return 0


def _properties_of(
    chosen: dict[str, Topology], workers: int, edge_bytes: int
) -> tuple[dict[str, Properties | None], list[str]]:
    """Return each topology's properties, or None if it is invalid, and why each is invalid.

    Raises:
        UsageError: If no topology is valid for this number of workers, or memory runs out.
    """
    by_label: dict[str, Properties | None] = {}
    reasons: list[str] = []
    for label, topology in chosen.items():
        try:
            _require_few_edges(topology, workers, edge_bytes)
            by_label[label] = properties(topology, workers)
        except MemoryError:
            raise UsageError(f"{label} ran out of memory; lower --workers from {workers}") from None
        except ValueError as error:
            by_label[label] = None
            reasons.append(f"{label}: {one_line(error)}")
    if not any(by_label.values()):
        raise UsageError("; ".join(reasons).removeprefix(f"{next(iter(chosen))}: "))
    return by_label, reasons


def _require_few_edges(topology: Topology, workers: int, edge_bytes: int) -> None:
    """Raise ValueError if the graph has too many edges, estimated without building it."""
    available = memory_available()
    limit = min(MAX_EDGES, available / edge_bytes)
    if workers * workers > limit:  # Otherwise even the complete graph is small enough.
        topology.require_size(workers)
        # Take the smaller degree of the first and last worker, because one may be a star's hub.
        degree = min(len(topology.out_neighbors(rank, workers, 0)) for rank in (0, workers - 1))
        edges = workers * degree
        if edges > MAX_EDGES:
            raise ValueError(f"{edges:,} edges exceed the limit of {MAX_EDGES:,}; lower --workers")
        if edges > limit:
            raise ValueError(
                f"{edges:,} edges need at least {edges * edge_bytes / 1e9:.2f} GB of memory, but "
                f"{available / 1e9:.2f} GB is available; lower --workers"
            )


def _default_names() -> list[str]:
    """Return the names of the topologies whose settings all have defaults."""
    return [
        name
        for name, cls in TOPOLOGIES.items()
        if not any(
            field.default is MISSING and field.default_factory is MISSING
            for field in fields(cls)  # pyright: ignore[reportArgumentType]
        )
    ]
