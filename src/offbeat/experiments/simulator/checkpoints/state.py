"""Save and restore the event queue, links, pending gradients and the rest of the simulator."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache
from types import MethodType
from typing import Any

import torch

from ....core.node import Node
from ....core.suspensions import GradientRequest
from ....runtime.engine.node_state import checksum
from ....runtime.engine.tasks import Task
from ....util.files import Content
from ...training.checkpoint import Checkpoint
from ..simulation import Simulation
from .rounds import Log, Replay, Surroundings
from .schema import CALLBACKS, declare, declared, fields_of, set_fields, stored_name
from .values import Reference, dumps, loads

ROUNDS, SIMULATOR = "rounds.safetensors", "simulator.safetensors"


class _Ended:
    """A placeholder for a closed task, cancelled request or departed node that events refer to."""

    outcome = (None, None)
    waiting = None

    def __init__(self, rank: int = -1) -> None:
        self.rank = rank


declare(_Ended, "rank", name="Ended")


def save(simulation: Simulation, logs: Mapping[int, Log]) -> dict[str, Content]:
    """Return files with everything except the logs' node states and the simulation's `series`."""
    scheduler, parts = simulation.scheduler, simulation.parts()
    names = {id(held): name for name, held in (parts | simulation.series()).items()}
    requests = {id(task.waiting): task for task in scheduler.waiting()}

    vectors = {id(node.parameters): rank for rank, node in scheduler.nodes.items()}

    def refer(held: Any) -> Reference | None:
        if id(held) in names:
            return "part", names[id(held)]
        if id(held) in vectors:
            return "parameters", vectors[id(held)]
        if isinstance(held, MethodType) and id(held.__self__) in names:
            for name, attribute in declared(CALLBACKS, type(held.__self__)).items():
                if attribute == held.__name__:
                    return "method", names[id(held.__self__)], name
        if isinstance(held, Node):
            return ("node" if scheduler.nodes.get(held.rank) is held else "departed"), held.rank
        if isinstance(held, Task):
            return ("ended", id(held)) if held.outcome else ("task", held.node.rank, held.id)
        if isinstance(held, GradientRequest):
            task = requests.get(id(held))
            return ("ended", id(held)) if task is None else ("request", task.node.rank, task.id)
        return None

    nodes = scheduler.nodes.values()
    runtime = {
        "parts": {name: fields_of(part) for name, part in parts.items()},
        "tasks": [(task, task.fresh, task.watchers) for task in scheduler.waiting()],
        "nodes": [
            (node, Surroundings.of(simulation, node), _checksum(simulation, node)) for node in nodes
        ],
        "gradients": simulation.gradients.save(),
        "generator": torch.get_rng_state(),
        "notes": simulation.setup.notes,
        "evaluation": fields_of(simulation.evaluation),
    }
    steps = {rank: replace(logs[rank], state=b"") for rank in scheduler.nodes}
    return {ROUNDS: dumps(steps), SIMULATOR: dumps(runtime, refer)}


def load(simulation: Simulation, checkpoint: Checkpoint) -> list[int]:
    """Restore a simulation that has not begun, except for its `series`.

    Returns:
        The nodes whose replayed state differs from the state that they had when saved.
    """
    device, version = simulation.setup.initial.device, checkpoint.simulator_format
    scheduler, parts, replay = simulation.scheduler, simulation.parts(), Replay(simulation)
    for rank, log in loads(checkpoint.file(ROUNDS), version, device).items():
        replay.rebuild(rank, replace(log, state=checkpoint.node(rank)), version)
    scheduler._ready.clear()
    tasks = {(task.node.rank, task.id): task for task in scheduler.waiting()}
    resolvers: dict[str, Callable[..., Any]] = {
        "part": (parts | simulation.series()).__getitem__,
        "method": lambda part, name: _callback(parts[part], name, version),
        "node": scheduler.nodes.__getitem__,
        "parameters": lambda rank: scheduler.nodes[rank].parameters,
        "departed": _Ended,
        "task": lambda *key: tasks[key],
        "request": lambda *key: tasks[key].waiting,
        "ended": cache(lambda _: _Ended()),
    }
    runtime = loads(checkpoint.file(SIMULATOR), version, device, resolvers)
    for name, part in parts.items():
        set_fields(part, runtime["parts"][name], version)
    for task, fresh, watchers in runtime["tasks"]:
        task.fresh, task.watchers = fresh, watchers
    differing: list[int] = []
    for node, surroundings, expected in runtime["nodes"]:
        surroundings.restore(simulation, node)
        if _checksum(simulation, node) != expected:
            differing.append(node.rank)
    simulation.gradients.load(runtime["gradients"])
    set_fields(simulation.evaluation, runtime["evaluation"], version)
    simulation.setup.notes[:] = runtime["notes"]
    torch.set_rng_state(runtime["generator"])
    return differing


def _callback(part: object, name: str, version: int) -> Any:
    if version == 1 and name in ("_begin_waiting", "read"):
        return None  # These belong to fields that are no longer stored.
    return getattr(part, declared(CALLBACKS, type(part))[stored_name(name, version)])


def _checksum(simulation: Simulation, node: Node) -> int:
    return checksum(node, with_optimizer=simulation.replicas == 1)
