"""Tell the settings that the user varied from those that were tuned."""

from __future__ import annotations

from collections.abc import Sequence

from ...compare import Entry
from ...experiments.naming import LR_SETTING, without_replaced
from ...util.labels import label

Values = dict[str, str]
"""The values of settings as text, by their dotted names."""


def settings_of_entries(entries: Sequence[Entry]) -> list[tuple[Values, Values]]:
    """Return each entry's varied settings, which include the method, and its tuned ones."""
    found: list[tuple[Values, Values]] = []
    for entry in entries:
        # Without trials or `varied`, the settings are those that were passed to `compare_runs`.
        names = entry.tuned if entry.varied else {}
        names = dict(entry.trials[0].settings) if entry.trials else names
        varied = {name: text for name, text in entry.varying.items() if name not in names}
        tuned = {name: text for name, text in entry.varying.items() if name in names}
        method = without_replaced("method", entry.label, entry.varying)
        found.append(({"method": method, **varied}, tuned))
    # A learning rate belongs to its row, unless nothing else tells two untuned rows apart.
    has_twins = len({repr(varied) for varied, _ in found}) < len(found)
    for entry, (varied, tuned) in zip(entries, found, strict=True):
        if entry.trials or has_twins:
            (tuned if entry.trials else varied)[LR_SETTING] = label(entry.rate)
    return found
