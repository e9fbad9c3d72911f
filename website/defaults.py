"""A Griffe extension that shows defaults and examples in the API reference as Python code."""

import ast
import re

import griffe

WITH_UNITS = {"latency": "100us", "bandwidth": "1Gbit/s"}
"""The defaults of `Cluster` that are easier to read with a unit."""
REWRITES = {
    r"dict\[.*\]\(\)": "{}",
    r"list\[.*\]\(\)": "[]",
    r"Default\((\d+)\)": r"\1",
}


def readable(default: str | griffe.Expr, package: griffe.Module) -> str | griffe.Expr:
    """Replace a typed empty container by its literal, and a named constant by its value."""
    for pattern, replacement in REWRITES.items():
        if match := re.fullmatch(pattern, str(default)):
            return match.expand(replacement)
    if isinstance(default, griffe.ExprName) and default.name.isupper():
        try:
            value = package.modules_collection[default.canonical_path].value
            return repr(ast.literal_eval(str(value)))
        except AttributeError, KeyError, ValueError, griffe.AliasResolutionError:
            pass  # The constant is computed, or belongs to another library.
    return default


def with_fenced_example(docstring: str) -> str:
    """Mark the code of an "Example:" section as Python, which Markdown would take for prose."""
    return re.sub(
        r"^Example:\n((?: {4}.*\n|\n)* {4}.*)",
        r"Example:\n    ```python\n\1\n    ```",
        docstring,
        flags=re.MULTILINE,
    )


class ReadableDefaults(griffe.Extension):
    """Must come after the `dataclasses` extension, which creates their `__init__` methods."""

    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        pending: list[griffe.Object] = [pkg]
        while pending:
            found = pending.pop()
            pending += [member for member in found.members.values() if not member.is_alias]
            if found.docstring:  # Markdown does not need reStructuredText's "::" before code.
                text = found.docstring.value.replace("::\n", ":\n")
                found.docstring.value = with_fenced_example(text)
            if not isinstance(found, griffe.Function):
                continue
            for parameter in found.parameters:
                if found.path.endswith(".Cluster.__init__") and parameter.name in WITH_UNITS:
                    parameter.default = repr(WITH_UNITS[parameter.name])
                elif parameter.default is not None:
                    parameter.default = readable(parameter.default, pkg)
