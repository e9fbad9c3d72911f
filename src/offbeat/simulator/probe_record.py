"""Keep the probes in a record of inputs, and match a later call with them."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..experiments.experiment import Experiment
from ..experiments.identity.input_record import (
    InputRecord,
    check_inputs,
    record_inputs,
    settings_checksum,
)
from ..problems.supervised import DEFAULT_FRACTION, Supervised
from ..problems.widening import WIDENS
from ..util.callers import set_context_var
from .kept_variables import keeping_variables
from .probe import Probe, changed_beginning, probe
from .user_state import UserState

_NUMBER = re.compile(r"-?\d+(\.\d+)?(e[-+]?\d+)?")


def shares_probe(setting: str, text: str) -> bool:
    """Return whether a value is a mere number. One of the problem's may select other data."""
    return bool(_NUMBER.fullmatch(text)) and not setting.startswith("problem.")


def record_with_probe(experiment: Experiment) -> InputRecord:
    """Return the record of inputs of a single run, with its probe.

    Recording calls the model factory with a fixed seed. If that changes an input, as when it puts
    a new head on a reused model, the record also has the result, which any process can reproduce.
    """
    start = UserState.of_training(experiment)
    record = record_inputs([experiment])
    if start.changes():
        again = record_inputs([experiment])["parts"]
        record["parts"] += [entry for entry in again if entry not in record["parts"]]
    return check_probe(record, experiment)[0]


def check_run_inputs(
    saved: Mapping[str, Any], experiment: Experiment
) -> tuple[InputRecord, str | None]:
    """Like `check_inputs`, for a result of `record_with_probe`."""
    start = UserState.of_training(experiment)
    record, change = check_inputs(saved, [experiment])
    return check_inputs(saved, [experiment]) if change and start.changes() else (record, change)


def check_probe(record: InputRecord, experiment: Experiment) -> tuple[InputRecord, str | None]:
    """Return a run's record with this machine's probe, and what has changed since its saved ones.

    Take the checksums first, since training may change the variables of the user's code.
    """
    saved = record.get("probes", [])
    new, change = compare_probes(saved, experiment)
    return record | {"probes": [*saved, new] if new else saved}, change


def compare_probes(
    olds: Sequence[Any], experiment: Experiment
) -> tuple[dict[str, Any] | None, str | None]:
    """Return the probe to save if this machine has none yet, and what has changed since `olds`."""
    settings = probed_settings(experiment)
    with keeping_variables(experiment):
        now = probe(experiment, is_saved=bool(olds))
        if now is None:
            return None, None
        # Another release may describe the same settings in other words.
        olds = [o for o in olds if o["settings"] == settings or o["machine"] != now["machine"]]
        change = changed_beginning(olds, now, experiment)
        is_foreign = all(old["machine"] != now["machine"] for old in olds)
        if change and not (is_foreign and _begins_as_before(olds, experiment)):
            return None, f"a file, library or variable changed the {change}"
    return {"settings": settings, **now} if is_foreign else None, None


def probed_settings(experiment: Experiment) -> int:
    """Return a checksum of the settings that a probe depends on."""
    plain = replace(experiment, seed=0, track=(), evaluator="serial", evaluate_in_step=None)
    return settings_checksum(plain)


def _begins_as_before(olds: Sequence[Probe], experiment: Experiment) -> bool:
    """Return whether the saved probes match one that follows the rules of an earlier release."""
    candidates = [experiment]
    problem = experiment.problem
    is_tracked = "validation" in experiment.track and experiment.data_version is None
    if is_tracked and isinstance(problem, Supervised) and problem.validation == DEFAULT_FRACTION:
        # Without `track`, the probe of such a run had no hold-out.
        candidates.append(replace(experiment, problem=problem._with_validation(None), track=()))
    with set_context_var(WIDENS, False):
        for candidate in candidates:
            earlier = probe(candidate)
            if earlier and not changed_beginning(olds, earlier, candidate):
                return True
    return False
