"""`offbeat clusters`: list the presets that `--cluster` accepts."""

from __future__ import annotations

from collections.abc import Sequence

from rich.table import Table

from ...cluster.catalogue import preset_description, preset_names
from ..output import console
from ..parsers import take_no_options


def clusters(options: Sequence[str]) -> int:
    """Run `offbeat clusters` and return its exit code."""
    take_no_options("clusters", options)
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="bold")
    table.add_column("cluster", no_wrap=True)
    table.add_column("description", overflow="fold")
    for name in preset_names():
        table.add_row(name, preset_description(name))
    console().print(table)
    return 0
