"""Keep passwords and access tokens out of everything that is saved or printed.

A credential is the password or token in a URL, or text under a name that ends in one of `NAMES`.
In a list of arguments, an option is the name of the next item.

A credential is replaced by `PLACEHOLDER`, and restored from the environment to rebuild a run.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import fields
from functools import partial
from typing import Any
from urllib.parse import quote

from .signatures import signature_of

NAMES = (
    *("token", "hf_token", "access_token", "auth_token", "authorization"),
    *("api_key", "access_key", "account_key", "private_key", "secret_key", "wandb_key"),
    *("password", "passwd", "secret"),
)
"""The last words of a credential's name, in any case and with or without separators."""
EXACT_NAMES = ContextVar("exact_names", default=False)
"""Whether to follow a narrower rule, to repeat the checksums of a record that was saved with it."""
HIDES_ARGUMENTS = ContextVar("hides_arguments", default=True)
"""Unset for a record whose checksums hide neither lists of arguments nor `wandb_key`."""
_EXACT_NAMES = (
    *("token", "hf_token", "access_token", "auth_token", "use_auth_token"),
    *("api_key", "password", "secret"),
)
PLACEHOLDER = "<credential>"
MIN_TOKEN_LENGTH = 16
"""A shorter `token`, or one in brackets, such as "<|begin_of_text|>", is an ordinary setting."""
_SWITCHES = ("true", "false")
_MIN_SEARCHED_LENGTH = 6
"""A shorter credential would match ordinary words of a message."""

_URL_PASSWORD = re.compile(r"""\w\w://?[^/\s:@]*:(?!\d+[?#])(?P<value>[^/\s'"]+)@""")
_URL_TOKEN = re.compile(
    rf"""
    (?i:https?)://
    (?P<value> {PLACEHOLDER} | [^/\s:@?#'"]{{{MIN_TOKEN_LENGTH},}} )
    (?: :(?!\d+[?#]) [^/\s'"]* )? @
    """,
    re.VERBOSE,
)
"""A long user name, which is how some hosts take an access token."""
_ENDING = "(?i:{})".format("|".join(name.replace("_", "[_-]?") for name in NAMES))
_LAST_WORDS = re.compile(f"{_ENDING}$")
_NOT_TEXT = r"(?i:true|false|none|null|[-+.\d]+(?:e[-+]?\d+)?)(?:[\s,)}&]|$)"
_NAMED_TEXT = re.compile(
    rf"""
    [({{,?&] \s* ['"]? (?:\w+\.)* (?P<name>[\w-]*?{_ENDING}) ['"]? \s* [=:] \s*
    (?P<quote>['"])?
    (?P<value>
        (?(quote)
            (?: \\. | (?!(?P=quote)) . )+
        |
            (?: {PLACEHOLDER} | (?! {_NOT_TEXT} ) [^\s,()\[\]{{}}<>&'"]++ (?! \( ) )
        )
    )
    """,
    re.VERBOSE,
)
"""Text under a name in a `repr`, a call, a mapping or a URL's query. It may lack quotes."""
_ARGUMENT = re.compile(
    rf"""
    (?:^|['"]) --? (?:\w+\.)* (?P<name>[\w-]*?{_ENDING}) (?: = | ['"] , \s* ['"] )
    (?! -- | (?i:true|false) (?:['"]|$) ) (?P<value> [^'"\s]+ )
    """,
    re.VERBOSE,
)
"""An argument such as `--api_key=TEXT`, or an option and its value in the `repr` of a list."""
_OPTION = re.compile(r"(?P<start>(?:--set=)?-{0,2}(?P<name>[\w.+-]+)=)(?P<value>.*)", re.DOTALL)

_Change = Callable[[str, str], str]
"""Returns what replaces a credential, given its name and its text."""


def is_credential(name: object, value: object) -> bool:
    """Return whether a value is a credential under this name, such as "problem.token"."""
    if not (isinstance(name, str) and isinstance(value, str) and value):
        return False
    if EXACT_NAMES.get():
        return _has_exact_name(_last_name(name), value)
    ending = _LAST_WORDS.search(name)
    if ending and ending[0].lower() == "token":
        is_bracketed = value[0] in "<[" and value[-1] in ">]"
        return value == PLACEHOLDER or (len(value) >= MIN_TOKEN_LENGTH and not is_bracketed)
    return ending is not None and (HIDES_ARGUMENTS.get() or "wandb" not in ending[0].lower())


def _has_exact_name(name: str, value: str) -> bool:
    if name.isupper():  # A constant or an environment variable, such as OPENAI_API_KEY.
        endings = [each for each in _EXACT_NAMES if f"_{name.lower()}".endswith(f"_{each}")]
        name = max(endings, key=len, default=name)
    if name == "token":
        return len(value) >= MIN_TOKEN_LENGTH or value == PLACEHOLDER
    return name in _EXACT_NAMES


def hide_named(name: object, value: Any) -> Any:
    """Return the placeholder for a credential, and any other value as it is."""
    return PLACEHOLDER if is_credential(name, value) else value


def with_field_names(value: Any) -> Any:
    """Return a named tuple that has a credential as a dict, so that its name is not lost."""
    if isinstance(value, tuple) and not EXACT_NAMES.get():
        named = dict(zip(getattr(value, "_fields", ()), value, strict=False))
        if any(is_credential(name, item) for name, item in named.items()):
            return named
    return value


def hide_positional(function: Callable[..., Any], arguments: Sequence[Any]) -> tuple[Any, ...]:
    """Apply `hide_named` to the positional arguments of a call."""
    names: dict[int, str] = {}
    if any(isinstance(argument, str) for argument in arguments):
        with suppress(TypeError, ValueError):  # A built-in function may have no signature.
            names = dict(enumerate(signature_of(function).bind_partial(*arguments).arguments))
    return tuple(hide_named(names.get(k), argument) for k, argument in enumerate(arguments))


def hide_arguments(items: Sequence[Any]) -> Sequence[Any]:
    """Hide the credentials of a list of arguments, such as `sys.argv`. Leave any other list."""
    has_options = any(isinstance(item, str) and item.startswith("-") for item in items)
    if has_options and HIDES_ARGUMENTS.get():
        named = zip(_argument_names(items), items, strict=True)
        return [_change_all(x, _placeholder, name) if type(x) is str else x for name, x in named]
    return items


def hide_url_passwords(text: str) -> str:
    return _change_passwords(text, _placeholder)


def hide_credentials(data: Any) -> Any:
    """Return text, or nested dicts and lists, with the placeholder for every credential."""
    return _change_all(data, _placeholder)


def repr_without_credentials(self: Any) -> str:
    """The `__repr__` of a dataclass that holds the user's functions with their arguments."""
    shown: list[str] = []
    for name in [field.name for field in fields(self) if field.repr]:
        value: Any = getattr(self, name)
        if type(value) is partial:
            value = partial(value.func, *hide_positional(value.func, value.args), **value.keywords)
        shown.append(f"{name}={value!r}")
    return hide_credentials(f"{type(self).__qualname__}({', '.join(shown)})")


def hide_in_command(words: Iterable[str]) -> list[str]:
    """Hide the credentials of a command line, as in `--hf-token TEXT` or `data.token=TEXT`."""
    hidden: list[str] = []
    previous = ""
    for word in words:
        option = _OPTION.fullmatch(word)
        text = option["start"] + _hide_option(option["name"], option["value"]) if option else word
        is_value = previous.startswith("-") and "=" not in previous and not word.startswith("--")
        hidden.append(_hide_option(previous, text) if is_value else text)
        previous = word
    return hide_credentials(hidden)


def _hide_option(name: str, text: str) -> str:
    is_switch = text.lower() in _SWITCHES
    return text if is_switch else hide_named(name.lstrip("-+").replace("-", "_"), text)


def hide_in_message(text: str, source: Any) -> str:
    """Hide a message's credentials, and those of the plain data `source` wherever they appear."""
    for value in sorted((value for _, value in credentials_in(source)), key=len, reverse=True):
        if len(value) >= _MIN_SEARCHED_LENGTH:
            text = text.replace(value, PLACEHOLDER)
    return hide_credentials(text)


@contextmanager
def hiding_in_errors(source: Any) -> Generator[None]:
    """Apply `hide_in_message` to an exception of the block, which may be the user's own."""
    try:
        yield
    except Exception as error:
        error.args = tuple(hide_in_message(a, source) if type(a) is str else a for a in error.args)
        raise


def credentials_in(data: Any) -> list[tuple[str, str]]:
    """Return the name and the text of each credential in plain data."""
    found: list[tuple[str, str]] = []

    def note(name: str, value: str) -> str:
        found.append((name, value))
        return value

    _change_all(data, note)
    return found


def restore_credentials[T](data: T, stored: Any = None) -> T:
    """Replace each placeholder by the environment variable with its name in upper case.

    Args:
        stored: plain data with the credentials to use if their variables are not set.

    Raises:
        ValueError: if a value is missing.
    """
    defaults = {name: text for name, text in credentials_in(stored) if text != PLACEHOLDER}

    def restore(name: str, value: str) -> str:
        if value != PLACEHOLDER:
            return value
        variable = re.sub(r"\W", "_", name.upper())
        restored = os.environ.get(variable) or defaults.get(name)
        if not restored:
            raise ValueError(
                f"the settings have a placeholder for {name}, since credentials are never saved; "
                f"set the environment variable {variable}"
            )
        return restored

    return _change_all(data, restore)


def _placeholder(name: str, value: str) -> str:
    return PLACEHOLDER


def _last_name(name: str) -> str:
    return name.rpartition(".")[2]


def _change_all(data: Any, change: _Change, name: object = None) -> Any:
    if is_credential(name, data):
        return change(_last_name(str(name)), data)
    data = with_field_names(data)
    if isinstance(data, dict):
        return {key: _change_all(value, change, key) for key, value in data.items()}
    if type(data) in (list, tuple):
        named = zip(_argument_names(data), data, strict=True)
        return type(data)(_change_all(item, change, option) for option, item in named)
    return _change_text(data, change) if isinstance(data, str) else data


def _argument_names(items: Sequence[Any]) -> Iterator[str | None]:
    """Yield the option whose value each item is, or None."""
    previous = ""
    for item in items:
        word = item if isinstance(item, str) and HIDES_ARGUMENTS.get() else ""
        is_value = previous.startswith("-") and "=" not in previous and not word.startswith("--")
        yield previous.lstrip("-") if is_value and word.lower() not in _SWITCHES else None
        previous = word


def _change_text(text: str, change: _Change) -> str:
    def change_named(match: re.Match[str]) -> str:
        is_excluded = EXACT_NAMES.get() and match["name"] not in _EXACT_NAMES
        if is_excluded or not is_credential(match["name"], match["value"]):
            return match[0]
        return _with_value(match, change(match["name"], match["value"]))

    if HIDES_ARGUMENTS.get():
        text = _ARGUMENT.sub(change_named, text)
    return _NAMED_TEXT.sub(change_named, _change_passwords(text, change))


def _change_passwords(text: str, change: _Change) -> str:
    def change_part(name: str, match: re.Match[str]) -> str:
        new = change(name, match["value"])
        is_restored = match["value"] == PLACEHOLDER != new
        return _with_value(match, quote(new, safe="%") if is_restored else new)

    if "@" not in text:
        return text
    if not EXACT_NAMES.get():
        text = _URL_TOKEN.sub(partial(change_part, "token"), text)
    return _URL_PASSWORD.sub(partial(change_part, "password"), text)


def _with_value(match: re.Match[str], value: str) -> str:
    start, end = match.span("value")
    return match.string[match.start() : start] + value + match.string[end : match.end()]
