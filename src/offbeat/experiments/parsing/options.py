"""Read a command line into names and values, and those into a parser's namespace.

This replaces `parser.parse_args`, so that offbeat controls how settings merge and how errors read.
The parser still defines the options, their types and their help.
"""

from __future__ import annotations

import argparse
import re
from collections import deque
from collections.abc import Sequence
from typing import Any, Literal, cast

from jsonargparse import ArgumentError, ArgumentParser, Namespace
from torch.optim import SGD
from yaml.representer import RepresenterError

from ...methods import METHODS
from ...util.call_syntax import did_you_mean
from ...util.fields import Default
from .argparse_private import actions_of, options_of, type_hint
from .assignments import Assignment, expand_value
from .classes import SettingError, parameters_of, selectable_base
from .config_file import Config
from .validation import validate_setting

_OPTION_WORD = re.compile(r"--?[^\W\d][^\s=]*(=|$)")
"""Matches `--name` and `--name=value`, but not a negative number."""
_APPEND_ACTION = type(argparse.ArgumentParser().add_argument("--any", action="append"))
"""The class of repeatable options, for which argparse has no public name."""


def read_options(parser: ArgumentParser, words: Sequence[str]) -> list[Assignment]:
    """Return the name and text of each argument, in order. Prints the help and exits if asked.

    Raises:
        SettingError: If an option is unknown or lacks its value.
    """
    end = words.index("--") if "--" in words else len(words)
    if not {"-h", "--help"}.isdisjoint(words[:end]):
        parser.parse_args(["--help"])
    remaining = deque(words[:end])
    options: list[Assignment] = []
    positional: list[str] = []
    while remaining:
        if _OPTION_WORD.match(word := remaining.popleft()):
            options.append(_read_option(parser, word, remaining))
        else:
            positional.append(word)
    positional += words[end + 1 :]
    for action in (each for each in actions_of(parser) if not each.option_strings):
        if action.nargs == "*":
            options.append((action.dest, positional))
            positional = []
        elif positional:
            options.append((action.dest, positional.pop(0)))
        elif action.nargs is None:
            raise SettingError(f"missing required argument: {action.dest}")
    if positional:
        raise SettingError(_unknown_option_message(parser, positional[0]))
    for name, text in options:
        if name.endswith(".help"):
            _print_class_help(parser, name, text, dict(options))
    return options


def _read_option(parser: ArgumentParser, word: str, remaining: deque[str]) -> Assignment:
    """Return the name and value of one option, taking its words from `remaining`."""
    option, equals, text = word.partition("=")
    action = options_of(parser).get(option)
    if action is None and not _is_nested_option(parser, option):
        raise SettingError(_unknown_option_message(parser, option))
    name = action.dest if action else option[2:]
    if name == "config":
        path = text if equals or not remaining else remaining.popleft()
        if not path or path.startswith("--"):
            raise SettingError("--config needs the path of a YAML file")
        return name, path
    if action and action.nargs == "+":  # Accept `--workers 4 16`, `4,16` and `[4,16]`.
        texts = [text] if equals else []
        while not equals and remaining and not _OPTION_WORD.match(remaining[0]):
            texts.append(remaining.popleft())
        if texts:
            return name, [item.strip("[] ") for text in texts for item in text.split(",")]
    if equals or option == "--print_config":
        return name, text
    if action and action.default is False:  # Accept `--flag`, and `--flag true` for a bool.
        has_value = action.nargs != 0 and remaining and remaining[0].lower() in ("true", "false")
        return name, remaining.popleft() if has_value else True
    if remaining and not _OPTION_WORD.match(remaining[0]):
        return name, remaining.popleft()
    if name.endswith(".help"):
        return name, ""
    raise SettingError(f"{option}: expected one argument")


def _is_nested_option(parser: ArgumentParser, option: str) -> bool:
    """Return whether an option is nested, like `--method.servers`. It is validated later."""
    return any(
        option.startswith(f"{parent}.") and type_hint(action) is not None
        for parent, action in options_of(parser).items()
    )


def _print_class_help(parser: ArgumentParser, name: str, text: str, given: Config) -> None:
    """Handle an option such as `--method.help LocalSGD`, and exit. `given` has all options."""
    setting = name.removesuffix(".help")
    chosen = expand_value(setting, text)
    hint = _hint_of(options_of(parser).get(f"--{setting}"))
    if chosen and selectable_base(hint):
        chosen = validate_setting(chosen, hint, setting)["class_path"]
    # For `--method.inner.help`, jsonargparse also needs the value of `--method`.
    parents = [
        f"--{k}={expand_value(k, v)}" for k, v in given.items() if setting.startswith(f"{k}.")
    ]
    parser.parse_args([*parents, f"--{name}={chosen}" if chosen else f"--{name}"])


def parse_values(
    parser: ArgumentParser,
    options: Sequence[Assignment],
    settings: Config | None = None,
    *,
    complete: bool = True,
) -> Namespace:
    """Return the namespace for a command's own options and for validated settings.

    Unless `complete`, it omits the parser's defaults. `--print_config` prints it and exits.
    """
    actions = {action.dest: action for action in actions_of(parser)}
    values = dict(settings or {})
    # Set repeatable options after parsing, because jsonargparse reads their lists as one value.
    repeatable = {k: a.default for k, a in actions.items() if isinstance(a, _APPEND_ACTION)}
    for name, text in options:
        if name in repeatable:
            repeatable[name] = [*(repeatable[name] or ()), text]
        elif name not in actions:
            raise SettingError(_unknown_option_message(parser, f"--{name}"))
        elif name != "print_config":
            action = actions[name]
            values[name] = validate_setting(text, _hint_of(action), name, default=action.default)
    try:
        parsed = parser.parse_object(values, defaults=complete)
        vars(parsed).update(repeatable)
        if (flags := dict(options).get("print_config")) is not None:
            # As in a saved config, omit the defaults that an experiment may adapt.
            omitted = [name for name, value in parsed.items() if isinstance(value, Default)]
            for name in omitted:
                del parsed[name]
            # Repeat the positional arguments, because parsing again would reset them.
            methods = parsed.get("methods", [])
            parser.parse_args([f"--print_config={flags}", *methods], parsed, defaults=not omitted)
    except ArgumentError as error:
        raise SettingError.from_argument_error(error) from error
    except RepresenterError as error:  # The value is `Unrounded`.
        raise SettingError(
            "--print_config cannot show a fraction or infinity in an integer setting; use the "
            "run's experiment.yaml"
        ) from error
    return parsed


def _hint_of(action: argparse.Action | None) -> Any:
    """Return the type to validate an option's value against."""
    if action is None:
        return Any
    hint: Any = type_hint(action, bool if action.nargs == 0 else Any)
    if action.choices:
        hint = cast(Any, Literal)[tuple(action.choices)]
    return list[hint] if action.nargs in ("*", "+") else hint


def similar_options(parser: ArgumentParser, given: str, prefix: str = "--") -> str:
    """Suggest the options that the user may have meant, as the end of a sentence."""
    names = [text[2:] for text in options_of(parser) if not text.endswith("help")]
    if "optimizer" in names:
        # Add common settings of classes, for which the parser has no options.
        names += [f"optimizer.{name}" for name in parameters_of(SGD, 1)]
        names.append("problem.batch_size")
    known = [prefix + name for name in names if name]
    if nested := [text for text in known if text.endswith(f".{given.lstrip('-')}")]:
        return f"; did you mean {' or '.join(nested)}?"
    return did_you_mean(given, known, f"; `{parser.prog} --help` lists all options")


def _unknown_option_message(parser: ArgumentParser, option: str) -> str:
    if option in METHODS and "--method" in options_of(parser):
        return f"{option} is not an option; did you mean --method {option}?"
    if not option.startswith("-"):
        return f"{option!r} is not an option; `{parser.prog} --help` lists them"
    return f"unknown option {option}{similar_options(parser, option)}"
