"""Read a command line and its config files into `Arguments`, without validating the values.

A command inspects the result, for example for `--resume`, and then passes it to `config.resolve`.
*Settings* are fields of `Experiment`. A command's *own options*, such as `--out`, are all others.
"""

from __future__ import annotations

import argparse
import dataclasses
import math
import os
from collections.abc import Sequence
from typing import Any

from jsonargparse import ArgumentParser

from ...textio import yaml12
from ...util.notices import say
from ..config_diff import settings as flat_settings
from ..experiment import Experiment
from .argparse_private import actions_of, options_of
from .assignments import Assignment
from .classes import SettingError
from .config_file import Config, read_config_option
from .options import read_options, similar_options

EXPERIMENT_FIELDS = tuple(f.name for f in dataclasses.fields(Experiment) if f.name[0] != "_")

COMMAND_DEFAULTS: Config = {
    **dict.fromkeys(("out", "log", "join", "slots", "secret", "tls", "nodes")),
    **dict.fromkeys(("checkpoint", "resume")),
    "plots": False,
    "take_part": False,
    "patience": 120.0,
    "rsh": "ssh",
}
"""The defaults that `offbeat run --print_config` prints. Any command accepts them in a file."""
_SWEEP_OPTIONS = (
    *("over", "out", "real", "light", "rows", "columns", "stable", "margin"),
    *("jobs", "early_stopping", "no_replicas", "backend"),
    *("ray_address", "cpus_per_cell", "gpus_per_cell", "ray_working_dir"),
)


@dataclasses.dataclass(frozen=True)
class Arguments:
    """The experiment settings of each config file, and the options that override them, in order.

    A command's own option in a file, such as `checkpoint: 60`, is one of the `options`.
    """

    files: Sequence[Config] = ()
    options: Sequence[Assignment] = ()
    paths: Sequence[str | None] = ()
    """The path of each file, or None if reading it again would not give the same settings."""

    @property
    def given(self) -> set[str]:
        """The first components of the names that the files and options set."""
        names = [*(name for file in self.files for name in file), *dict(self.options)]
        return {name.partition(".")[0] for name in names}

    def value(self, name: str) -> Any:
        """Return the last value of an option, not yet validated, or None if it is not given."""
        return {key.replace(".init_args", ""): value for key, value in self.options}.get(name)

    def sets(self, name: str) -> bool:
        """Return whether an option sets `name`, or a part of it such as `name.samples`."""
        return any(f"{key}.".startswith(f"{name}.") for key, _ in self.options)

    @property
    def sets_device(self) -> bool:
        """Whether an option or a file sets the device."""
        return self.sets("device") or any("device" in file for file in self.files)

    @property
    def sets_gradient_time(self) -> bool:
        """Whether an option or a file sets `cluster.compute.seconds`, also within a call."""
        options = (
            f"{key}={value}" for key, value in self.options if key.startswith("cluster.compute")
        )
        in_files = any("cluster.compute.seconds" in flat_settings(file) for file in self.files)
        return in_files or any("seconds" in text for text in options)

    def without(self, *names: str) -> Arguments:
        """Return a copy without these options."""
        return dataclasses.replace(self, options=[o for o in self.options if o[0] not in names])


def read_arguments(
    parser: ArgumentParser, words: Sequence[str], ignored: Sequence[str] = ()
) -> Arguments:
    """Read a command line and its config files, which may also set the keys in `ignored`.

    Raises:
        ValueError: If a file cannot be read, or an option is unknown or lacks its value.
    """
    command_line = Arguments(options=read_options(parser, words))
    files, paths = list[Config](), list[str | None]()
    from_files = dict[argparse.Action, Any]()  # The command's own options that the files set.
    for text in (text for name, text in command_line.options if name == "config"):
        source, settings = read_config_option(text)
        is_sweep = "--over" not in options_of(parser) and drop_sweep_options(settings, source)
        command_options = take_options(parser, settings, source, ignored)
        from_files |= command_options
        files.append(settings)
        # Keep the path for `--nodes` to forward, but not that of a pipe, which can be read only
        # once, or of a file that also sets a command's own options.
        paths.append(text if os.path.isfile(text) and not (command_options or is_sweep) else None)
    # An option on the command line replaces that of a file, even if it is repeatable.
    kept = (action for action in from_files if not command_line.sets(action.dest))
    options = [
        (action.dest, value) for action in kept for value in _values(action, from_files[action])
    ]
    return Arguments(files, [*options, *command_line.options], paths).without("config")


def drop_sweep_options(settings: Config, source: object) -> bool:
    """Reduce a sweep's config to its experiment, with a notice. Return whether it was one."""
    if not settings.get("over") or "methods" in settings:  # A comparison has `over` too.
        return False
    for key in _SWEEP_OPTIONS:
        settings.pop(key, None)
    say(
        f"{source} describes a sweep; ignoring over, out and the other options of `offbeat sweep`, "
        "which leaves one run with its settings"
    )
    return True


def take_options(
    parser: ArgumentParser, settings: Config, source: str, ignored: Sequence[str] = ()
) -> dict[argparse.Action, Any]:
    """Remove the command's own options from a file's settings, and return their values.

    Raises:
        SettingError: If a key is neither a setting, an option nor in `ignored`.
    """
    actions = {
        action.dest: action
        for action in actions_of(parser)
        if action.option_strings and action.dest not in ("help", "config", "print_config")
    }
    taken: dict[argparse.Action, Any] = {}
    for key in [key for key in settings if key not in (*EXPERIMENT_FIELDS, "workers", *ignored)]:
        value = settings.pop(key)
        if key in actions:
            taken[actions[key]] = value
        # Ignore an option of `offbeat run` that has its default, and reject any other key.
        elif key not in COMMAND_DEFAULTS or value not in (None, COMMAND_DEFAULTS[key]):
            hint = similar_options(parser, key, prefix="")
            hint = "; remove it, or use `offbeat run`" if key in COMMAND_DEFAULTS else hint
            raise SettingError(f"{source}: `{parser.prog}` has no option {key}{hint}")
    return taken


def _values(action: argparse.Action, value: Any) -> list[Any]:
    """Return the values that `read_options` would give for an option that a file sets."""
    if value is None:
        return []
    if action.nargs == 0:  # The option is a flag.
        if not isinstance(value, bool):
            raise ValueError(f"{action.dest} must be true or false, not {value!r:.200}")
        return [True] if value else []
    if isinstance(action.default, list):  # The option is repeatable.
        if isinstance(value, dict):  # `over: {seed: [0, 1]}` means `--over seed=0,1`.
            return [f"{key}={option_text(item)}" for key, item in value.items()]
        return [option_text(item) for item in (value if isinstance(value, list) else [value])]
    if isinstance(value, bool | dict) and not isinstance(action.default, bool):
        option = action.option_strings[0]
        raise ValueError(f"{action.dest} cannot be {option_text(value)}; see {option} in --help")
    return [option_text(value)]


def option_text(value: Any) -> str:
    """Return a value as it is typed on a command line, such as `0,1` or `{workers: 2}`."""
    if isinstance(value, list):
        items = (f"[{option_text(v)}]" if isinstance(v, list) else option_text(v) for v in value)
        return ",".join(items)
    if isinstance(value, dict):
        return yaml12.dump(value, default_flow_style=True, width=math.inf).strip()
    if value is None:
        return "null"
    return str(value).lower() if isinstance(value, bool) else str(value)
