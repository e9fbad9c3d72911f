"""Read the file of an `EdgeList` topology: a table with one edge per row."""

from __future__ import annotations

import re
from pathlib import Path

from ..textio.tables import parse_table, without_comments
from ..textio.text import DataError, read_text


def read_edges(path: Path) -> tuple[tuple[int, int], ...]:
    """Return the (source, target) ranks in a file, or raise DataError with the invalid line."""
    text = re.sub(r"\{.*\}", "", read_text(path, "edge list"))  # Drop networkx attributes.
    # Treat lines that start with % as comments too.
    text = without_comments(re.sub(r"(?m)^([ \t]*)%", r"\1#", text))
    # The file may begin with the number of nodes on a line of its own.
    node_count = re.match(r"\s*(\d+)[ \t,;]*(?=[\r\n])", text)
    if node_count:
        text = text[: node_count.start(1)] + text[node_count.end() :]
    # Files typed by hand mix separators, so turn them into spaces. Leave a CSV file from pandas
    # alone, because its header ",0,1" begins with an empty name.
    if re.fullmatch(r"[\d,\s]*", text) and not text.startswith(",0,1\n"):
        text = re.sub(r"[,\t]", " ", text)
    table = parse_table(text, str(path))
    if not len(table):
        raise DataError(f"edge list {path} has no edges: expected lines such as `0 1`")
    source, target = table.find("source", "src", "from"), table.find("target", "dst", "to")
    if source is None or target is None:
        columns = [k for k, name in enumerate(table.names) if name]
        if len(columns) != 2:
            raise table.error(
                0, "expected two ranks such as `0 1`, or columns named source and target"
            )
        source, target = columns
    edges = list(zip(table.numbers(source).tolist(), table.numbers(target).tolist(), strict=True))
    for row, (i, j) in enumerate(edges):
        if min(i, j) < 0 or i % 1 or j % 1:
            raise table.error(row, f"expected two ranks such as `0 1`, got {i:g} and {j:g}")
        if node_count and max(i, j) >= int(node_count[1]):
            reason = f"rank {max(i, j):g} does not fit the node count {node_count[1]} at the start"
            raise table.error(row, f"{reason}; ranks begin at 0")
    return tuple((int(i), int(j)) for i, j in edges)
