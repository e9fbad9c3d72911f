"""Config and cluster files, and the experiments that runs, checkpoints and manifests save.

A step gets the settings, with dotted keys nested. In a manifest they may lack the problem.
"""

from __future__ import annotations

from typing import Any

from .format import FORMAT_KEY, Format
from .text import add_encoding

Config = dict[str, Any]

_ALWAYS_SAVED = {
    *("method", "cluster", "optimizer", "budget", "schedule", "partition", "seed"),
    *("evaluate_every", "evaluate_on", "evaluator", "threads", "device", "inject"),
}
_DIRICHLET = "offbeat.problems.partition.Dirichlet"


def is_saved(settings: Config) -> bool:
    """Return whether offbeat wrote these settings. A user's file does not list all defaults."""
    return settings.keys() >= _ALWAYS_SAVED


def pop_config_version(settings: Config, source: object) -> int:
    """Remove a file's version and return it. A user's file without one has today's."""
    if FORMAT_KEY in settings or is_saved(settings):
        return CONFIG.pop_version(settings, source)
    return CONFIG.version


def has_data_version_1(settings: Config) -> bool:
    """Return whether a file's problem keeps the split of release 0.2.0, which no config states.

    A step cannot write it out: only running a user's function shows whether it returns a problem
    with a data version. A saved `CSV` or `ImageFolder` also lists a rarely typed setting.
    """
    if "data_version" in settings or "problem" not in settings or not is_saved(settings):
        return False
    problem = settings["problem"]
    selected = problem if isinstance(problem, dict) else {"class_path": problem}
    name = str(selected.get("class_path")).rpartition(".")[2]
    marker = {"CSV": "delimiter", "ImageFolder": "evaluated"}.get(name)
    return marker is None or marker in selected.get("init_args", {})


def _write_out_defaults(settings: Config) -> None:
    """Releases up to 0.13 counted begun gradients, and those up to 0.19 omitted that value.

    Up to release 0.19, all-reduce did not overlap by default.
    """
    if not is_saved(settings):
        return
    if isinstance(settings["budget"], dict):
        settings["budget"].setdefault("counts", "begun")
    if isinstance(settings["cluster"], dict):
        settings["cluster"].setdefault("backward", 0.0)
    _convert_switches(settings)


def _convert_switches(settings: Config) -> None:
    """Up to release 0.19, a switch took any text as true, even "False", and saved that text."""
    path = str(settings.get("class_path", "offbeat."))
    if not path.startswith(("offbeat.", "torch.optim.")) or path.endswith(".CSV"):
        return  # Such text may be meant as text, or name a column.
    for name, value in settings.items():
        if isinstance(value, dict):
            _convert_switches(value)
        elif isinstance(value, str) and value.lower() in ("true", "false", "yes", "no"):
            settings[name] = True


def _write_out_encoding(settings: Config) -> None:
    """Releases up to 0.19 detected the encoding, and those up to 0.20 trained on NULs."""
    if is_saved(settings):
        add_encoding(settings)


def _write_out_balancing(settings: Config) -> None:
    """In release 0.21, a balanced `Dirichlet` partition filled its shards in turn."""
    partition = settings.get("partition")
    if isinstance(partition, dict) and partition.get("class_path") == _DIRICHLET:
        arguments = partition.get("init_args")
        if isinstance(arguments, dict) and arguments.get("balanced"):
            arguments.setdefault("in_turn", True)


def _write_out_evaluation_rule(settings: Config) -> None:
    """Releases up to 0.21 evaluated all workers at one moment, whichever step each had reached."""
    if is_saved(settings):  # The output of --print_config has no format, but has this setting.
        settings.setdefault("evaluate_in_step", False)


def _write_out_rules(settings: Config) -> None:
    _write_out_balancing(settings)
    _write_out_evaluation_rule(settings)


CONFIG = Format(
    version=4, steps={2: _write_out_defaults, 3: _write_out_encoding, 4: _write_out_rules}
)
