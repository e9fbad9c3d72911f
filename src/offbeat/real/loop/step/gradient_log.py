"""Record and replay the gradients of a `distribute` job.

With `record=`, the runtime writes a *journal* of the order of each node's events. A replay has no
data or script, so `GradientLog` adds what the loop supplied, and `replay_loop` feeds that to new
nodes.
"""

from __future__ import annotations

import functools
import json
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ....cluster import AllReduce
from ....core.method import Method
from ....core.node import Node
from ....core.suspensions import GradientRequest
from ....engine.recording.elastic_replay import executor_type
from ....engine.recording.journal import journal_name, node_files
from ....engine.recording.replay_executor import ReplayExecutor
from ....methods.elastic import min_workers_of
from ....tensors.missing import missing_parameters
from ....util.earlier import keep_earlier
from ...rendezvous.torchrun import Rank, waiting_for
from ..model.inner_optimizer import InnerOptimizer
from ..model.trained_parameters import TrainedParameters
from ..protocol.unused import compresses_gradients
from .nodes import LoopNode, NodeFactory

START_FILE = "start.pt"


class GradientLog:
    """Writes what a rank's loop supplies, beside its journal.

    `start.pt` has the initial parameters, `*.gradients` one raw vector per step, and `*.settings`
    one JSON line per change of hyperparameters.
    """

    def __init__(self, folder: Path, rank: int, incarnation: int = 0) -> None:
        self._folder = folder
        self._rank = rank
        journal = folder / journal_name(rank, incarnation)
        self._file = journal.with_suffix(".gradients").open("wb")
        self._settings = journal.with_suffix(".settings").open("w", buffering=1)

    def begin(self, start: Tensor) -> None:
        if self._rank == 0:
            torch.save(start, self._folder / START_FILE)

    def write(self, step: int, vector: Tensor) -> None:
        """Record the gradient of a request. A cancelled request may have none."""
        content = vector.detach().cpu().contiguous().view(torch.uint8).numpy().tobytes()
        self._file.seek(step * len(content))
        self._file.write(content)
        self._file.flush()  # The process may be killed.

    def write_settings_change(self, changed: list[dict[str, Any]], attached: bytes) -> None:
        """Record a change of hyperparameters, and the JSON that the worker sends to servers."""
        line = {"changed": changed, "attached": attached.decode()} if attached else changed
        self._settings.write(json.dumps(line) + "\n")

    def close(self) -> None:
        self._file.close()
        self._settings.close()


def keep_earlier_record(folder: Path) -> None:
    """Move the record of an earlier job to `earlier/N`, before any rank writes to the folder."""
    keep_earlier(folder, [folder / START_FILE, *node_files(folder)], copy=False)  # They are large.


def keep_earlier_records(job: Rank, folder: Path) -> None:
    """Call `keep_earlier_record` on one rank after another, since some may share the folder."""
    with waiting_for(job.rank, "the other ranks"):
        if job.rank > 0:
            job.store.wait([f"record/{job.rank - 1}"])
    try:
        keep_earlier_record(folder)
    finally:
        job.store.set(f"record/{job.rank}", "")


def replay_loop(
    directory: str | Path,
    model: nn.Module,
    optimizer: Optimizer,
    *,
    method: Method,
    workers: int,
    seed: int = 0,
    all_reduce: AllReduce = "ring",
) -> Tensor:
    """Replay a job recorded by `distribute(..., record=directory)` in this process.

    Construct `model` and `optimizer` as the job did, and pass the job's `method`, `workers`,
    `seed` and `all_reduce`.

    Returns:
        The consensus parameters as a flat tensor, bitwise identical to the job's.

    Raises:
        JournalError: If a journal is missing, corrupt or from another job.
    """
    folder = Path(directory)
    trained = TrainedParameters(model, optimizer)
    start = torch.load(folder / START_FILE, weights_only=True)
    factory = NodeFactory(trained, optimizer, method, workers, seed, is_recorded=True)

    @functools.cache
    def read_gradients(journal: Path) -> Tensor:
        path = journal.with_suffix(".gradients")
        size = path.stat().st_size // start.nbytes * len(start)
        return torch.from_file(str(path), size=size, dtype=start.dtype).view(-1, len(start))

    def recorded_gradient(node: Node, request: GradientRequest) -> tuple[Tensor, float]:
        def gradient_of(rank: int) -> Tensor:
            return read_gradients(executor.paths[rank])[request.step]

        if compresses_gradients(method):
            # As in the job, skip the parameters for which no worker has a gradient.
            first, *rest = (missing_parameters(gradient_of(r), node.layout) for r in range(workers))
            cast(InnerOptimizer, node.optimizer).skipped = set(first).intersection(*rest)
        return gradient_of(node.rank).to(node.parameters.device), float("nan")

    @functools.cache
    def read_changes(journal: Path) -> list[str]:
        return journal.with_suffix(".settings").read_text().splitlines()

    def recorded_settings(node: Node, change: int) -> list[dict[str, Any]]:
        # In recordings without attached hyperparameters, server i uses those of worker i.
        rank = node.rank - workers if node.is_server else node.rank
        line = json.loads(read_changes(executor.paths[rank])[change])
        if isinstance(line, list):  # The changes of each group, with nothing attached.
            return line
        cast(LoopNode, node).settings = line["attached"].encode()
        return line["changed"]

    # A single rank trains without a quorum.
    executor_class = executor_type(method) if workers > 1 else ReplayExecutor
    executor = executor_class(method, folder, recorded_gradient, recorded_settings, all_reduce)
    executor.add_all(
        range(workers + method.server_count),
        lambda rank: factory.node(rank, executor, start.to(trained.device, copy=True)),
    )
    executor.run()
    nodes = executor.survivors if min_workers_of(method) else executor.scheduler.nodes.values()
    return method.model([executor.snapshot(node) for node in nodes]).to(trained.dtype)
