"""A run's directory, whose version is in run.json. A step gets a `SavedRun`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from safetensors.torch import load_file

from ..util.credentials import hide_credentials, hide_in_command
from ..util.version import __version__
from .format import FORMAT_KEY, Format

_DECLARATIONS = {
    "SGD": ["_never_communicates"],
    "ElasticAveragingSGD": ["_sends_after_updates"],
    "DecoupledDiLoCo": ["_sends_after_updates"],
    "HierarchicalLocalSGD": ["_averages_in_groups"],
    "SlowMo": ["_wraps_inner"],
}
"""The flags that each method had up to release 0.15, whose runs did not record them."""


@dataclass(frozen=True)
class SavedRun:
    """What was read from a run's directory.

    Args:
        record: the contents of run.json.
        config: the settings in experiment.yaml, which `configs` has already upgraded.
        metrics: the evaluations. For a sweep's table, there is only a part of the last one.
    """

    folder: Path
    record: dict[str, Any]
    config: dict[str, Any]
    metrics: list[dict[str, float]]


def is_from_other_release(record: Mapping[str, Any]) -> bool:
    """Return whether another release wrote a run.json. The format tells development versions."""
    release = dict(record.get("versions") or {}).get("offbeat")
    return release != __version__ or record.get(FORMAT_KEY) != RUN.version


def predates_widening(record: Mapping[str, Any]) -> bool:
    """Return whether a run.json is of 0.21 or earlier, whose training loss could have 16 bits."""
    return record.get(FORMAT_KEY, 1) < 4


def _complete(run: SavedRun) -> None:
    """Releases up to 0.19 added fields without raising the version, so any of them may be there."""
    record = run.record
    for name in ("versions", "higher_is_better", "description"):
        record[name] = dict(record.get(name) or {})
    record.setdefault("inputs", None)
    record.setdefault("fused_conv", False)
    record.setdefault("proof_failure", None)
    record["description"].setdefault("declarations", _DECLARATIONS.get(_method_name(run), []))
    if not record.pop("records_penalty", False):
        for row in run.metrics:
            _add_gap(run.config["problem"], row)
    if run.config.get("evaluate_on") == "training" and "dtype" not in record:
        record["dtype"] = _dtype_of_script(run.folder / "model.safetensors")


def _hide_credentials(run: SavedRun) -> None:
    """Up to release 0.21, some were in the settings, a script's arguments and text on those."""
    run.record.update(hide_credentials(run.record))
    problem = run.config.get("problem")
    if isinstance(problem, dict):
        for key in problem.keys() & {"script", "arguments"}:
            problem[key] = " ".join(hide_in_command(str(problem[key]).split(" ")))
    run.config.update(hide_credentials(run.config))


def _method_name(run: SavedRun) -> str:
    method = run.config["method"]
    path = method["class_path"] if isinstance(method, dict) else method
    label = run.record["description"].get("label", str(path).rpartition(".")[2])
    return str(label).partition("(")[0]


def _add_gap(problem: Any, row: dict[str, float]) -> None:
    """Up to release 0.15, `train_loss` included a penalty that the run did not record."""
    if "generalization_gap" in row:
        return
    arguments = problem.get("init_args", {}) if isinstance(problem, dict) else {}
    # Only `Supervised` applies a penalty, which is saved as a name, a `repr` or a class.
    if "model_factory" in arguments and isinstance(arguments.get("penalty"), str | dict):
        row["generalization_gap"] = math.nan
    elif "training_penalty" in row:  # It is the user's own metric, and must not be subtracted.
        row["generalization_gap"] = row["loss"] - row["train_loss"]


def _dtype_of_script(model: Path) -> str:
    """The first jobs of scripts stored their dtype as an empty tensor."""
    return str(load_file(model)["none"].dtype) if model.exists() else "torch.float32"


RUN = Format(version=4, steps={2: _complete, 4: _hide_credentials})
