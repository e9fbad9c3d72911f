"""The node states with which workers join a run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from ....encoding import encode
from ....runtime.engine.node_state import NodeState, read_state
from ...training.checkpoint import Checkpoint
from ...training.experiment_setup import ExperimentSetup


def add_workers(
    setup: ExperimentSetup, states: Mapping[int, bytes], ranks: Sequence[int]
) -> dict[int, bytes]:
    """Return the states of all nodes, adding states for the joining workers in `ranks`.

    A joining worker starts with the current model, at the same round as the others.
    """
    servers, layout = setup.servers, setup.layout
    known = {rank: read_state(state) for rank, state in states.items()}
    # If no worker is left, the servers provide the model and the round.
    workers = [state for rank, state in sorted(known.items()) if rank not in servers]
    workers = workers or list(known.values())
    model = setup.experiment.method.model(
        [state.snapshot(is_server=state.rank in servers) for state in known.values()]
    )
    first = max(state.round for state in workers)
    first_rounds = dict.fromkeys(ranks, first)
    furthest = max(workers, key=lambda state: (min(state.versions), state.samples))
    gone = {peer for state in known.values() for peer in state.departed} - set(ranks)
    found: dict[int, bytes] = {}
    for rank, state in known.items():
        absent = tuple(peer for peer in state.departed if peer not in ranks)
        updated = replace(state, departed=absent, first_round=state.first_round | first_rounds)
        found[rank] = encode(updated)
    versions = tuple(known[rank].versions[0] for rank in servers) or furthest.versions
    for rank in ranks:
        newcomer = NodeState(
            rank=rank,
            parameters=dict(zip(layout.names, layout.views(model), strict=True)),
            versions=versions,
            round=first,
            requests=first,
            samples=furthest.samples,
            mixes=0,
            mixes_at_snapshot=0,
            random=furthest.random,
            states=(),
            optimizer=None,
            outer={},
            collectives=furthest.collectives,
            departed=tuple(sorted(gone)),
            first_round=furthest.first_round | first_rounds,
            unread=(),
            received={},
        )
        found[rank] = encode(newcomer)
    return found


def states_with(
    ranks: Iterable[int], checkpoint: Checkpoint, setup: ExperimentSetup
) -> dict[int, bytes]:
    """Return all node states from a checkpoint. Any of `ranks` that it lacks join at that point.

    Raises:
        CheckpointError, EncodingError: If a node's state cannot be read.
    """
    known = {rank: checkpoint.node(rank) for rank in checkpoint.nodes}
    late = sorted(set(ranks) - known.keys())
    return add_workers(setup, known, late) if late else known


def with_departed_workers(checkpoint: Checkpoint, setup: ExperimentSetup) -> Checkpoint:
    """Return the checkpoint with every previously departed worker rejoined.

    Raises:
        CheckpointError, EncodingError: If a node's state cannot be read.
    """
    begins_absent = setup.experiment.cluster.begins_absent
    ranks = [
        rank for rank in setup.workers if rank not in checkpoint.nodes and not begins_absent(rank)
    ]
    if not ranks or not setup.experiment.method.survives_loss:
        return checkpoint
    states = states_with(ranks, checkpoint, setup)
    return replace(checkpoint, nodes=tuple(sorted(states)), states=states)
