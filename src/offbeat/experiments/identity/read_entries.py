"""Find the only entries of a config that the user's code can read.

A config is a dict, namespace or dataclass in a global, a closure or a dataset of the user's. The
code may read an entry by its literal name, give the config another name, or pass it to a function
or class of the user's. After any other use, all entries count. Variables and attributes of one name
are not told apart.
"""

from __future__ import annotations

import ast
import dataclasses
from argparse import Namespace
from collections.abc import Collection, Iterator
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

import torch
from torch.utils.data import Dataset, IterableDataset

from .definitions import is_users, is_users_function, variables_of
from .digest import ReadEntries, operations_of, summarize_code
from .reachable import Reachable
from .syntax import function_body, is_generated, nested_code
from .variables import attributes_of, members_of

_BY_COMPUTED_NAME = {"getattr", "attrgetter", "__getattribute__", "__setattr__", "eval", "exec"}
_REFLECTION = _BY_COMPUTED_NAME | {"vars", "locals", "globals", "__dict__", "f_locals", "f_globals"}
_PLAIN_BASES = (torch.nn.Module, *IterableDataset.__mro__)
"""The library's classes that read no config of a subclass."""


def read_entries(root: object) -> ReadEntries:
    """Return the configs of which the code that `root` reaches can read only some entries."""
    values = Reachable(root).values()
    functions = list(filter(is_users_function, values))
    if any(_may_reach_unseen(each.__code__) for each in functions):
        return {}
    datasets = {id(each): each for each in values if _is_plain_dataset(type(each))}
    others = (each for each in values if id(each) not in datasets and type(each) is not ModuleType)
    # A library may read what any other object holds, such as the dict of a module's layers.
    exposed = {id(value) for each in others for value in attributes_of(each).values()}
    variables = [pair for each in datasets.values() for pair in attributes_of(each).items()]
    variables += [(name, value) for each in functions for _, name, value in variables_of(each)]
    derived = (each for each in values if isinstance(each, type) and not _is_plain(each))
    inherited = (each for cls in derived for base in cls.__mro__ for each in vars(base).values())
    plain = set(functions).difference(filter(is_users_function, inherited))
    found: ReadEntries = {}
    for name, config in dict(variables).items():
        is_config = type(config) in (dict, Namespace, SimpleNamespace)
        is_config |= dataclasses.is_dataclass(type(config))
        if is_config and members_of(config) and id(config) not in exposed:
            aliases = {alias for alias, value in variables if value is config}
            entries = _entries_read(config, aliases, functions, plain)
            if entries is not None:
                found[name] = config, entries
    return found


def _may_reach_unseen(code: CodeType) -> bool:
    """Return whether code uses computed names, or imports code that `Reachable` does not follow."""
    operations = (name for each in (code, *nested_code(code)) for name, _ in operations_of(each))
    is_reflective = not (is_generated(code) or _REFLECTION.isdisjoint(summarize_code(code)[2]))
    return is_reflective or "IMPORT_NAME" in operations


def _is_plain(cls: type) -> bool:
    """Return whether a class inherits no code that may read its attributes."""
    return all(base in _PLAIN_BASES or is_users(base.__module__) for base in cls.__mro__)


def _is_plain_dataset(cls: type) -> bool:
    return issubclass(cls, Dataset) and _is_plain(cls) and not dataclasses.is_dataclass(cls)


def _entries_read(
    config: Any, aliases: set[str], functions: list[FunctionType], plain: Collection[FunctionType]
) -> dict[str, Any] | None:
    """Follow a config from name to name. Return None if it may be read in an unknown way."""
    members, keys = members_of(config) or {}, set[object]()
    is_dict = isinstance(config, dict)
    pending = list(aliases)
    while pending:
        for function, node, parent in _uses(pending.pop(), functions):
            match parent:
                case ast.Subscript(value=owner, slice=ast.Constant(value=key)) | ast.Call(
                    ast.Attribute(owner, attr="get"), [ast.Constant(value=key), *_]
                ) if is_dict and owner is node:
                    keys.add(key)
                    continue
                case ast.Attribute(attr=key) if not is_dict and key in members:
                    keys.add(key)
                    continue
                case ast.Assign(
                    targets=[ast.Name(id=alias) | ast.Attribute(ast.Name(id="self"), attr=alias)]
                ) if function in plain:
                    pass
                case ast.Call():
                    alias = _parameter(function, parent, node, plain)
                case _:
                    alias = None
            if alias is None:
                return None
            pending += {alias} - aliases
            aliases.add(alias)
    return {key: members[key] for key in sorted(members) if key in keys}


def _uses(name: str, functions: list[FunctionType]) -> Iterator[tuple[FunctionType, Any, Any]]:
    """Yield each node that loads a name, with its parent. Both are None for unreadable code.

    The parent of a keyword argument, and of the `config` in `config.get`, is the next one up.
    """
    for function in functions:
        codes = (function.__code__, *nested_code(function.__code__))
        if all(name not in (*c.co_names, *c.co_varnames, *c.co_freevars) for c in codes):
            continue
        body = function_body(function.__code__)
        if body is None:
            yield function, None, None
            continue
        nodes = ast.walk(ast.Module(body if isinstance(body, list) else [body], []))
        parents: Any = {child: each for each in nodes for child in ast.iter_child_nodes(each)}
        for node, parent in parents.items():
            is_named = name in (getattr(node, "id", None), getattr(node, "attr", None))
            if is_named and (type(node.ctx) is ast.Load or type(parent) is ast.AugAssign):
                is_in_call = type(parent) is ast.keyword or getattr(parent, "attr", "") == "get"
                yield function, node, parents[parent] if is_in_call else parent


def _parameter(
    caller: FunctionType, call: ast.Call, argument: ast.expr, plain: Collection[FunctionType]
) -> str | None:
    """Return the parameter that receives an argument, if the callee is known to be the user's."""
    local_names = caller.__code__.co_varnames
    match call.func:
        case ast.Name(id=name) if name not in local_names:
            callee = {key: value for _, key, value in variables_of(caller)}.get(name)
        case ast.Attribute(ast.Name(id=owner), attr=name) if owner not in local_names:
            module = caller.__globals__.get(owner)
            callee = vars(module).get(name) if isinstance(module, ModuleType) else None
        case _:
            return None
    is_class = type(callee) is type and callee.__new__ is object.__new__
    function = callee.__init__ if is_class else callee
    if not is_users_function(function) or function not in plain:
        return None
    if any(isinstance(each, ast.Starred) for each in call.args):
        return None
    code = function.__code__
    names = code.co_varnames[is_class : code.co_argcount + code.co_kwonlyargcount]
    passed = dict(zip(call.args, code.co_varnames[is_class : code.co_argcount], strict=False))
    passed |= {each.value: each.arg for each in call.keywords if each.arg in names}
    return passed.get(argument)
