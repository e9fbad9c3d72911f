"""Parse command-line values such as `Name(setting=value)`, and normalize or suggest names."""

from __future__ import annotations

import ast
import difflib
import re
import warnings
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from .userfile import import_path, is_reference

_CALL = re.compile(r"([\w.]+|[^(]+\.py:\w+)\(.*\)", re.DOTALL)
# Matches the name in `--name`, `--name=value` or `--name+=value`.
_OPTION = re.compile(r"(?<=^--)\w[\w.-]*(?=\+?(=|$))")
# Group 1 is a value without quotes or brackets, which has a colon only after a Windows drive.
# Quoted strings match first, so their contents are left alone.
_STRING_OR_BARE_VALUE = re.compile(
    r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|"""
    r"""(?<=[=:,(\[])((?:\s*[A-Za-z]:[\\/])?[^'"()\[\]{}=:,]+)(?=[,)\]}])"""
)


def is_call(text: str) -> bool:
    """Whether `text` has the form `Name(...)`."""
    return _CALL.fullmatch(text) is not None


def call_to_config(text: str) -> dict[str, Any]:
    """Convert a name or a call to the dictionary that a config file would contain.

    `TopK` gives `{"class_path": "TopK"}`, and `TopK(k=3)` adds `"init_args": {"k": 3}`. A name such
    as `my_file.py:Name` is imported, and becomes `my_file.Name`.

    Raises:
        ValueError: if the text cannot be parsed.
    """
    name, bracket, settings = (text, "", "") if is_reference(text) else text.partition("(")
    dotted = import_path(name) if is_reference(name) else name
    settings = _STRING_OR_BARE_VALUE.sub(lambda m: _as_literal(m[1]) if m[1] else m[0], settings)
    try:
        spec = _to_config(ast.parse(f"{dotted}{bracket}{settings}", mode="eval").body)
    except SyntaxError, ValueError:
        raise ValueError(
            f"cannot parse {text!r:.200}; expected Name or Name(setting=value)"
        ) from None
    return {"class_path": spec} if isinstance(spec, str) else spec


def _as_literal(value: str) -> str:
    """Quote a value such as 50ms or data/cars.csv. Numbers, booleans and None stay as they are."""
    value = value.strip()
    try:
        with warnings.catch_warnings(action="ignore"):  # Python warns of text such as 5in.
            ast.literal_eval(value)
    except SyntaxError, ValueError:
        return repr(value) if value else ""  # A trailing comma is followed by no value.
    return value


def _to_config(node: ast.expr) -> Any:
    """Convert a keyword-only call, a name, a list or a literal to jsonargparse's format."""
    if isinstance(node, ast.Call):
        if node.args or any(keyword.arg is None for keyword in node.keywords):
            raise ValueError("only keyword arguments are supported")
        settings = {str(keyword.arg): _to_config(keyword.value) for keyword in node.keywords}
        return {"class_path": _to_config(node.func), "init_args": settings}
    if isinstance(node, ast.Name | ast.Attribute):
        return ast.unparse(node)
    if isinstance(node, ast.List | ast.Tuple):
        return [_to_config(item) for item in node.elts]
    if isinstance(node, ast.Dict) and all(isinstance(key, ast.Name) for key in node.keys):
        items = zip(node.keys, node.values, strict=True)
        return {_to_config(key): _to_config(value) for key, value in items if key}
    return ast.literal_eval(node)


def setting_name(name: str) -> str:
    """Return the name of an option or setting with underscores, however it was written.

    For example, `batch-size` becomes `batch_size`. In `problem.types.a-b`, the hyphen after the
    problem's setting is kept, because it may be part of a column's name.
    """
    parts = name.split(".")
    end = len(parts)
    if parts[0] == "problem":  # Stop after `problem.NAME` or `problem.init_args.NAME`.
        end = 3 if "init_args" in parts else 2
    return ".".join([*(part.replace("-", "_") for part in parts[:end]), *parts[end:]])


def with_underscores(options: Sequence[str]) -> list[str]:
    """Apply `setting_name` to the name of every option before `--`."""
    end = options.index("--") if "--" in options else len(options)
    respelled = (_OPTION.sub(lambda m: setting_name(m[0]), option) for option in options[:end])
    return [*respelled, *options[end:]]


def did_you_mean(name: str, known: Iterable[str], otherwise: str = "") -> str:
    """Return "; did you mean X?" with the known names that resemble `name`, or `otherwise`."""
    by_lower = {k.lower(): k for k in known}
    # Also match a name by its capitals, so that `lsgd` suggests `LocalSGD`.
    by_lower |= {"".join(c for c in k if c.isupper()).lower(): k for k in by_lower.values()}
    differs_only_in_case = by_lower.get(name.lower(), "").lower() == name.lower()
    count = 1 if differs_only_in_case else 3
    close = difflib.get_close_matches(name.lower(), by_lower, n=count, cutoff=0.6)
    names = dict.fromkeys(by_lower[k] for k in close)
    return f"; did you mean {' or '.join(names)}?" if names else otherwise


def require_keywords(
    caller: str, given: Iterable[str], known: Collection[str], hint: str = ""
) -> None:
    """Raise TypeError, as Python would, if the public function `caller` got an unknown keyword."""
    for name in given:
        if name not in known:
            hint = hint or did_you_mean(name, known, f"; see help(offbeat.{caller})")
            raise TypeError(f"{caller}() got an unexpected keyword argument {name!r}{hint}")
