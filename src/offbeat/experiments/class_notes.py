"""Notes on what offbeat cannot see of the user's plain subclasses; see `util.plain_classes`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from torch import Tensor
from torch.utils.data import Dataset

from ..core.method import Method
from ..problems import Data, Problem, Samples
from ..util.notices import Note, NoteKind, of_kind
from ..util.plain_classes import declaration_advice, extra_attributes, plain_parts


def with_class_notes(notes: Sequence[str], *values: Any) -> list[str]:
    """Return the notes, with one for each class in the values that needs and lacks one."""
    result = list(notes)
    for part in (part for value in values for part in plain_parts(value)):
        start = f"{type(part).__name__} has no @dataclass of its own"
        kind = f"{NoteKind.PLAIN_CLASS} {type(part).__name__}"
        if not of_kind(kind, result):
            result += [Note(f"{start}, so {effect}", kind) for effect in _unseen_attributes(part)]
    return result


def _unseen_attributes(part: Any) -> Iterator[str]:
    attributes = extra_attributes(part)
    if isinstance(part, Problem):  # Its data has checksums.
        attributes = {name: item for name, item in attributes.items() if not _is_data(item)}
    if attributes:
        state = ", and keep training state in node.state" if isinstance(part, Method) else ""
        yield (
            "saved runs, sweeps and reports cannot tell apart the values of "
            f"{', '.join(attributes)}; {declaration_advice(part, attributes)}{state}"
        )


def _is_data(value: Any) -> bool:
    if isinstance(value, dict | list | tuple) and value:
        return all(map(_is_data, value.values() if isinstance(value, dict) else value))
    return isinstance(value, Tensor | np.ndarray | Dataset | Samples | Data)
