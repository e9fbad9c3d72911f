"""Validate settings against type annotations, and merge them over earlier ones.

Values come from config files, or as text from the command line. The result is plain data, from
which jsonargparse builds the objects. Types that only the user's code has, such as paths and
enums, are left for jsonargparse to convert.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

import numpy as np
import torch
import yaml
from torch import Tensor

from ...core.method import Method
from ...textio import yaml12
from ...util.call_syntax import did_you_mean
from ...util.fields import is_built_in
from ...util.numeric import Unrounded, integer_fields, nearest_whole
from ...util.signatures import takes_any_keyword, without_alias
from ..overrides import period_hint
from .classes import (
    FACTORY_BASES,
    REQUIRED,
    Parameter,
    SettingError,
    find_class,
    parameters_of,
    selectable_base,
)
from .config_file import Config, class_name, merge_settings

_NULL = (None, "null", "Null", "NULL", "~")
_SCALARS = {int: "an integer", float: "a number", bool: "true or false", str: "a string"}
_LISTS = (list, tuple, set, frozenset, Sequence)
_MAPPINGS = (dict, Mapping)
_ARRAYS = (Tensor, np.ndarray)
_ARGUMENT_GROUPS = ("init_args", "dict_kwargs")


class UnknownSettingError(SettingError):
    """Raised when the selected class does not have the setting `name`."""

    name: str


class _Dotted(dict[str, Any]):
    """A mapping that was made from a dotted name, and so updates the earlier value.

    `slow.3: 2` changes one entry, whereas `slow: {3: 2}` replaces all.
    """


@dataclasses.dataclass
class Missing:
    """A placeholder for the required setting `owner.name`, until a later value replaces it."""

    owner: str
    name: str


def nest_dotted_name(name: str, value: Any) -> Config:
    """Return the mapping that sets a dotted name such as `optimizer.lr`."""
    head, dot, rest = name.partition(".")
    return _Dotted({head: nest_dotted_name(rest, value) if dot else value})


def validate_setting(
    value: Any, hint: Any, name: str, old: Any = None, default: Any = REQUIRED
) -> Any:
    """Return `value` as a setting of type `hint`, merged over `old`, which is an earlier result.

    `name` is the setting's dotted name, or "" for the whole experiment. `default` is its default.

    Raises:
        SettingError: If the value is invalid.
    """
    hint = without_alias(hint)
    origin = get_origin(hint) or hint
    old = None if isinstance(old, Missing) else old
    if (default is None or hint is NoneType) and value in _NULL:
        return None
    if base := selectable_base(hint):
        return _as_class_choice(_parse_text(value, name), base, name, old, default)
    if origin in (Union, UnionType):
        return _as_union(value, hint, name, old)
    if origin in (Literal, NoneType, *_SCALARS):
        return _as_scalar(value, hint, name)
    if origin in _ARRAYS:
        return _as_array(value, origin, name)
    if origin in _LISTS:
        return _as_list(value, hint, name, old or [])
    if origin in _MAPPINGS:
        return _as_mapping(_parse_text(value, name), hint, name, old or {})
    if dataclasses.is_dataclass(hint) and value is None and name.startswith("cluster."):
        raise SettingError(f"{name} has an empty entry; give it settings, or remove it")
    if dataclasses.is_dataclass(hint) and isinstance(value := _parse_text(value, name), dict):
        # Accept both `Fault(rank=1)` and `{rank: 1}`.
        if class_name(value) == getattr(hint, "__name__", ""):
            value = value.get("init_args", {})
        if "class_path" not in value and "class_path" not in (old or {}):
            return _as_arguments(value, hint, name, old or {}, default)
    # Other types are left to jsonargparse. A dotted name still changes only its part of `old`.
    if isinstance(value, _Dotted):
        # Wrap both under a dummy key, since `merge_settings` takes mappings.
        return merge_settings({"": _parse_text(old, name)}, {"": value})[""]
    return copy.deepcopy(value)


def require_complete(value: Any) -> None:
    """Raise SettingError if a result of `validate_setting` lacks a required setting."""
    if isinstance(value, Missing) and value == Missing("", "method"):
        raise SettingError("no method was given: add --method NAME; `offbeat methods` lists them")
    if isinstance(value, Missing):
        raise SettingError(f"{value.owner or 'the experiment'} requires {value.name}")
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            require_complete(item)


def _as_scalar(value: Any, hint: Any, name: str) -> Any:
    """Return the value, or its text parsed as YAML, if that has the type or is in the `Literal`."""
    if hint is str and type(value) in (int, float):
        return str(value)
    if hint is int and isinstance(value, Unrounded):
        return value
    for form in (value, _read_scalar(value)) if isinstance(value, str) else (value,):
        if form in get_args(hint) or type(form) is hint or (hint is float and type(form) is int):
            return form
    number = _read_scalar(value) if isinstance(value, str) and "e" in value.lower() else None
    if hint is int and isinstance(number, float) and number.is_integer():  # Such as 1e3.
        return int(number)
    raise _type_error(value, hint, name)


def _read_scalar(text: str) -> Any:
    for kind in (int, float):
        with suppress(ValueError, OverflowError):
            if math.isfinite(number := kind(text)):
                return number
    with suppress(yaml.YAMLError, ValueError):
        return yaml12.load(text)
    return text


def _as_union(value: Any, hint: Any, name: str, old: Any) -> Any:
    members = _union_members(hint)
    if NoneType in members and value in _NULL:
        return None
    if str in members and isinstance(value, str):
        return value
    members = [member for member in members if member is not NoneType]
    # A list is a tensor's only if no other type takes it. PyTorch's `lr` may be a 0-d tensor.
    is_vector = isinstance(value, list) and not name.startswith("optimizer.")
    if Tensor in get_args(hint) and (is_vector or not members):
        members.append(Tensor)
    if len(members) == 1 and members[0] not in _SCALARS:
        return validate_setting(value, members[0], name, old)
    # Try lists and strings last, because any number could also be read as either.
    for member in sorted(members, key=lambda m: (m is Tensor, m is str, get_origin(m) in _LISTS)):
        with suppress(SettingError):
            return validate_setting(value, member, name, old)
    raise _type_error(value, hint, name)


def _as_list(value: Any, hint: Any, name: str, old: list[Any]) -> list[Any]:
    """Read `[a, b]`, `a,b` or a single number. A dotted name refers to the last item."""
    hints = get_args(hint) or (Any,)
    if isinstance(value, _Dotted) and old:
        return [*old[:-1], validate_setting(value, hints[0], name, old[-1])]
    if hint == Sequence[Sequence[float]] and isinstance(value, str) and "[" not in value:
        raise SettingError(
            f"{name} must be a matrix, such as [[0.5,0.5],[0.5,0.5]], not {value!r:.200}; "
            "write out its rows, or load a file in Python with np.loadtxt(path)"
        )
    items = [value] if type(value) in (int, float) else value
    if isinstance(value, str) and value not in _NULL:
        items = _parse_text(value if value.lstrip().startswith(("[", "{")) else f"[{value}]", name)
    if not isinstance(items, list | tuple):
        raise _type_error(value, hint, name)
    if get_origin(hint) is not tuple or ... in hints:  # All items have the same type.
        hints = hints[:1] * len(items)
    if len(items) != len(hints):
        raise SettingError(f"{name} must have {len(hints)} values, not {value!r:.200}")
    return [
        validate_setting(item, item_hint, name)
        for item, item_hint in zip(items, hints, strict=True)
    ]


def _as_array(value: Any, kind: Any, name: str) -> Any:
    """Return a number or a list of numbers as a tensor or array that holds them exactly."""
    with suppress(ValueError):
        array = np.array(_parse_text(value, name, scalars=True))
        if array.dtype.kind in "bif":
            if kind is not Tensor:
                return array
            tensor = torch.from_numpy(array)
            is_single = tensor.is_floating_point() and tensor.equal(tensor.float().double())
            return tensor.float() if is_single else tensor
    raise SettingError(
        f"{name} must be a number or a list of numbers, not {value!r:.200}; a run saves a tensor "
        "or array only if it is a short vector, so pass a larger one in Python"
    )


def _as_mapping(value: Any, hint: Any, name: str, old: Config) -> Config:
    if not isinstance(value, dict):
        raise _type_error(value, hint, name)
    key_hint, item_hint = get_args(hint) or (Any, Any)
    result: dict[Any, Any] = dict(old) if isinstance(value, _Dotted) else {}
    for key, item in value.items():
        key = _as_scalar(key, int, f"each key of {name}") if key_hint is int else key
        result[key] = validate_setting(item, item_hint, f"{name}.{key}", old.get(key))
    return result


def _as_class_choice(value: Any, base: type, name: str, old: Any, default: Any) -> Any:
    """Validate the name of a class, its settings, or both.

    `value` looks like `Adam`, `{lr: 1}` or `{class_path: Adam, init_args: {lr: 1}}`, the form that
    it is converted to. Settings without a class apply to the class of `old`, or else of `default`.
    """
    if value in _NULL:
        raise SettingError(f"{name} is null; specify a class, or omit it to use the default")
    given: Config = dict(value) if isinstance(value, dict) else {"class_path": value}
    old = {"class_path": old} if isinstance(old, str) else old or {}
    result: Config = {}
    if (chosen := given.pop("class_path", old.get("class_path"))) is not None:
        result["class_path"], factory = find_class(str(chosen), base, name)
    elif isinstance(default, base):
        factory = type(default)
    else:
        raise SettingError(f"{name} has settings but no class; add --{name} NAME")
    if isinstance(factory, base):
        if given:
            raise SettingError(f"{name}: {chosen} is an instance, so its settings cannot be set")
        return chosen
    skip = int(base in FACTORY_BASES)  # The first argument is the parameters or the optimizer.
    arguments: Config = old.get("init_args", {})
    if class_name(result) == class_name(old):
        result = old | result
    else:
        arguments = _carry_over(arguments, factory, name, skip)
    for key, item in _entries(given):
        # `lr: 1` means `init_args: {lr: 1}`. `type(value)` keeps a `_Dotted` mapping dotted.
        item = _parse_text(item, name) if key in _ARGUMENT_GROUPS else type(value)({key: item})
        if not isinstance(item, dict | None):
            raise _type_error(item, dict, f"{name}.{key}")
        if key == "dict_kwargs":
            result[key] = result.get(key, {}) | (item or {})
        else:
            arguments = _as_arguments(item or {}, factory, name, arguments, default, skip)
    # The last call only marks the required settings that are still missing.
    return result | {"init_args": _as_arguments({}, factory, name, arguments, default, skip)}


def _carry_over(earlier: Config, factory: Any, name: str, skip: int) -> Config:
    """Return the settings of the previous class that the newly selected `factory` accepts."""
    arguments: Config = {}
    if skip and inspect.isfunction(factory):  # A function that returns an optimizer gets none.
        return arguments
    for key in parameters_of(factory, skip):
        if key in earlier and not isinstance(earlier[key], Missing):
            with suppress(SettingError):
                arguments = _as_arguments({key: earlier[key]}, factory, name, arguments, skip=skip)
    return arguments


def _as_arguments(
    given: Config, factory: Any, name: str, old: Config, default: Any = None, skip: int = 0
) -> Config:
    """Validate the keyword arguments of a class or function, and merge them over `old`.

    A required argument becomes `Missing`, unless the object `default` has it as an attribute.
    `skip` is 1 for an optimizer, whose first argument is not a setting, and otherwise 0.
    """
    parameters, result = parameters_of(factory, skip), dict(old)
    # The settings of an optimizer function bypass jsonargparse, and are parsed as plain YAML.
    is_untyped = skip and inspect.isfunction(factory)
    for key, value in _entries(given):
        if key.endswith("+"):  # `--name+=item` appends to a list.
            key, value = key[:-1], _parse_text(value, name)
            earlier = result[key] if isinstance(result.get(key), list) else []
            value = [*earlier, *(value if isinstance(value, list) else [value])]
        path = f"{name}.{key}".lstrip(".")
        if key not in parameters and not (is_untyped and takes_any_keyword(factory)):
            raise _unknown_setting(factory, list(parameters), path)
        hint, parameter_default = parameters.get(key, Parameter(Any))
        value = value.value if isinstance(value, Unrounded) else value  # From `_carry_over`.
        if key in integer_fields(factory) and _converts_numbers(factory):
            value = _with_integers(value, factory, key)
        is_empty = value is None and path.startswith("cluster.")
        if is_empty and isinstance(factory, type) and is_built_in(factory):
            if parameter_default is REQUIRED:
                raise SettingError(f"{path} is empty; give it a value")
            is_ignored = given.get("kind", "slow") != "slow"  # As other faults do with `factor`.
            if parameter_default is not None and not is_ignored:
                raise SettingError(f"{path} is empty; give it a value, or remove it")
        if is_untyped:
            result[key] = _parse_text(value, path, scalars=isinstance(given, _Dotted))
        elif value in _NULL and name not in ("", "cluster", "budget") and not selectable_base(hint):
            result[key] = None  # A class may accept it, whatever its annotations say.
        else:
            result[key] = validate_setting(value, hint, path, result.get(key), parameter_default)
    for key, parameter in parameters.items():
        if parameter.default is REQUIRED and not hasattr(default, key):
            result.setdefault(key, Missing(name, key))
    return result


def _converts_numbers(cls: Any) -> bool:
    """A subclass's own `__post_init__` may not call the one that reads an `Unrounded`."""
    return getattr(cls, "__post_init__", cls).__module__.startswith("offbeat.")


def _with_integers(value: Any, owner: Any, key: str) -> Any:
    """Convert the floats that a built-in integer field takes in Python, and so may have saved."""
    if isinstance(value, dict):
        return type(value)({name: _with_integers(v, owner, key) for name, v in value.items()})
    if isinstance(value, list):
        return [_with_integers(item, owner, key) for item in value]
    number = nearest_whole(_read_scalar(value) if isinstance(value, str) else value)
    is_never = number == math.inf and issubclass(owner, Method) and key != "servers"
    is_own_method = issubclass(owner, Method) and not is_built_in(owner)
    if type(number) is float and (integer_fields(owner)[key] or is_never or is_own_method):
        carrier = Unrounded()
        carrier.value = number
        return carrier
    return number if type(number) is int else value


def _entries(mapping: Config) -> Iterator[tuple[str, Any]]:
    """Yield a mapping's items, with a key such as `a.b` split into `a` and a nested mapping."""
    for key, value in mapping.items():
        yield from nest_dotted_name(str(key), value).items()


def _parse_text(value: Any, name: str, *, scalars: bool = False) -> Any:
    """Parse text in braces or brackets, or any text if `scalars`, as YAML. Keep other values."""
    if isinstance(value, str) and (scalars or value.lstrip().startswith(("{", "["))):
        try:
            return yaml12.load(value)
        except yaml12.RejectedDocument as error:
            raise SettingError(f"--{name}: {error.problem}") from error
        except yaml.YAMLError, ValueError:
            pass  # The caller rejects it, unless it may be a string.
    return value


def _union_members(hint: Any) -> list[Any]:
    """Return the types in a union, except `Tensor`, which is the last resort."""
    is_union = get_origin(hint) in (Union, UnionType)
    members = map(without_alias, get_args(hint))
    return [member for member in members if member is not Tensor] if is_union else [hint]


def _type_error(value: Any, hint: Any, name: str) -> SettingError:
    """Return the error for a value of the wrong type, with the expected type in words."""
    words = _SCALARS | {NoneType: "null"} | dict.fromkeys(_MAPPINGS, "a mapping")
    words |= dict.fromkeys(_LISTS, "a list, such as a,b")
    expected = [
        f"one of {', '.join(map(repr, get_args(member)))}"
        if get_origin(member) is Literal
        else words.get(get_origin(member) or member, getattr(member, "__name__", str(member)))
        for member in _union_members(hint)
    ]
    return SettingError(f"{name} must be {' or '.join(expected)}, not {str(value)!r:.200}")


def _unknown_setting(factory: Any, known: list[str], path: str) -> UnknownSettingError:
    owner, _, key = path.rpartition(".")
    listed = f"; its settings are {', '.join(known)}" if known else "; it takes no settings"
    hint = period_hint(key, known) or did_you_mean(key, known, listed)
    if factory.__name__ == "Digits" and key in ("path", "target"):
        hint = "; for your own data, add --problem CSV or --problem ImageFolder"
    where = f"{owner}: " if owner else ""
    error = UnknownSettingError(f"{where}{factory.__name__} has no setting {key!r}{hint}")
    error.name = path
    return error
