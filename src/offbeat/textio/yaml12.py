"""Read and write YAML with YAML 1.2 number syntax, as jsonargparse does.

PyYAML treats `12e5` as a string and writes it unquoted, so it would be read back as a number.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, ClassVar

import yaml

_NUMBER = re.compile(
    r"[-+]?[0-9][0-9_]*(\.[0-9_]*)?[eE][-+]?[0-9]+$|\.[0-9][0-9_]*([eE][-+][0-9]+)?$"
)
"""Matches floats such as `1e-3`, `1.5e3` and `.5`."""
_FALSE_NUMBER = re.compile(r"\._[0-9_]*$")
"""Matches strings such as `._1`, which jsonargparse takes for numbers and then fails to parse."""
_WIDE_SPACE = "[\u00a0\u2007\u202f\u3000]"
_LAYOUT = re.compile(r"""(?m)("[^"\n]*"|'[^'\n]*')|^(?:-|[^\S\n])+|[^\S\n]*(?:[:#][^\S\n]*|$)""")
"""Matches indentation, and spaces around a colon or at the end of a value. Group 1 is quoted."""

MAX_DEPTH = 64
"""The deepest nesting of mappings and lists."""
MAX_ALIASED = 100_000
"""The maximum number of values that the aliases of a document may expand to."""


class RejectedDocument(yaml.MarkedYAMLError):
    """A document that PyYAML would accept has a duplicate key or exceeds a limit."""


class _Loader(yaml.SafeLoader):
    """Keeps dates as strings, and rejects duplicate keys and documents beyond the limits."""

    yaml_implicit_resolvers: ClassVar = {
        first: [known for known in resolvers if known[0] != "tag:yaml.org,2002:timestamp"]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }
    _depth = 0
    _aliased = 0
    """The number of values that the aliases so far expand to."""

    def compose_node(self, parent: Any, index: Any) -> Any:
        event: Any = self.peek_event()
        _require_depth(self._depth, event.start_mark)
        self._depth += 1
        node: Any = super().compose_node(parent, index)
        self._depth -= 1
        if isinstance(event, yaml.AliasEvent):
            self._count_expansion(node, self._depth, event.start_mark)
        elif isinstance(node, yaml.MappingNode):
            self._require_unique_keys(node)
        return node

    def _count_expansion(self, node: Any, depth: int, mark: yaml.Mark) -> None:
        """Count the values behind an alias, so that a small file cannot expand without limit."""
        if node.end_mark is None:
            raise _error("it contains a circular reference", mark)
        _require_depth(depth, mark)
        self._aliased += 1
        if self._aliased > MAX_ALIASED:
            raise _error(f"aliases expand to more than {MAX_ALIASED:,} values", mark)
        if isinstance(node, yaml.CollectionNode):
            for item in node.value:  # A mapping's items are (key, value) pairs.
                for child in item if isinstance(item, tuple) else [item]:
                    self._count_expansion(child, depth + 1, mark)

    def _require_unique_keys(self, node: yaml.MappingNode) -> None:
        line_of_key: dict[str, int] = {}
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode) and key.value != "<<":  # Merge keys may repeat.
                mark: Any = key.start_mark
                if key.value in line_of_key:
                    first = line_of_key[key.value]
                    raise _error(f"duplicate key {key.value!r}, first set on line {first}", mark)
                line_of_key[key.value] = mark.line + 1

    def construct_number(self, node: Any) -> float:
        """Read `1e3` as an integer, which both integer and float settings accept."""
        value = self.construct_yaml_float(node)
        is_integer = "e" in node.value.lower() and value.is_integer() and 1 < abs(value) < 2**53
        return int(value) if is_integer else value


def _require_depth(depth: int, mark: yaml.Mark) -> None:
    if depth > MAX_DEPTH:
        raise _error(f"nested more than {MAX_DEPTH} levels deep", mark)


def _error(problem: str, mark: yaml.Mark) -> yaml.YAMLError:
    return RejectedDocument(problem=problem, problem_mark=mark)


class _Dumper(yaml.SafeDumper):
    """Quotes strings that `_Loader` or jsonargparse would read as numbers."""


_FLOAT, _FIRST_CHARACTERS = "tag:yaml.org,2002:float", list("-+.0123456789")
_Loader.add_implicit_resolver(_FLOAT, _NUMBER, _FIRST_CHARACTERS)
_Loader.add_constructor(_FLOAT, _Loader.construct_number)
for _pattern in (_NUMBER, _FALSE_NUMBER):
    _Dumper.add_implicit_resolver(_FLOAT, _pattern, _FIRST_CHARACTERS)

# The same quoting rules with libyaml's C emitter, if it is installed.
_FastDumper: Any = type(
    "_FastDumper",
    (getattr(yaml, "CSafeDumper", yaml.SafeDumper),),
    {"yaml_implicit_resolvers": _Dumper.yaml_implicit_resolvers},
)


def load(text: str | bytes) -> Any:
    """Parse a YAML document. No-break spaces, as in text from web pages, may lay it out.

    Raises:
        yaml.YAMLError: if it is invalid, has a duplicate key or exceeds a limit.
    """
    if isinstance(text, str) and re.search(_WIDE_SPACE, text):
        text = _LAYOUT.sub(lambda match: match[1] or re.sub(_WIDE_SPACE, " ", match[0]), text)
    return yaml.load(text, _Loader)


def dump(described: Any, **layout: Any) -> str:
    """Serialize a value for `load`, keeping the key order. `layout` is passed to `yaml.dump`."""
    if not layout:
        with suppress(UnicodeEncodeError):  # libyaml rejects file names that are not valid UTF-8.
            return yaml.dump(described, Dumper=_FastDumper, sort_keys=False)
    return yaml.dump(described, Dumper=_Dumper, sort_keys=False, **layout)
