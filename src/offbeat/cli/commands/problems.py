"""`offbeat problems`"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, get_args, get_type_hints

import torch
from rich.table import Table

from ...problems import PROBLEMS, Problem
from ...problems.tasks.common import VARIES
from ...report.columns import Column, fitted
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
    lines: list[tuple[str, ...]] = []
    for name, made in PROBLEMS.items():
        about = made.summary
        assert about is not None
        if about.classes == VARIES:
            local, rows = "-", [(network, "-") for network in network_names(made) or ["-"]]
        else:
            problem = made()
            local = "yes" if problem.available() else "no"
            rows = [(network, f"{size:,}") for network, size in networks(problem)]
        lines.append(
            (
                name,
                about.samples,
                about.inputs,
                about.classes,
                local,
                about.source,
                "\n".join(network for network, _ in rows),
                "\n".join(size for _, size in rows),
            )
        )
    head, *columns = (
        Column(title=title, cells=cells, justify="right" if title == "parameters" else "left")
        for title, cells in zip(titles, zip(*lines, strict=True), strict=True)
    )
    return fitted([head], columns, width)


def networks(problem: Any) -> list[tuple[str, int]]:
    """Return the name and parameter count of each of a problem's networks, the default first.

    If the problem has only one network, its name is "-".
    """
    if not (ordered := network_names(type(problem))):
        return [("-", parameters(problem))]
    return [(name, parameters(dataclasses.replace(problem, network=name))) for name in ordered]


def network_names(problem: type) -> list[str]:
    """Return the choices for a problem's `network` field, starting with the default."""
    if (default := getattr(problem, "network", None)) is None:
        return []
    named: tuple[str, ...] = get_args(get_type_hints(problem)["network"])
    return [default, *(name for name in named if name != default)]


def parameters(problem: Problem) -> int:
    """Return the number of parameters of the problem's model."""
    with torch.random.fork_rng(devices=[]):
        return sum(parameter.numel() for parameter in problem.model().parameters())
