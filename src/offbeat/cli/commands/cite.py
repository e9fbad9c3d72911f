"""`offbeat cite NAME...`: print the papers that the docstrings of these classes refer to."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Sequence

from ... import compression, optim, schedule
from ...methods import METHODS
from ...methods.names import class_name_of
from ...problems import PROBLEMS
from ...topology import TOPOLOGIES
from ...util.call_syntax import did_you_mean
from ...util.citation import citations
from ...util.userfile import import_path, is_reference
from ..errors import UsageError, usage_errors
from ..parsers import add_names, command_parser, parse_command

OTHER_CITED_CLASSES: dict[str, type] = {
    name: member
    for module in (optim, compression, schedule)
    for name, member in vars(module).items()
    if inspect.isclass(member) and citations(member)
}
"""The optimizers, compressors and schedules that cite a paper."""


def cite(options: Sequence[str]) -> int:
    """Run `offbeat cite` and return its exit code."""
    parser = command_parser("cite")
    add_names(
        parser,
        "names",
        "Names to cite, such as ADPSGD or my_file.py:MyMethod. Defaults to all methods.",
    )
    parser.add_argument("--bibtex", action="store_true", help="Print BibTeX entries.")
    parsed = parse_command(parser, options)
    names: list[str] = parsed.names or list(METHODS)
    papers = {name: citations(_class_named(name)) for name in names}
    if parsed.bibtex:
        entries = {c.key: c.bibtex() for cited in papers.values() for c in cited}
        print("\n\n".join(entries.values()))
        return 0
    width = max(map(len, names))
    for name in names:
        lines = [str(citation) for citation in papers[name]] or ["no paper"]
        for k, line in enumerate(lines):
            print(f"{name if k == 0 else '':<{width}}  {line}")
    return 0


def _class_named(name: str) -> type:
    """Return the built-in class with this name, or the one that `my_file.py:Name` refers to."""
    if is_reference(name):
        with usage_errors():
            module, _, attribute = import_path(name).rpartition(".")
        return getattr(importlib.import_module(module), attribute)
    known: dict[str, type] = {**METHODS, **TOPOLOGIES, **PROBLEMS, **OTHER_CITED_CLASSES}
    name = name if name in known else class_name_of(name)
    if name not in known:
        choices = f"; choose from {', '.join(known)}"
        raise UsageError(f"cannot cite unknown name {name}{did_you_mean(name, known, choices)}")
    return known[name]
