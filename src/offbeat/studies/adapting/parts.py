"""Reduce a study to some of its parts, with the claims and figures that they support.

A part is one grid of runs. Parts are removed when the user selects others with `--part`, or when
they cannot use the user's problem.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable

from ..cells import mapping_in
from ..claims import comparisons
from ..grid import NoMatch, select
from ..schema import Part, Published, Selector, Study, StudyError, unknown
from .variables import labelled_layers

_PART_ARGUMENT = re.compile(r"""\bpart\s*=\s*["']([^"']+)["']""")  # As in ref("loss", part="a").
_UNTESTED = "claims are about those runs and are left out"


def prerequisites(study: Study, name: str) -> set[str]:
    """Return the other parts whose tuned values or results a part uses."""
    part = study.parts[name]
    layers = [part.settings, *labelled_layers(study, name)]
    used = {study.part_of(reuse) for layer in layers if (reuse := mapping_in(layer, "reuse"))}
    expressions = [part.tune.by, *(measure.value for measure in study.measures_of(name).values())]
    used.update(other for text in expressions for other in _PART_ARGUMENT.findall(text))
    return used.intersection(study.parts) - {name}


def with_parts(study: Study, names: Collection[str]) -> Study:
    """Return the study with only these parts and their prerequisites."""
    if not names:
        raise StudyError(f"no part is selected; choose from {', '.join(study.parts)}")
    kept, waiting = set[str](), list(names)
    while waiting:
        if (name := waiting.pop()) not in study.parts:
            raise unknown("part", name, study.parts)
        kept.add(name)
        waiting += prerequisites(study, name) - kept
    others = [name for name in study.parts if name not in kept]
    reasons = [f"Parts not selected: {', '.join(others)}."] if others else []
    parts = {name: part for name, part in study.parts.items() if name in kept}
    return restrict_to_parts(study, parts, reasons).model_copy(update={"selected": list(names)})


def restrict_to_parts(study: Study, parts: dict[str, Part], reasons: Iterable[str]) -> Study:
    """Return the study with `parts`, without the claims and figures that need any other runs."""
    smaller, first = study.model_copy(update={"parts": parts}), next(iter(study.parts))

    def parts_remain(*selectors: Selector) -> bool:
        """Return whether every selector refers to a part that remains."""
        if study.scale == "smoke" and any(s.get("part", first) not in parts for s in selectors):
            return False  # The file may omit this part at the smoke scale, so do not raise.
        return all(study.part_of(selector) in parts for selector in selectors)

    claims = [
        claim
        for claim in study.claims
        if parts_remain(claim.of, claim.of | (claim.than if isinstance(claim.than, dict) else {}))
        and _points_remain(comparisons, smaller, claim)
    ]
    figures = {
        name: figure
        for name, figure in study.figures.items()
        if parts_remain(figure.of) and _points_remain(select, smaller, figure.of)
    }
    published: list[Published] = []
    for source in study.published:
        rows = [row for row in source.rows if parts_remain(source.of | row.of)]
        if rows or not source.rows:
            published.append(source.model_copy(update={"rows": rows}))
    changes = [*study.changes, *reasons]  # The report lists these sentences.
    if (untested := len(study.claims) - len(claims)) and study.scale != "smoke":
        # A study can be reduced twice, by `--part` and then by `--problem`.
        other = "the other " if any(_UNTESTED in text for text in study.changes) else ""
        changes.append(f"{untested} of {other}{len(study.claims)} {_UNTESTED}.")
    update = {"claims": claims, "figures": figures, "published": published, "changes": changes}
    return smaller.model_copy(update=update)


def _points_remain(find: Callable[..., object], *args: object) -> bool:
    """Return False if `find(*args)` selects grid points that no longer exist."""
    try:
        find(*args)
    except NoMatch:
        return False
    except StudyError:
        pass  # Keep the item, so that validation reports the error with its place in the file.
    return True
