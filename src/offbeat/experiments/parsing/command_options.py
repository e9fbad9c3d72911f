"""Turn the keys of a config file that are not experiment settings into command-line options."""

from __future__ import annotations

import argparse
import dataclasses
import os
from collections.abc import Sequence
from typing import Any

from jsonargparse import ArgumentParser

from ..experiment import Experiment
from .argparse_private import actions_of
from .classes import SettingError
from .config_file import Config, inline, with_settings
from .options import similar_options

FIELDS = tuple(field.name for field in dataclasses.fields(Experiment))

COMMAND_DEFAULTS: Config = {
    **dict.fromkeys(("out", "log", "join", "slots", "secret", "tls", "nodes")),
    **dict.fromkeys(("checkpoint", "resume")),
    "plots": False,
    "take_part": False,
    "patience": 120.0,
    "rsh": "ssh",
}
"""What `offbeat run --print_config` prints for unused options. Any command accepts these values."""


def expand_configs(
    parser: ArgumentParser, options: Sequence[str], ignored: Sequence[str] = ()
) -> list[str]:
    """Return equivalent options whose config files contain only experiment settings.

    `checkpoint: 60` becomes `--checkpoint=60`, unless the command line or a later file sets it.
    Keys in `ignored` are left for the caller.

    Raises:
        ValueError: If a file has a key that is not an option of this command.
    """
    actions = {
        action.dest: action
        for action in actions_of(parser)
        if action.option_strings and action.dest not in ("help", "config", "print_config")
    }
    values: Config = {}
    result: list[str] = []
    for text, settings in with_settings(options):
        if settings is None:
            result.append(text)
            continue
        own = [key for key in settings if key not in (*FIELDS, "workers", *ignored)]
        for key in own:
            value = settings.pop(key)
            if key in actions:
                values[key] = value
            elif key not in COMMAND_DEFAULTS or value not in (None, COMMAND_DEFAULTS[key]):
                source = "config text" if text.startswith("{") else f"config file {text}"
                hint = similar_options(parser, key, prefix="")
                hint = "; remove it, or use `offbeat run`" if key in COMMAND_DEFAULTS else hint
                raise SettingError(f"{source}: `{parser.prog}` has no option {key}{hint}")
        # A pipe can be read only once.
        result += ["--config", text if os.path.isfile(text) and not own else inline(settings)]
    given = {option.partition("=")[0] for option in options}
    unset = [key for key in values if given.isdisjoint(actions[key].option_strings)]
    return [*(word for key in unset for word in _words(actions[key], values[key])), *result]


def _words(action: argparse.Action, value: Any) -> list[str]:
    option = action.option_strings[0]
    if value is None:
        return []
    if action.nargs == 0:
        if not isinstance(value, bool):
            raise ValueError(f"{action.dest} must be true or false, not {value!r}")
        return [option] if value else []
    if isinstance(action.default, list):  # The option is repeatable.
        if isinstance(value, dict):
            value = [f"{key}={_text(item)}" for key, item in value.items()]
        items = value if isinstance(value, list) else [value]
        return [f"{option}={_text(item)}" for item in items]
    if isinstance(value, bool | dict) and not isinstance(action.default, bool):
        raise ValueError(f"{action.dest} cannot be {_text(value)}; see {option} in --help")
    return [f"{option}={_text(value)}"]


def _text(value: Any) -> str:
    if isinstance(value, list):
        return ",".join(f"[{_text(v)}]" if isinstance(v, list) else _text(v) for v in value)
    if isinstance(value, dict):
        return inline(value)
    return (
        "null" if value is None else str(value).lower() if isinstance(value, bool) else str(value)
    )
