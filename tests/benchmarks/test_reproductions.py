"""The reproductions run only the unfinished rows of their tables."""

import pytest

from benchmarks.reproductions import relaysum, tables

pytestmark = pytest.mark.slow


def test_relaysum_reproduction_fills_only_empty_rows_with_the_published_step_counts(tmp_path):
    table = tmp_path / "table.csv"
    table.write_text(
        "topology,workers,lr,ours,cpu_seconds\n"
        "chain,6,0.78125,,\n"
        "chain,12,0.83984375,kept,1\n"
        "tree,6,0.8984375,,\n"
    )
    tables.fill(table, relaysum.run, tmp_path / "runs")
    assert [row["ours"] for row in tables.read(table)] == ["23", "kept", "15"]
