"""Keep credentials out of packed state, such as a callback's `state_dict`."""

from __future__ import annotations

from itertools import chain, repeat
from typing import Any

from ..util.credentials import PLACEHOLDER, hide_arguments, hide_credentials, hide_named
from .packing import ATOMS, _required_class
from .places import ABSENT


def without_credentials(packed: Any, name: object = None) -> Any:
    """Return a packed value, or a list of changes, with a placeholder for each credential."""
    match packed:
        case tuple(("mapping", label, kind, keys, values)):
            return "mapping", label, kind, keys, list(map(without_credentials, values, keys))
        case tuple(("named_tuple", label, cls, items)):
            names = _required_class(cls)._fields
            return "named_tuple", label, cls, list(map(without_credentials, items, names))
        case tuple() | list():
            return type(packed)(map(without_credentials, hide_arguments(packed)))
        case _:
            return hide_credentials(hide_named(name, packed))


def with_credentials(packed: Any, live: Any) -> Any:
    """Undo `without_credentials`, with what another packed value has in the same places."""
    match packed, live:
        case str(), _ if PLACEHOLDER in packed and type(live) in ATOMS:
            return live
        case tuple(("mapping", *head, keys, values)), tuple(("mapping", _, _, live_keys, others)):
            pairs = zip(live_keys, others, strict=True)
            by_key = {repr(key): other for key, other in pairs}
            others = [by_key.get(repr(key), ABSENT) for key in keys]
            return "mapping", *head, keys, list(map(with_credentials, values, others))
        case tuple() | list(), tuple() | list():
            return type(packed)(map(with_credentials, packed, chain(live, repeat(ABSENT))))
        case _:
            return packed
