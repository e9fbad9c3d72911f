"""Read the file of an `EdgeList` topology: a table with one edge per row."""

from __future__ import annotations

import re
from pathlib import Path

from ..textio.tables import Table, parse_table, without_comments
from ..textio.text import DataError, read_text
from ..util.notices import say_once

Edges = tuple[tuple[int, int], ...]
_VALUE = re.compile(r'[^\s,;|"]+')


def read_edges(path: Path) -> tuple[Edges, list[str], str]:
    """Return the (source, target) numbers in a file, or raise DataError with the invalid line.

    Named nodes are numbered from 0 in sorted order, and their names are returned too. The last
    value is advice to append to errors about the graph, or "".
    """
    text, attributes = re.subn(r"\{.+\}", "", read_text(path, "edge list").replace("{}", ""))
    # Treat lines that start with % as comments too.
    text = without_comments(re.sub(r"(?m)^([ \t]*)%", r"\1#", text))
    if re.search(r"(?m)^\s*graph\s*\[", text):
        raise DataError(
            f"{path} is a GML file, not an edge list; "
            "load it with Graph.from_networkx(networkx.read_gml(path, label='id'))"
        )
    advice = _advice_on_counts(text)
    try:
        edges, names = _parse_edges(text, path, has_attributes=attributes > 0)
    except DataError as error:
        raise DataError(f"{error}{advice}") from None
    return edges, names, advice


def _advice_on_counts(text: str) -> str:
    """Return advice if the first row counts the nodes and edges below it. It may be an edge too."""
    lines = text.splitlines()
    rows = list(filter(_VALUE.search, lines))
    first, edges = _VALUE.findall(rows[0]) if rows else [], str(len(rows) - 1)
    if first[-1:] != [edges]:  # Most files end here, which saves splitting all of their rows.
        return ""
    nodes = str(len({node for row in rows[1:] for node in _VALUE.findall(row)[:2]}))
    if first in ([nodes, edges], [nodes, nodes, edges]):  # Matrix Market has three.
        return f". If line {lines.index(rows[0]) + 1} counts the nodes and edges, delete it first"
    return ""


def _parse_edges(text: str, path: Path, *, has_attributes: bool) -> tuple[Edges, list[str]]:
    # The file may begin with the number of nodes on a line of its own.
    node_count = re.match(r"\s*(\d+)[ \t,;]*(?=[\r\n])", text)
    if node_count:
        text = text[: node_count.start(1)] + text[node_count.end() :]
    # Files typed by hand mix separators, so turn them into spaces. Leave a CSV file from pandas
    # alone, because its header ",0,1" begins with an empty name.
    if re.fullmatch(r"[\d,\s]*", text) and not re.match(r",0,1(,2)?\n", text):
        text = re.sub(r"[,\t]", " ", text)
    table = parse_table(text, str(path))
    # A first row of node names looks like a header, but its names recur in a connected graph.
    if table.has_header and _header_has_nodes(table):
        table = parse_table(text, str(path), header=False)
    if not len(table):
        raise DataError(f"edge list {path} has no edges: expected lines such as `0 1`")
    columns = _node_columns(table)
    if any(map(table.is_numeric, columns)):
        names = []
        edges = _numbered_edges(table, columns, int(node_count[1]) if node_count else None)
    else:
        edges, names = _named_edges(table, columns)
    if has_attributes or sum(map(bool, table.names)) > 2:
        say_once(
            f"{path.name}: ignoring weights and other attributes, so each row is one unweighted "
            "edge; to set mixing weights, use WeightedGraph"
        )
    return edges, names


def _header_has_nodes(table: Table) -> bool:
    nodes = {node for k in range(len(table.names)) for node in table.cells(k).values if node}
    return len(table.names) == 2 and not nodes.isdisjoint(table.names)


def _node_columns(table: Table) -> list[int]:
    """Return the positions of the source and target columns."""
    source, target = table.find("source", "src", "from"), table.find("target", "dst", "to")
    if source is not None and target is not None:
        return [source, target]
    columns = [k for k, name in enumerate(table.names) if name]
    if len(columns) == 3 and table.is_numeric(columns[2]):
        # A header may show that the third column is a node, as in `id,u,v`.
        name = table.names[columns[2]]
        if name.isdecimal() or re.search(r"(?i)^w$|weight|value|cost|distance", name):
            table.numbers(columns[2])  # A row with only two values may lack a node instead.
            return columns[:2]
    if len(columns) != 2:
        expected = "two nodes and an optional weight, such as `0 1` or `a b 0.5`"
        reason = f"expected {expected}, or columns named source and target"
        if len(columns) > 2 and abs(len(table) - len(columns)) <= 1:  # Square, apart from labels.
            reason += "; for a matrix, use Graph.from_networkx(networkx.from_numpy_array(matrix))"
        raise table.error(0, reason)
    return columns


def _numbered_edges(table: Table, columns: list[int], node_count: int | None) -> Edges:
    sources, targets = (table.numbers(k).tolist() for k in columns)
    edges = list(zip(sources, targets, strict=True))
    first = 0 if 0 in sources + targets else 1
    for row, (i, j) in enumerate(edges):
        if min(i, j) < 0 or i % 1 or j % 1:
            raise table.error(row, f"expected two ranks such as `0 1`, got {i:g} and {j:g}")
        if node_count is not None and max(i, j) >= first + node_count:
            reason = f"rank {max(i, j):g} does not fit the node count {node_count} at the start"
            raise table.error(row, f"{reason}; ranks begin at {first}")
    return tuple((int(i), int(j)) for i, j in edges)


def _named_edges(table: Table, columns: list[int]) -> tuple[Edges, list[str]]:
    sources, targets = (table.text(k) for k in columns)
    edges = list(zip(sources, targets, strict=True))
    for row, edge in enumerate(edges):
        if not all(edge):
            raise table.error(row, f"expected two nodes, got only {''.join(edge)!r:.200}")
    # Pad numbers, so that node2 sorts before node10.
    names = sorted(
        dict.fromkeys(sources + targets),
        key=lambda name: re.sub(r"\d+", lambda digits: digits[0].zfill(20), name),
    )
    listed = ", ".join(names[:8]) + (", ..." if len(names) > 8 else "")
    say_once(f"{Path(table.source).name}: ranks 0 to {len(names) - 1} are {listed}")
    ranks = {name: rank for rank, name in enumerate(names)}
    return tuple((ranks[i], ranks[j]) for i, j in edges), names
