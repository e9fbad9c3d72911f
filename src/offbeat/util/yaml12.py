"""Read and write YAML with YAML 1.2 number syntax, as jsonargparse does.

PyYAML treats `12e5` as a string and writes it unquoted, so it would be read back as a number.
"""

from __future__ import annotations

import re
from typing import Any, ClassVar

import yaml

_NUMBER = re.compile(
    r"[-+]?[0-9][0-9_]*(\.[0-9_]*)?[eE][-+]?[0-9]+$|\.[0-9][0-9_]*([eE][-+][0-9]+)?$"
)
_NO_NUMBER = re.compile(r"\._[0-9_]*$")
"""jsonargparse takes it for one, and then fails."""


class _Loader(yaml.SafeLoader):
    """A date is a text to it, which whoever wants one makes it of."""

    yaml_implicit_resolvers: ClassVar = {
        first: [known for known in resolvers if known[0] != "tag:yaml.org,2002:timestamp"]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


class _Dumper(yaml.SafeDumper):
    """It quotes what the loader would take for something else."""


_FLOAT, _BEGINNINGS = "tag:yaml.org,2002:float", list("-+.0123456789")
_Loader.add_implicit_resolver(_FLOAT, _NUMBER, _BEGINNINGS)
for _pattern in (_NUMBER, _NO_NUMBER):
    _Dumper.add_implicit_resolver(_FLOAT, _pattern, _BEGINNINGS)


def load(text: str | bytes) -> Any:
    """What it describes.

    Raises:
        yaml.YAMLError: nothing.
    """
    return yaml.load(text, _Loader)


def dump(described: Any, **layout: Any) -> str:
    """The inverse of `load`, in the order that mappings have; `layout` is `yaml.dump`'s."""
    return yaml.dump(described, Dumper=_Dumper, sort_keys=False, **layout)
