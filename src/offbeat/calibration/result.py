"""The result of a calibration and its YAML file."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..cluster import Cluster
from ..experiments.serialization import to_config
from ..textio import yaml12
from ..util.files import write_text


@dataclass(frozen=True, kw_only=True)
class Calibration:
    """Measured cluster settings.

    Args:
        settings: the arguments of `Cluster` that the measurements determine.
        source: what was measured, in one sentence.
        notes: limitations of the result, one sentence each.
    """

    settings: Mapping[str, Any]
    source: str
    notes: Sequence[str] = ()

    @property
    def cluster(self) -> Cluster:
        """The cluster, with defaults for the settings that were not measured."""
        return Cluster(**self.settings)

    def save(self, path: Path | str) -> None:
        """Write a YAML file for `--cluster` or `--config`, with the notes as comments."""
        remarks = [self.source, "Units are seconds and bytes per second.", *self.notes]
        text = "".join(f"# {line}\n" for remark in remarks for line in textwrap.wrap(remark, 98))
        config = _rounded(to_config(self.settings))
        shapes = config.pop("shapes", None)
        text += yaml12.dump({"cluster": config}, default_flow_style=None)
        if shapes:  # Block style would take a line per tensor.
            text += "  shapes:\n"
            text += textwrap.indent(yaml12.dump(shapes, default_flow_style=True), "    ")
        write_text(Path(path), text)


def _rounded(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _rounded(item) for key, item in value.items()}
    return float(f"{value:.4g}") if isinstance(value, float) else value
