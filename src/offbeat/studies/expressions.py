"""Evaluate the Jinja expressions in measures and in `{{ ... }}` settings."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import numpy as np
from jinja2 import StrictUndefined, TemplateError, meta
from jinja2.sandbox import SandboxedEnvironment

from ..util.userfile import map_strings
from .schema import StudyError, unknown

_PLACEHOLDER = re.compile(r"\{\{(.+?)\}\}")
_VARIABLE = re.compile(r"\{\{\s*(\w+)\s*\}\}")
_JINJA = SandboxedEnvironment(undefined=StrictUndefined)


def _extreme(choose: Callable[[Iterable[float]], float], *values: Any) -> float:
    """Return the min or max, or NaN if any value is NaN. The built-ins ignore some NaNs."""
    items = values[0] if len(values) == 1 else values
    return math.nan if any(map(math.isnan, items)) else choose(items)


def _correlation(first: list[float], second: list[float]) -> float:
    return float(np.corrcoef(first, second)[0, 1])


_MATH: dict[str, Any] = {
    "min": functools.partial(_extreme, min),
    "max": functools.partial(_extreme, max),
    "corr": _correlation,
    "abs": abs,
    "int": int,
    "round": round,
    "inf": math.inf,
    "nan": math.nan,
    "pi": math.pi,
    **{name: getattr(np, name) for name in ("sqrt", "log", "log2", "log10", "exp", "sin", "mean")},
}


@functools.cache
def _compile(expression: str) -> tuple[Callable[..., Any], set[str]]:
    """Return a function that evaluates an expression, and the names it needs besides `_MATH`."""
    try:
        names = meta.find_undeclared_variables(_JINJA.parse(f"{{{{ {expression} }}}}"))
        return _JINJA.compile_expression(expression, undefined_to_none=False), names - set(_MATH)
    except TemplateError as error:
        raise StudyError(f"cannot parse {expression!r}: {error}") from error


def names_in(expression: str) -> set[str]:
    """Return the variables and functions that an expression needs."""
    return _compile(expression)[1]


def variable_of(template: object) -> str:
    """Return the name in a setting that is just `{{ name }}`, or "" for any other value."""
    match = _VARIABLE.fullmatch(template) if isinstance(template, str) else None
    return match[1] if match else ""


def evaluate(expression: str, lookup: Callable[[str], Any]) -> Any:
    """Evaluate an expression; `lookup` returns the value of a name."""
    function, names = _compile(expression)
    values = {name: lookup(name) for name in sorted(names)}
    try:
        with np.errstate(all="ignore"):
            result = function(_MATH | values)
            str(result)  # Raises if the result is undefined.
    except (TemplateError, ArithmeticError, TypeError, ValueError) as error:
        raise StudyError(f"in {expression.strip()!r}: {error}") from error
    return result.item() if isinstance(result, np.generic) else result


def substitute(value: Any, variables: Mapping[str, Any], used: set[str]) -> Any:
    """Fill in the placeholders of a setting, and add the variables they read to `used`."""

    def lookup(name: str) -> Any:
        if name not in variables:
            raise unknown("variable", name, variables)
        used.add(name)
        return variables[name]

    def fill_in(text: str) -> Any:
        if (match := _PLACEHOLDER.match(text)) and match.end() == len(text):
            return evaluate(match[1], lookup)  # A lone placeholder keeps the type of its result.
        return _PLACEHOLDER.sub(lambda match: str(evaluate(match[1], lookup)), text)

    return map_strings(fill_in, value)
