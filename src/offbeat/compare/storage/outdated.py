"""Find out whether the saved runs of a comparison follow the rules of another release."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from ...experiments.overrides import replaced
from ...grid.cell_names import final_folder, final_seeds
from ...grid.storage import is_from_this_release, read_result
from ...grid.tasks import Batch
from ...simulator.other_releases import changed_model, has_model_of_other_release
from ...simulator.probe import ROUNDING
from ..tuning.tasks import TRIALS_FOLDER, Plan


def changed_result(plan: Plan, directory: Path) -> str | None:
    """Describe a result of another release that this one does not give, for `lock_manifest`."""
    seeds = {name: final_seeds(directory, name) for name in plan.entries}
    runs = [
        (final_folder(directory, name, seed), replaced(experiment, {"seed": seed}))
        for name, experiment in zip(seeds, plan.experiments(seeds, math.nan), strict=True)
        for seed in sorted(seeds[name])
        if has_model_of_other_release(final_folder(directory, name, seed))
    ]
    if runs:
        return changed_model(runs)
    return _changed_trial(plan, directory, [name for name in plan.entries if not seeds[name]])


def _changed_trial(plan: Plan, directory: Path, rows: Collection[str]) -> str | None:
    """A trial saves no model, so train one of these rows again: that with the lowest rate."""
    results = map(read_result, directory.glob(f"{TRIALS_FOLDER}/*/") if rows else ())
    trials = [
        (result["rate"], result["label"], result["seed"])
        for result in results
        if isinstance(result, dict) and result.get("label") in rows
        if not (result["error"] or is_from_this_release(result))
    ]
    if not trials:
        return None
    rate, label, seed = min(trials)
    task = plan.trial(label, rate, seed)
    saved = task.folder and task.load(task.folder)
    if not saved:  # Other settings were tuned too.
        return "it has no saved model with which to check its trials"
    task = replace(task, folder=None)
    [now] = Batch([task], [task]).run()
    if math.isclose(now.loss, saved.loss, rel_tol=ROUNDING):
        return None
    return f"a trial of {label} now has loss {now.loss:.5g} instead of {saved.loss:.5g}"
