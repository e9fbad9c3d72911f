"""A sweep's legend gives units to values that were swept as plain numbers."""

import pytest
from matplotlib.figure import Figure

import offbeat
from offbeat.sweep import Row, Rows


@pytest.mark.parametrize("name", ["latency 2 s", "latency 2", "cluster.latency=2"])
def test_series_have_units_and_can_be_renamed_without_them(name):
    cells = [{"delay": d, "cluster.latency": s} for d in "01" for s in ("0.05", "2")]
    rows = Rows(Row(cell=str(values), values=values, accuracy=0.5, loss=1) for values in cells)
    offbeat.plot(rows, labels={name: "far"}, ax=(axes := Figure().add_subplot()))
    assert axes.get_legend_handles_labels()[1] == ["latency 50 ms", "far"]
