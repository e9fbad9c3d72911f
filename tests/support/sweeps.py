"""Sweep results with chosen numbers, which need no training."""

import itertools

from offbeat.sweep import Row, Rows


def made_up_sweep(over, fields):
    """Return a row for each combination. `fields` maps its values to the fields of that row."""
    return Rows(
        Row(
            cell=str(values),
            values=dict(zip(over, map(str, values), strict=True)),
            **fields(*values),
        )
        for values in itertools.product(*over.values())
    )
