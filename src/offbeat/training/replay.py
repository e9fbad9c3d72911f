"""Bitwise-identical replay of a real run in one process.

During a real run, each node writes a *journal* of the order in which it received messages and
gradients. Replay runs the method again in that order, and recomputes every gradient.
"""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from ..core.method import ModelLost
from ..core.node import Node
from ..core.suspensions import GradientRequest
from ..engine.clock import SECOND
from ..engine.recording.elastic_replay import executor_type
from ..engine.recording.journal import FUSED_CONV, JournalError
from ..experiments.experiment import Experiment
from ..runs.files import load_parameters
from ..runs.run import Run
from ..tensors.parameters import Values
from ..util.notices import Note
from .attention import use_math_attention
from .determinism import deterministic_kernels, seeded
from .experiment_setup import ExperimentSetup


def replay_run(experiment: Experiment, journals: Path) -> Run:
    """Replay a recorded run in this process, producing a bitwise-identical final model.

    Raises:
        JournalError: a journal is missing, corrupt or from a different experiment, or no
            surviving node holds a model.
    """
    fused_conv = (journals / FUSED_CONV).exists()
    deferred = (journals / FUSED_CONV).read_text(encoding="utf-8") if fused_conv else ""
    setup = ExperimentSetup(
        replace(experiment, fuse_conv=fused_conv), recorded=deferred.splitlines()
    )
    if fused_conv and not setup.fused_conv:
        raise JournalError(
            "the run used fused convolutions, which are not available; reinstall offbeat with "
            "GCC or Clang"
        )
    evaluator = setup.serial_evaluator()

    def compute_gradient(node: Node, request: GradientRequest) -> tuple[Values, float]:
        job = setup.job(node.rank, request)
        node.states |= setup.states.compute_for(node, partial(evaluator.answer, job))
        return setup.gradient_of(job), job.loss

    all_reduce = experiment.cluster.all_reduce
    method = experiment.method
    replay = executor_type(method)(method, journals, compute_gradient, all_reduce=all_reduce)
    if replay.marks == {}:  # The initial model met the target.
        replay.at_target = {node.rank: node for node in setup.initial_snapshots()}
    threads = torch.get_num_threads()
    torch.set_num_threads(experiment.threads)
    began = time.perf_counter()
    try:
        with (
            deterministic_kernels(experiment.device),
            seeded(experiment.seed, setup.initial.device),
        ):
            use_math_attention(setup.initial.device)  # As real runs do.
            ranks = [*setup.workers, *setup.servers]
            replay.add_all(ranks, lambda rank: setup.node(rank, replay, setup.initial))
            replay.run()
        seconds = float(replay.trace.gradients["end_ns"].max(initial=0)) / SECOND
        samples = replay.computed * setup.batch_size
        # Snapshots are on the CPU, as in real runs.
        snapshots = [replay.at_target[rank] for rank in sorted(replay.at_target)]
        snapshots = snapshots or [replay.snapshot(node) for node in replay.survivors]
        setup.states.adopt(snapshots)
        row, vector = setup.measure(snapshots, seconds, samples, replay.steps, replay.bytes_sent)
    except ModelLost as lost:
        raise JournalError(f"the recorded run ended without a model: {lost}") from lost
    finally:
        replay.scheduler.close()
        setup.close()
        torch.set_num_threads(threads)
    notes = [*setup.notes, f"replayed in {time.perf_counter() - began:.2f} s"]
    if replay.restored:
        notes.append(
            "the journals start at a checkpoint or a worker join: samples, steps and bytes are "
            "counted from that point"
        )
    errors = list(replay.failures.values())
    return Run(
        experiment=experiment,
        mode="replay",
        metrics=[row],
        trace=replay.trace,
        vector=vector.clone(),
        layout=setup.layout,
        buffers=setup.buffers(vector),
        _frozen=setup.models.frozen,
        _python_state=setup.states.leading(),
        _proof_failure=setup.proof_failure,
        fused_conv=fused_conv,
        _latest=setup.latest,
        seconds=seconds,
        stop="journal",
        error=Note("; ".join(map(str, errors)), errors[0].failure) if errors else None,
        notes=notes,
    )


def replay_difference(replayed: Run, directory: Path) -> str | None:
    """Describe how a replay's parameters differ from the saved ones, if they do.

    Raises:
        ValueError: if the saved model is missing or corrupt.
    """
    stored, vector = load_parameters(directory, replayed.layout), replayed.vector.cpu()
    differs = (stored != vector) & ~(stored.isnan() & vector.isnan())
    if not differs.any():
        return None
    return (
        f"{int(differs.sum()):,} of {len(stored):,} parameters differ, by up to "
        f"{float((stored - vector)[differs].abs().max()):.3g}; the code, data, libraries or "
        "processor may have changed"
    )
