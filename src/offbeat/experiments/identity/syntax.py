"""Checksums of syntax trees, which unlike bytecode are equal in every version of Python.

Comments, docstrings and formatting do not count.
"""

from __future__ import annotations
import __future__

import ast
import functools
import linecache
import warnings
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType
from typing import Any

from ...util.file_cache import checksum, file_cache
from ...util.user_code import WithoutDocstrings
from .digest import crc, summarize_code

_UNREADABLE = (OSError, SyntaxError, ValueError, RecursionError)
_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


@file_cache(lambda file: [file], maxsize=1024)
def file_syntax(file: str) -> int:
    """Return the checksum of a Python file."""
    try:
        return _tree_checksum(WithoutDocstrings().visit(ast.parse(Path(file).read_bytes())))
    except _UNREADABLE:
        return checksum(file)


@functools.lru_cache(maxsize=4096)
def function_syntax(code: CodeType) -> int | None:
    """Return the checksum of a function's argument names and body, or None if it has no source.

    The file may have been edited since Python read it. So source counts only if it compiles to the
    bytecode that runs.
    """
    arguments = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    if is_generated(code):
        return crc(arguments)
    body = function_body(code)
    return None if body is None else crc(arguments, _tree_checksum(body))


def function_body(code: CodeType) -> Any:
    """Return the statements of a function or the expression of a lambda, if it has a source."""
    linecache.checkcache(code.co_filename)
    source = "".join(linecache.getlines(code.co_filename))
    flags = code.co_flags & __future__.annotations.compiler_flag  # A cell inherits this import.
    with suppress(*_UNREADABLE):
        for compiled, body in _functions_in(source, flags).get(code.co_name, ()):
            if summarize_code(compiled)[0] == summarize_code(code)[0]:
                return body
    return None


def is_generated(code: CodeType) -> bool:
    """Return whether Python wrote this method for a dataclass or a named tuple."""
    return code.co_qualname.startswith("__create_fn__") or code.co_varnames[:1] == ("_cls",)


@functools.lru_cache(maxsize=64)
def _functions_in(source: str, flags: int) -> dict[str, list[tuple[CodeType, Any]]]:
    """Return the bytecode and the body of each function, by its name."""
    flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    with warnings.catch_warnings(action="ignore"):  # Python has shown them already.
        tree = ast.parse(source)
        by_line = _functions_by_line(tree, first_unused=source.count("\n") + 2)
        # IPython compiles each statement of a cell by itself, which can give other bytecode.
        units = [tree, *(ast.Module([statement], []) for statement in tree.body)]
        modules = [compile(unit, "", "exec", flags, dont_inherit=True) for unit in units]
    WithoutDocstrings().visit(tree)
    bodies = {line: node.body for line, node in by_line.items()}
    functions: dict[str, list[tuple[CodeType, Any]]] = {}
    for code in (code for module in modules for code in nested_code(module)):
        if code.co_firstlineno in bodies:
            functions.setdefault(code.co_name, []).append((code, bodies[code.co_firstlineno]))
    return functions


def _functions_by_line(tree: ast.Module, first_unused: int) -> dict[int, _Function]:
    """Return the functions by their `co_firstlineno`. Each lambda is moved to a line of its own."""
    by_line: dict[int, _Function] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda):
            node.lineno = first_unused + len(by_line)
            node.end_lineno = node.lineno + 1
            by_line[node.lineno] = node
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            by_line[min(each.lineno for each in (node, *node.decorator_list))] = node
    return by_line


def nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from nested_code(constant)


def _tree_checksum(node: object) -> int:
    if isinstance(node, ast.JoinedStr):  # Python 3.12 puts empty strings into some f-strings.
        node = ["f", *(part for part in node.values if getattr(part, "value", None) != "")]
    elif isinstance(node, ast.AST):  # Later Pythons add fields, which are empty except `is_lazy`.
        fields = [[name, value] for name, value in ast.iter_fields(node) if value not in (None, [])]
        node = [type(node).__name__, *(field for field in fields if field[0] != "is_lazy")]
    return crc(list(map(_tree_checksum, node)) if isinstance(node, list) else node)
