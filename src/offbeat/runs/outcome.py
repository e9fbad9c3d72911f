"""Why a run stopped, and whether it fell short of its budget or target.

A run that raised no error may still have a *shortfall*: it was stopped from outside, never updated
its model, ended before its budget, or missed its target. Tables and legends mark such runs.

They also mark *artifacts*: results that say more about the setup than about the method. Unlike a
shortfall, an artifact never changes the tuning, or the verdict of a study.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import networkx as nx
import numpy as np

from ..core.trace import FAULT_KINDS, Trace
from ..experiments.config_diff import settings
from ..experiments.description import Description
from ..experiments.metrics import Metrics
from ..experiments.stops import Stop
from ..util.notices import Note, NoteKind, with_advice, without_advice

UNFINISHED = "unfinished"
"""The `stop` of a script's job that is still running, or was killed."""
NEVER_UPDATED, ENDED_SHORT, MISSED_TARGET = "never updated", "ended short", "missed the target"
TARGET_STOPS = ("accuracy", "train_loss")
"""The `stop` values of runs that met a target of their budget."""
TARGET_LOSS_RANGE = 0.95
"""A run aims to end between this fraction of `budget.train_loss` and the target itself."""

EXTERNAL_STOP_LABELS = {
    "interrupted": "interrupted",
    "early": "stopped early",
    UNFINISHED: UNFINISHED,
}
"""The `stop` values of runs that were stopped externally, and their labels."""
SHORTFALL_LABELS = (NEVER_UPDATED, ENDED_SHORT, MISSED_TARGET, *EXTERNAL_STOP_LABELS.values())
BARELY_TRAINED = "barely trained"
ACCURACY_REACHED = "target accuracy reached"
"""What sweep.csv stores for a run that met the accuracy of its budget."""
_STOP_TEXTS = EXTERNAL_STOP_LABELS | {
    "samples": "sample budget reached",
    "seconds": "time budget reached",
    "accuracy": ACCURACY_REACHED,
    "train_loss": "target training loss reached",
    "finished": "all workers finished",
    "journal": "end of the recorded run",
}
_ROUNDING_TOLERANCE = 1e-7
"""The relative change of float32 parameters that averaging equal models can cause."""
_LEAST_LOSS_DECREASE = 0.1
"""A run barely trained if its loss fell by less than this fraction."""
_MAX_UNUSED_SHARE = 0.05
"""A run is marked if more than this share of its gradients came after its model's last update."""
_STEPS_TO_USE_ALL_EDGES = 10
"""With fewer steps per worker, random gossip may leave a connected graph's edges unused."""


class Shortfall(NamedTuple):
    """How a run without an error fell short: a label for tables and legends, and the details."""

    label: str
    text: str


class History(Protocol):
    """The attributes of a run that reports and charts use."""

    metrics: list[Metrics]
    mode: str
    stop: Stop
    error: str | None
    trace: Trace
    notes: list[str]

    @property
    def description(self) -> Description: ...
    @property
    def shortfall(self) -> Shortfall | None: ...


def shortfall_of(run: History) -> Shortfall | None:
    """Implement `Run.shortfall` from stored values, so that it also applies to loaded runs."""
    if run.error or run.stop == "journal":  # A replay stops where its recording does.
        return None
    if label := EXTERNAL_STOP_LABELS.get(run.stop):
        return Shortfall(label, Note(f"the run is incomplete: {label}", NoteKind.ENDING))
    if not run.metrics or run.description.is_script:
        return None
    last, budget = run.metrics[-1], run.description.config["budget"]
    target_accuracy, target_loss = budget.get("accuracy"), budget.get("train_loss")
    if last.distance_from_start <= _ROUNDING_TOLERANCE * last.parameter_norm:
        return Shortfall(
            NEVER_UPDATED,
            with_advice(
                f"the model was never updated in {last.samples:,} samples, so the results are "
                "those of the initial model",
                "raise the budget until a round ends, or check the learning rate",
                NoteKind.ENDING,
            ),
        )
    has_reached_target = run.stop in TARGET_STOPS or any(
        (target_accuracy and row.accuracy >= target_accuracy)
        or (target_loss and row.train_loss <= target_loss)
        for row in run.metrics
    )
    if has_reached_target:
        return None
    if (used := _fraction_if_ended_short(run)) is not None:
        text = f"only {int(100 * used)}% of the budget was used: {_why_ended_short(run)}"
        return Shortfall(ENDED_SHORT, Note(text, NoteKind.ENDING))
    missed: list[str] = []
    if target_accuracy:
        missed.append(f"accuracy {target_accuracy:g} (it ended at {last.accuracy:.4g})")
    if target_loss:
        missed.append(f"training loss {target_loss:g} (it ended at {last.train_loss:.4g})")
    text = f"the budget ended before the run reached {' or '.join(missed)}"
    if target_accuracy and not target_loss and math.isnan(last.accuracy):
        text = "budget.accuracy has no effect, since the problem has no accuracy"
    return Shortfall(MISSED_TARGET, Note(text, NoteKind.ENDING)) if missed else None


def off_target_note(run: History) -> str | None:
    """Say where a run ended, if it met its target but its final model is not at that target."""
    if run.error or run.shortfall or not run.metrics or run.description.is_script:
        return None
    last, budget = run.metrics[-1], run.description.config["budget"]
    is_real = run.mode != "simulated"
    if run.stop == "accuracy":
        if last.accuracy >= budget["accuracy"]:
            return None
        where = f"accuracy {last.accuracy:.4g}, below its target of {budget['accuracy']:g}"
    else:
        target = budget.get("train_loss")
        has_met = target and (run.stop == "train_loss" or last.train_loss <= target)
        if not has_met or TARGET_LOSS_RANGE <= last.train_loss / target <= 1:
            return None
        where = f"training loss {last.train_loss:.4g}, not at its target of {target:g}"
    why = (
        "a real run trains on while it is evaluated" if is_real else "it passed the target too fast"
    )
    return Note(f"the run ended at {where}, because {why}", NoteKind.ENDING)


def unused_work_note(run: History) -> str | None:
    """Say so if many gradients were completed after the servers' last update of the model.

    For example, `FedAvg(local_epochs=10)` has the same model after 10 and after 19 epochs. The mark
    changes no ranking.

    This misses local steps that a worker finished before that update, but never sent. It sees a
    user's server only if that updates its model with `node.apply`, or with `node.load` and
    `taken_at`. A run is not checked if it stopped at a target, fell short or has an incomplete
    trace.
    """
    about, trace = run.description, run.trace
    if run.error or run.stop not in ("samples", "seconds") or about.is_script or not run.metrics:
        return None
    # The trace of a long run ends early, and that of a resumed real run begins late.
    if trace.until is not None or len(trace.steps) < run.metrics[-1].steps:
        return None
    updates = trace.steps["at_ns"][trace.steps["node"] >= about.workers]
    if "_sends_after_updates" in about._declarations:
        updates = trace.messages["sent_ns"][trace.messages["source"] >= about.workers]
    if not len(updates) or not len(trace.gradients):
        return None
    share = np.mean(trace.gradients["end_ns"] > updates.max())
    if share <= _MAX_UNUSED_SHARE or run.shortfall:
        return None
    return with_advice(
        f"the last {share:.0%} of the gradients never reached the model, because the budget ended "
        "before the server's next update",
        "raise the budget or shorten the rounds",
        NoteKind.UNUSED_WORK,
    )


def optimum_note(run: History) -> str | None:
    """Say so if the training loss fell below that of `optimum` by more than rounding explains."""
    gaps = [(row.get("suboptimality"), row.loss) for row in run.metrics]
    gaps = [(gap, loss) for gap, loss in gaps if math.isfinite(gap)]
    if not gaps or not math.isfinite(run.metrics[0].loss):
        return None
    gap, loss = min(gaps)
    if gap >= -(1e-4 * abs(loss) + 1e-6 * abs(run.metrics[0].loss)):
        return None
    return Note(
        f"suboptimality fell to {gap:.3g}, so `optimum` is not the minimizer of the training loss; "
        "noisy labels and a validation split both move the minimizer",
        NoteKind.WRONG_OPTIMUM,
    )


def artifacts_of(run: History) -> list[Shortfall]:
    """Return the reasons why a run's result could mislead. Only stored values are read."""
    about = run.description
    if run.error or not run.metrics or about.is_script or about.workers == 1:
        return []
    found = (
        _no_communication(run) or _no_global_average(run),
        _split_graph(run),
        _extra_averaging(about),
    )
    return [artifact for artifact in found if artifact]


def barely_trained(run: History) -> bool:
    """Return whether a run that ended as planned `has_flat_loss`."""
    return not (run.error or run.shortfall) and has_flat_loss(run.metrics, run.description.problem)


def has_flat_loss(evaluations: Sequence[Metrics], problem: str) -> bool:
    """Return whether neither the evaluated loss nor the training loss fell much below its start."""
    if len(evaluations) < 2:
        return False
    first = evaluations[0]
    last = evaluations[-1]
    if first.samples > 0:  # A user's own loop may not have evaluated its start.
        return False
    # The value of an `Objective` may include any constant, so its size says nothing.
    least = 0 if problem == "Objective" else _LEAST_LOSS_DECREASE
    have_fallen = [
        first.get(name) - last.get(name) > least * abs(first.get(name))
        for name in ("loss", "train_loss", "suboptimality")
        if not math.isnan(first.get(name))
    ]
    return bool(have_fallen) and not any(have_fallen)


def stop_text(run: History) -> str:
    """Return the reason why a run stopped, in words."""
    label = run.shortfall.label if run.shortfall else None
    if label == ENDED_SHORT:
        return f"before the budget was spent: {_why_ended_short(run)}"
    text = _STOP_TEXTS.get(run.stop, run.stop)
    if run.stop == "samples" and run.metrics:
        fractions = _budget_fractions(run)
        if fractions["epochs"] > fractions["samples"]:
            text = "epoch budget reached"
    suffixes = {NEVER_UPDATED: " before the first update", MISSED_TARGET: " before the target"}
    return text + suffixes.get(label or "", "")


def summarize_labels(labels: Sequence[str | None]) -> str:
    """Summarize one label per seed, or None, in a phrase such as "2 of 3 missed the target"."""
    return ", ".join(
        f"{count} of {len(labels)} {label}" if count < len(labels) else label
        for label, count in Counter(filter(None, labels)).items()
    )


def shortfall_note(name: str, seeds: Sequence[Shortfall | None]) -> list[str]:
    """Return a list with one caption note about a group's first shortfall, or [] if none."""
    short = without_advice(shortfall.text for shortfall in seeds if shortfall)
    count = f", {len(short)} of {len(seeds)} seeds" if len(seeds) > 1 else ""
    return [f"{name}{count}: {text}" for text in short[:1]]


def _artifact(label: str, fact: str, advice: str = "") -> Shortfall:
    kind = NoteKind.ARTIFACT
    return Shortfall(label, with_advice(fact, advice, kind) if advice else Note(fact, kind))


def _no_communication(run: History) -> Shortfall | None:
    about, last = run.description, run.metrics[-1]
    if "_never_communicates" in about._declarations and about.family == "serial":
        return _artifact(
            "never communicated",
            f"the result is the mean of {about.workers} independent models, since SGD's workers "
            "never communicate (for the one-machine baseline, run it with one worker)",
        )
    remedies = {"local updates": "take fewer local steps", "decentralized": "send more often"}
    # A replay does not count bytes.
    if about.family in remedies and run.mode != "replay" and last.bytes == 0:
        if run.shortfall and run.shortfall.label == NEVER_UPDATED:
            return None
        return _artifact(
            "never averaged",
            "the run ended before its first average, so the workers trained independently",
            f"raise the budget or {remedies[about.family]}",
        )
    return None


def _no_global_average(run: History) -> Shortfall | None:
    """Detect a hierarchical run whose groups never averaged with each other."""
    about, trace = run.description, run.trace
    is_fully_traced = len(trace.steps) > 0 and trace.until is None
    if "_averages_in_groups" not in about._declarations or not is_fully_traced:
        return None
    flat = settings(about.config)
    period = flat.get("method.local_steps", 0) * flat.get("method.block_steps", 0)
    steps = np.bincount(trace.steps["node"]).min()
    if steps >= period or flat.get("method.group_size", 0) >= about.workers:
        return None
    return _artifact(
        "averaged only in groups",
        f"the run ended before its first average over all workers, at step {period}",
        "raise the budget or lower block_steps",
    )


def _split_graph(run: History) -> Shortfall | None:
    """Detect a cut from the traced messages, since a loaded run cannot build its topology."""
    about, trace = run.description, run.trace
    if about.family != "decentralized" or not len(trace.faults):
        return None
    gradients = trace.gradients
    if len(gradients) < _STEPS_TO_USE_ALL_EDGES * about.workers:
        return None
    departed: set[int] = set()
    for rank, at, kind, _ in trace.faults.tolist():
        if FAULT_KINDS[kind] in ("crash", "leave"):
            still_training = gradients["node"][gradients["start_ns"] > at]
            if len(still_training) and rank not in still_training:
                departed.add(rank)
    if not departed:
        return None
    graph: nx.DiGraph[int] = nx.DiGraph()
    graph.add_nodes_from(np.unique(gradients["node"]).tolist())
    graph.add_edges_from(set(trace.messages[["source", "to"]].tolist()))
    graph.remove_nodes_from(departed)
    if (parts := nx.number_strongly_connected_components(graph)) < 2:
        return None
    return _artifact(
        "split into parts",
        f"departed workers cut the graph into {parts} parts that no longer averaged with each "
        "other",
        "use a topology with more edges",
    )


def _extra_averaging(about: Description) -> Shortfall | None:
    """Detect a SlowMo whose default inner method averages between the outer steps."""
    if "_wraps_inner" not in about._declarations or "inner=" in about.label:
        return None
    flat = settings(about.config)
    period, steps = flat.get("method.period"), flat.get("method.inner.local_steps")
    if not period or not steps or steps % period == 0:
        return None
    return _artifact(
        f"also averaged every {steps} steps",
        f"the period is {period} steps, but the default inner method also averages every {steps}",
        f"to average once per period, set inner=LocalSGD(local_steps={period})",
    )


def _budget_fractions(run: History) -> dict[str, float]:
    """Return the fraction of each limit that a run used, or 0 if it has no such limit."""
    last, budget = run.metrics[-1], run.description.config["budget"]
    used = {"samples": last.samples, "epochs": last.epoch, "seconds": last.seconds}
    return {name: value / budget[name] if budget.get(name) else 0 for name, value in used.items()}


def _fraction_if_ended_short(run: History) -> float | None:
    """Return the fraction of the budget used, or None if less than a whole round was left.

    It is also None for a run that reached its time limit or has no gradients.
    """
    share, gradients = max(_budget_fractions(run).values()), len(run.trace.gradients)
    if run.stop == "seconds" or not gradients:
        return None
    # Budgets are rounded down to whole rounds, so test whether one more gradient per worker would
    # have fit. A truncated trace has fewer gradients, which only makes the test more lenient.
    with_another_round = share * (1 + run.description.workers / gradients)
    return share if with_another_round < 1 + 1e-9 else None


def _why_ended_short(run: History) -> str:
    kinds = {FAULT_KINDS[kind] for kind in run.trace.faults["kind"].tolist()}
    # A join that was due after the end of training is not traced.
    planned = run.description.config["cluster"].get("faults") or ()
    if kinds - {"slow"} or any(fault["kind"] == "join" for fault in planned):
        return "workers were absent for part of the run"
    return "the method stopped requesting gradients, or cancelled some"
