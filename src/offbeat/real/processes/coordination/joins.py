"""Build the states of workers that join a real run, from the states of the other nodes.

The coordinator then restores every process from the result, as it would from a checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from ....encoding import encode
from ....engine.node_state import NodeState, read_state
from ....training.checkpoint import Checkpoint
from ....training.experiment_setup import ExperimentSetup


def add_workers(
    setup: ExperimentSetup, states: Mapping[int, bytes], ranks: Sequence[int]
) -> dict[int, bytes]:
    """Return the states of all nodes, adding states for the joining workers in `ranks`.

    A joining worker starts with the current model, at the same round as the others.
    """
    servers, layout = setup.servers, setup.layout
    existing = {rank: read_state(state) for rank, state in states.items()}
    # If no worker is left, the servers provide the model and the round.
    workers = [state for rank, state in sorted(existing.items()) if rank not in servers]
    workers = workers or list(existing.values())
    model = setup.experiment.method.model(
        [state.snapshot(is_server=state.rank in servers) for state in existing.values()]
    )
    join_round = max(state.round for state in workers)
    first_rounds = dict.fromkeys(ranks, join_round)
    # A new worker copies its counters from the worker that has made the most progress.
    furthest = max(workers, key=lambda state: (min(state.versions), state.samples))
    departed = {peer for state in existing.values() for peer in state.departed} - set(ranks)
    encoded: dict[int, bytes] = {}
    # Tell the existing nodes that the new workers are present from `join_round` on.
    for rank, state in existing.items():
        absent = tuple(peer for peer in state.departed if peer not in ranks)
        updated = replace(state, departed=absent, first_round=state.first_round | first_rounds)
        encoded[rank] = encode(updated)
    # Start from each server's current version, or from `furthest` if there are no servers.
    versions = tuple(existing[rank].versions[0] for rank in servers) or furthest.versions
    for rank in ranks:
        newcomer = NodeState(
            rank=rank,
            parameters=dict(zip(layout.names, layout.views(model), strict=True)),
            versions=versions,
            round=join_round,
            requests=join_round,
            samples=furthest.samples,
            mixes=0,
            mixes_at_snapshot=0,
            random=furthest.random,
            states=(),
            optimizer=None,
            outer={},
            collectives=furthest.collectives,
            departed=tuple(sorted(departed)),
            first_round=furthest.first_round | first_rounds,
            unread=(),
            received={},
        )
        encoded[rank] = encode(newcomer)
    return encoded


def checkpoint_states_for(
    ranks: Iterable[int], checkpoint: Checkpoint, setup: ExperimentSetup
) -> dict[int, bytes]:
    """Return all node states from a checkpoint. Any of `ranks` that it lacks join at that point.

    Raises:
        CheckpointError, EncodingError: If a node's state cannot be read.
    """
    saved = {rank: checkpoint.node(rank) for rank in checkpoint.nodes}
    joining = sorted(set(ranks) - saved.keys())
    return add_workers(setup, saved, joining) if joining else saved


def with_departed_workers(checkpoint: Checkpoint, setup: ExperimentSetup) -> Checkpoint:
    """Return the checkpoint with every previously departed worker rejoined.

    It is unchanged if the method cannot continue without a worker.

    Raises:
        CheckpointError, EncodingError: If a node's state cannot be read.
    """
    begins_absent = setup.experiment.cluster.begins_absent
    ranks = [
        rank for rank in setup.workers if rank not in checkpoint.nodes and not begins_absent(rank)
    ]
    if not ranks or not setup.experiment.method.survives_loss:
        return checkpoint
    states = checkpoint_states_for(ranks, checkpoint, setup)
    return replace(checkpoint, nodes=tuple(sorted(states)), states=states)
