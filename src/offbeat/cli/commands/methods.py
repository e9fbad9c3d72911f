"""`offbeat methods`: list the methods in a table, or describe those that are named."""

from __future__ import annotations

import dataclasses
import inspect
import os
from collections.abc import Mapping, Sequence

from rich.table import Table

from ...core.method import Method
from ...methods import METHODS
from ...methods.elastic import supports_min_workers
from ...testing.traffic import models_sent
from ...util.citation import citations
from ...util.labels import label
from ...util.progress import counting_progress
from ..errors import usage_errors
from ..output import console
from ..parsers import add_names, command_parser, parse_command
from ..spec import build_from_spec

FAMILIES = list(dict.fromkeys(method.family for method in METHODS.values()))

EXAMPLE_WORKERS = 4
"""The number of workers for which staleness and traffic are shown."""
WIDE_TERMINAL = 124
"""The terminal width from which the table includes roles and paper titles."""
LEGEND = f"""\
Synchronous: all workers take the same number of steps.
Stale: maximum staleness of an applied gradient, in steps, with {EXAMPLE_WORKERS} workers.
Tolerant: training continues when a worker fails; opt-in requires min_workers.
All values are for the default settings."""
SENT_LEGEND = "Sent: total traffic per gradient, as a multiple of the model size."


def methods(options: Sequence[str]) -> int:
    """Run `offbeat methods` and return its exit code."""
    parser = command_parser("methods")
    add_names(
        parser,
        "names",
        'Methods to describe, such as ADPSGD or "LocalSGD(local_steps=16)". By default, '
        "lists all methods.",
    )
    parser.add_argument(
        "--sent", action="store_true", help="Simulate each method and add its traffic to the table."
    )
    parsed = parse_command(parser, options)
    if named_methods := [build_from_spec(text, Method) for text in parsed.names]:
        print("\n\n".join(map(describe_method, named_methods)))
        return 0
    out = console()
    wide = out.width >= WIDE_TERMINAL
    sent = measure_traffic() if parsed.sent else None
    out.print(methods_table(wide, sent))
    out.print(f"\n{LEGEND}")
    if sent is not None:
        out.print(SENT_LEGEND)
    if not wide:
        out.print("See `offbeat methods NAME` for roles and `offbeat cite` for paper titles.")
    return 0


def measure_traffic() -> dict[str, float]:
    """Simulate each method, and return its traffic per gradient, in model sizes."""
    sent = dict[str, float]()
    with counting_progress("simulating", len(METHODS), "method") as advance:
        for name, method in METHODS.items():
            sent[name] = models_sent(method(), EXAMPLE_WORKERS)
            advance(name)
    return sent


def methods_table(wide: bool, sent: Mapping[str, float] | None = None) -> Table:
    """Return a table of all built-in methods, grouped by family.

    Args:
        wide: Whether to include roles and paper titles.
        sent: Each method's traffic per gradient, in model sizes. None omits that column.
    """
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    table.add_column("method", no_wrap=True)
    if wide:
        table.add_column("roles", no_wrap=True)
    table.add_column("synchronous" if wide else "sync", no_wrap=True)
    table.add_column("stale", justify="right")
    table.add_column("fault tolerant" if wide else "tolerant", no_wrap=True)
    if sent is not None:
        table.add_column("sent", justify="right")
    table.add_column("paper", overflow="fold")
    family = None
    for method in sorted(METHODS.values(), key=lambda m: FAMILIES.index(m.family)):
        if method.family != family:
            family = method.family
            table.add_row()
            table.add_row(f"[italic]{family}[/italic]")
        papers = [f"{c.short}, {c.title}" if wide else c.short for c in citations(method)]
        roles = _roles(method())
        table.add_row(
            method.__name__,
            *[roles] if wide else [],
            "yes" if method.synchronous else "no",
            _staleness(method()),
            "yes" if method.survives_loss else "opt-in" if supports_min_workers(method()) else "no",
            *[] if sent is None else [f"{sent[method.__name__]:.3g}"],
            "; ".join(papers),
        )
    return table


def describe_method(method: Method) -> str:
    """Describe a method: its docstring, properties, settings and source file."""
    cls = type(method)
    with usage_errors():
        sent = models_sent(method, EXAMPLE_WORKERS)
    bound = method.staleness_bound(EXAMPLE_WORKERS)
    settings = {f.name: label(getattr(method, f.name)) for f in dataclasses.fields(method)}
    if getattr(method, "min_workers", 0) is None:  # Hide `min_workers` unless it is set.
        settings.pop("min_workers", None)
    facts = {
        "roles": _roles(method),
        "synchronous": "yes" if method.synchronous else "no",
        "sent": f"{sent:.3g} models per gradient, with {EXAMPLE_WORKERS} workers",
        "stale": "unbounded" if bound is None else f"at most {bound} steps",
        "failures": "tolerates worker failure" if method.survives_loss else "not fault tolerant",
        "settings": ", ".join(f"{name}={value}" for name, value in settings.items()) or "none",
        "file": inspect.getfile(cls).removeprefix(os.getcwd() + os.sep),
    }
    if supports_min_workers(method) and not method.survives_loss:
        facts["failures"] += " unless min_workers is set"
    lines = [f"{name:<12} {text}" for name, text in facts.items()]
    heading = f"{cls.__name__}, {method.family}\n\n{inspect.getdoc(cls) or ''}".strip()
    return "\n".join([heading, "", *lines])


def _staleness(method: Method) -> str:
    bound = method.staleness_bound(EXAMPLE_WORKERS)
    return "any" if bound is None else str(bound)


def _roles(method: Method) -> str:
    """List the loops that a method runs: the worker's, its background methods and a server's."""
    server = ["server"] if method.server_count else []
    return ", ".join(["worker", *method.background, *server])
