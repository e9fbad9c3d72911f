"""Show a matrix or a long list in a label as its class and size."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

_MAX_CHARS = 60
"""The longest list that is spelled out. Two faults or a dozen milestones still fit."""
_ONLY_ARGUMENT = re.compile(r"\(\w+=(\d+(?:(?:\u00d7\d+)+| \u00d7 \w+| values)(?: #\d+)?)\)")


class ShortLists:
    """A function that turns "WeightedGraph(weights=[[0.5, ...], ...])" into its class and size.

    Different lists in `texts` that would look alike are numbered in their order, as in "#2".
    """

    def __init__(self, texts: Iterable[str] = ()) -> None:
        self._by_size: dict[str, list[str]] = {}
        for listed in dict.fromkeys(each for text in texts for each in _long_lists(text)):
            self._by_size.setdefault(_size(listed), []).append(listed)

    def __call__(self, text: str) -> str:
        for listed in list(_long_lists(text)):
            size = _size(listed)
            alike = self._by_size.get(size, [])
            number = f" #{alike.index(listed) + 1}" if len(alike) > 1 and listed in alike else ""
            text = _ONLY_ARGUMENT.sub(r"(\1)", text.replace(listed, size + number, 1))
        return text


def _long_lists(text: str) -> Iterator[str]:
    """Yield the outermost long lists. A list of one item is not long, but that item may be."""
    depth = 0
    start = 0
    for bracket in re.finditer(r"[\[\]]", text) if len(text) > _MAX_CHARS else ():
        if bracket[0] == "[":
            start = start if depth else bracket.start()
            depth += 1
        elif depth:
            depth -= 1
            listed = text[start : bracket.end()]
            if depth == 0 and len(listed) > _MAX_CHARS:
                yield from [listed] if len(_items(listed)) > 1 else _long_lists(listed[1:-1])


def _items(listed: str) -> list[str]:
    """Split a list at its own commas, or at spaces, which separate the items of an array."""
    items = [""]
    depth = 0
    for token in re.findall(r"[,\s]+|[^,\s]+", listed[1:-1]):
        depth += sum(map(token.count, "([{")) - sum(map(token.count, ")]}"))
        if depth == 0 and not token.strip(", \n"):
            items.append("")
        else:
            items[-1] += token
    return list(filter(None, items))


def _size(listed: str) -> str:
    """Return the shape of a matrix, or the length of a list and the class that its items share."""
    items = _items(listed)
    if "..." in items:  # A large tensor prints only its corners.
        return "..."
    is_nested = all(item.startswith("[") for item in items)
    if is_nested and len({len(_items(item)) for item in items}) == 1:
        return f"{len(items)}\u00d7{_size(items[0]).partition(' ')[0]}"
    classes = {item.partition("(")[0] for item in items}
    if len(classes) == 1 and min(classes).isidentifier():
        return f"{len(items)} \u00d7 {min(classes)}"
    return f"{len(items)} values"
