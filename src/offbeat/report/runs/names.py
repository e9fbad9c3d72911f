"""What each run is called in a report: its method, what sets it apart, and whether it was real."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Sequence

from ...experiments.config_diff import differing, settings, shown
from ...experiments.runs import Run
from ...util.labels import label

UNNAMED = ("evaluator", "threads", "device", "fuse_conv")
"""Settings that say how a run was computed, not what it is."""

MARKS = {"processes": "real", "loop": "real", "replay": "replay", "predicted": "predicted"}
"""What a name adds by mode."""

TOLD = 4
"""Settings that a name holds at most."""

_ARGUMENTS = "problem.arguments"
_BETWEEN_OPTIONS = re.compile(r" (?=--?[a-zA-Z]|[\w.]+=)")


def run_names(runs: Sequence[Run], labels: Sequence[str]) -> list[str]:
    """The labels, with the settings in which runs of one method and problem differ.

    Runs of a script that would still share a name get the arguments in which they differ.
    """
    names, keys = list(labels), list(map(problem_key, runs))
    flat = [settings(run.description.config) for run in runs]
    groups = list(zip(names, keys, strict=True))
    for group, count in Counter(groups).items():
        if count == 1:
            continue
        same = [k for k, other in enumerate(groups) if other == group]
        found = {name for k in same for name in differing(flat[same[0]], flat[k])}
        known = dict.fromkeys(name for k in same for name in flat[k])
        apart = [name for name in known if name in found and name not in (*UNNAMED, _ARGUMENTS)]
        for k in same:
            told = [_told(flat[k], name) for name in apart[:TOLD]]
            names[k] = ", ".join([group[0], *filter(None, told)])
    groups = list(zip(names, keys, strict=True))
    options = [_BETWEEN_OPTIONS.split(str(each.get(_ARGUMENTS, ""))) for each in flat]
    for k, group in enumerate(groups):
        peers = [each for each, other in zip(options, groups, strict=True) if other == group]
        own = [text for text in options[k] if text and any(text not in each for each in peers)]
        names[k] = ", ".join([names[k], *own[:TOLD]])
    return names


def marked(name: str, run: Run) -> str:
    """That name, and after it that the run is not simulated: `AsyncSGD (real)`."""
    mark = MARKS.get(run.mode)
    return name if mark is None else f"{name} ({mark})"


def problem_key(run: Run) -> str:
    """Equal for runs whose metrics may share an axis: of one problem, judged on the same part."""
    flat = settings({"problem": run.description.config.get("problem")})
    flat.pop(_ARGUMENTS if run.description.is_script else "problem.batch_size", None)
    flat["data_version"] = run.description.config.get("data_version")
    return json.dumps([run.description.evaluate_on, flat], default=str)


def _told(flat: dict[str, object], name: str) -> str:
    """`lr 0.03`; nothing for what is not set."""
    value = flat.get(name)
    if value is None or value in ("", [], {}):
        return ""
    text = shown(flat, name) if isinstance(value, str) else label(value)
    return f"{name.rpartition('.')[2]} {text}"
