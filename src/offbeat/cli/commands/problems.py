"""`offbeat problems`: list the built-in data sets, with their networks and sizes."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, get_args, get_type_hints

import torch
from rich.table import Table

from ...problems import PROBLEMS, Problem
from ...problems.tasks.common import ANY_CLASSES
from ...report.columns import Column, fit_tables
from ..output import console
from ..parsers import take_no_options


def problems(options: Sequence[str]) -> int:
    """Run `offbeat problems` and return its exit code."""
    take_no_options("problems", options)
    out = console()
    for k, table in enumerate(problems_tables(out.width)):
        if k > 0:
            out.print()
        out.print(table)
    return 0


def problems_tables(width: int) -> list[Table]:
    """List the built-in problems with their default settings, in tables that fit `width`."""
    titles = ("problem", "samples", "inputs", "classes", "local", "source")
    titles += ("network", "parameters")
    table_rows: list[tuple[str, ...]] = []
    for name, cls in PROBLEMS.items():
        summary = cls.summary
        assert summary is not None
        if summary.classes == ANY_CLASSES:  # It reads the user's files, so the sizes are unknown.
            available, sizes = "-", [(network, "-") for network in network_names(cls) or ["-"]]
        else:
            problem = cls()
            available = "yes" if problem.available() else "no"
            sizes = [(network, f"{size:,}") for network, size in network_sizes(problem)]
        table_rows.append(
            (
                name,
                summary.samples,
                summary.inputs,
                summary.classes,
                available,
                summary.source,
                "\n".join(network for network, _ in sizes),
                "\n".join(size for _, size in sizes),
            )
        )
    head, *columns = (
        Column(title=title, cells=cells, justify="right" if title == "parameters" else "left")
        for title, cells in zip(titles, zip(*table_rows, strict=True), strict=True)
    )
    return fit_tables([head], columns, width)


def network_sizes(problem: Any) -> list[tuple[str, int]]:
    """Return the name and parameter count of each of a problem's networks, the default first.

    If the problem has only one network, its name is "-".
    """
    if not (names := network_names(type(problem))):
        return [("-", count_parameters(problem))]
    return [(name, count_parameters(dataclasses.replace(problem, network=name))) for name in names]


def network_names(problem: type) -> list[str]:
    """Return the choices for a problem's `network` field, starting with the default."""
    if (default := getattr(problem, "network", None)) is None:
        return []
    choices: tuple[str, ...] = get_args(get_type_hints(problem)["network"])
    return [default, *(name for name in choices if name != default)]


def count_parameters(problem: Problem) -> int:
    """Return the number of parameters of the problem's model."""
    with torch.random.fork_rng(devices=[]):  # Building the model draws random numbers.
        return sum(parameter.numel() for parameter in problem.model().parameters())
