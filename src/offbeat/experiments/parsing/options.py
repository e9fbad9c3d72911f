"""Read a command line into names and values, and those into a parser's namespace."""

from __future__ import annotations

import argparse
import re
from collections import deque
from collections.abc import Sequence
from typing import Any, Literal, cast

from jsonargparse import ArgumentError, ArgumentParser, Namespace
from torch.optim import SGD

from ...methods import METHODS
from ...util.call_syntax import nearest
from .argparse_private import actions_of, options_of, type_hint
from .assignments import Assignment, expanded
from .classes import SettingError, parameters_of, selectable_base
from .config_file import Config
from .validation import validated

_OPTION = re.compile(r"--?[^\W\d][^\s=]*(=|$)")
_APPEND = type(argparse.ArgumentParser().add_argument("--any", action="append"))


def read_options(parser: ArgumentParser, words: Sequence[str]) -> list[Assignment]:
    """Return the name and text of each argument, in order. Prints the help and exits if asked.

    Raises:
        SettingError: If an option is unknown or lacks its value.
    """
    end = words.index("--") if "--" in words else len(words)
    if not {"-h", "--help"}.isdisjoint(words[:end]):
        parser.parse_args(["--help"])
    waiting = deque(words[:end])
    found: list[Assignment] = []
    positional: list[str] = []
    while waiting:
        if _OPTION.match(word := waiting.popleft()):
            found.append(_read_option(parser, word, waiting))
        else:
            positional.append(word)
    positional += words[end + 1 :]
    for action in (each for each in actions_of(parser) if not each.option_strings):
        if action.nargs == "*":
            found.append((action.dest, positional))
            positional = []
        elif positional:
            found.append((action.dest, positional.pop(0)))
        elif action.nargs is None:
            raise SettingError(f"missing required argument: {action.dest}")
    if positional:
        raise SettingError(_unknown_option(parser, positional[0]))
    for name, text in found:
        if name.endswith(".help"):
            _print_class_help(parser, name, text, dict(found))
    return found


def _read_option(parser: ArgumentParser, word: str, waiting: deque[str]) -> Assignment:
    """Return the name and value of one option, taking its words from `waiting`."""
    option, equals, text = word.partition("=")
    action = options_of(parser).get(option)
    if action is None and not _has_parent(parser, option):
        raise SettingError(_unknown_option(parser, option))
    name = action.dest if action else option[2:]
    if name == "config":
        path = text if equals or not waiting else waiting.popleft()
        if not path or path.startswith("--"):
            raise SettingError("--config needs the path of a YAML file")
        return name, path
    if action and action.nargs == "+":
        texts = [text] if equals else []
        while not equals and waiting and not _OPTION.match(waiting[0]):
            texts.append(waiting.popleft())
        if texts:
            return name, [item.strip("[] ") for text in texts for item in text.split(",")]
    if equals or option == "--print_config":
        return name, text
    if action and action.default is False:
        has_value = action.nargs != 0 and waiting and waiting[0].lower() in ("true", "false")
        return name, waiting.popleft() if has_value else True
    if waiting and not _OPTION.match(waiting[0]):
        return name, waiting.popleft()
    if name.endswith(".help"):
        return name, ""
    raise SettingError(f"{option}: expected one argument")


def _has_parent(parser: ArgumentParser, option: str) -> bool:
    """Return whether an option is nested, like `--method.servers`. It is validated later."""
    return any(
        option.startswith(f"{parent}.") and type_hint(action) is not None
        for parent, action in options_of(parser).items()
    )


def _print_class_help(parser: ArgumentParser, name: str, text: str, given: Config) -> None:
    """Handle an option such as `--method.help LocalSGD`, and exit."""
    setting = name.removesuffix(".help")
    chosen = expanded(setting, text)
    hint = _hint_of(options_of(parser).get(f"--{setting}"))
    if chosen and selectable_base(hint):
        chosen = validated(chosen, hint, setting)["class_path"]
    owners = [f"--{k}={expanded(k, v)}" for k, v in given.items() if setting.startswith(f"{k}.")]
    parser.parse_args([*owners, f"--{name}" + f"={chosen}" * bool(chosen)])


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
    # These are set afterwards, because jsonargparse would read their lists as one value.
    repeatable = {k: a.default for k, a in actions.items() if isinstance(a, _APPEND)}
    for name, text in options:
        if name in repeatable:
            repeatable[name] = [*(repeatable[name] or ()), text]
        elif name not in actions:
            raise SettingError(_unknown_option(parser, f"--{name}"))
        elif name != "print_config":
            action = actions[name]
            values[name] = validated(text, _hint_of(action), name, default=action.default)
    try:
        parsed = parser.parse_object(values, defaults=complete)
        vars(parsed).update(repeatable)
        if (flags := dict(options).get("print_config")) is not None:
            # Parsing again resets the positional arguments, unless they are repeated.
            methods = parsed.get("methods", [])
            parser.parse_args([f"--print_config={flags}", *methods], namespace=parsed)
    except ArgumentError as error:
        raise SettingError.rewording(error) from error
    return parsed


def _hint_of(action: argparse.Action | None) -> Any:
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
        # The parser has no options for the settings of a class.
        names += [f"optimizer.{name}" for name in parameters_of(SGD, 1)]
        names.append("problem.batch_size")
    known = [prefix + name for name in names if name]
    if within := [text for text in known if text.endswith(f".{given.lstrip('-')}")]:
        return f"; did you mean {' or '.join(within)}?"
    return nearest(given, known, f"; `{parser.prog} --help` lists all options")


def _unknown_option(parser: ArgumentParser, option: str) -> str:
    if option in METHODS and "--method" in options_of(parser):
        return f"{option} is not an option; did you mean --method {option}?"
    if not option.startswith("-"):
        return f"{option!r} is not an option; `{parser.prog} --help` lists them"
    return f"unknown option {option}{similar_options(parser, option)}"
