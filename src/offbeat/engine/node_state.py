"""Capture and restore the complete state of a node between two rounds.

A coroutine cannot be serialized. So a node is captured only where its roles can start afresh, and a
restored node runs them from the top. Checkpoints use `capture` and `restore`. A worker that joins a
running job gets only the training state (`capture_apart` and `restore_training`). The simulator's
checkpoints use `capture_round`, and verify a resumed node with `checksum`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ..core.method import NextRound
from ..core.node import Node
from ..core.senders import Senders
from ..core.suspensions import GradientRequest, Receive
from ..encoding import decode, encode, encode_apart, encode_spooled
from ..tensors.mixed_precision import cast_nested
from ..tensors.optimizer_state import OptimizerState, OuterState
from ..util.errors import CaptureError
from ..util.files import Content, crc32
from .scheduler import Scheduler
from .status import Snapshot
from .tasks import Finished, Task


@dataclass(frozen=True, kw_only=True, eq=False)
class NodeState:
    """The state of a node between two rounds. Tensors are shared with the node, not copied."""

    rank: int
    parameters: dict[str, Tensor]
    """Parameters by name, as in a module's `state_dict`."""
    versions: tuple[int, ...]
    round: int
    requests: int
    """The number of gradients requested so far."""
    samples: int
    mixes: int
    mixes_at_snapshot: int
    """The number of `node.mix` calls, in total and at the latest gradient request."""
    random: Any
    """The result of `random.Random.getstate`."""
    states: tuple[Any, ...]
    """The objects that the method created with `node.state`."""
    optimizer: OptimizerState | None
    """None before the first step."""
    outer: dict[str, OuterState]
    collectives: tuple[tuple[tuple[int, ...], int | None, int], ...]
    """The members, key and next sequence number of each series of collectives."""
    departed: tuple[int, ...]
    first_round: dict[int, int]
    """The first round of each worker that joined late or rejoined."""
    unread: tuple[tuple[int, int, Any], ...]
    """Unread messages, as (sender, per-sender sequence number, message)."""
    received: dict[int, int]
    """The number of messages received from each sender."""

    def snapshot(self, *, is_server: bool) -> Snapshot:
        """Return the node's parameters and method state for evaluation."""
        flat = torch.cat([tensor.reshape(-1) for tensor in self.parameters.values()]).cpu()
        return Snapshot(self.rank, is_server, flat, {type(state): state for state in self.states})


@dataclass(frozen=True, kw_only=True, eq=False)
class ServerState(NodeState):
    """The state of a server that knows its senders."""

    senders: Senders


def _with_senders(state: NodeState, node: Node) -> NodeState:
    return state if node._senders is None else ServerState(**vars(state), senders=node._senders)


def capture(scheduler: Scheduler, rank: int) -> bytes:
    """Serialize a node's state. None of its roles may run during the call.

    A worker must be paused between two rounds, or be waiting for a round's first gradient after
    the budget ran out, in which case that round restarts on resume. Servers and background roles
    must be waiting for the first message of a round.

    Raises:
        CaptureError: If a role is in the middle of a round.
        EncodingError: If the method's state cannot be serialized.
    """
    return encode(state_of(scheduler, rank), replace=_task_result)


def state_of(scheduler: Scheduler, rank: int, *, with_optimizer: bool = True) -> NodeState:
    """Return the state that `capture` serializes, without copying tensors."""
    node, mailbox = scheduler.nodes[rank], scheduler.mailboxes[rank]
    unread = [
        (source, number, message)
        for queue in mailbox.by_type.values()
        for source, message, number in queue
    ]
    # Do not count pending gradient requests, which the restored node makes again. This also
    # raises CaptureError if any task is in the middle of a round.
    repeated = sum(
        _repeats_gradient(scheduler, t, unread=bool(unread)) for t in scheduler.tasks[rank]
    )
    return replace(
        _with_senders(_training_state(node, with_optimizer=with_optimizer), node),
        requests=node.requests - repeated,
        random=node.rng.getstate(),
        departed=tuple(sorted(node.departed)),
        first_round=node.first_round,
        unread=tuple(unread),
        received=dict(sorted(mailbox.counts.items())),
    )


def capture_for_peer(node: Node) -> bytes:
    """Serialize the part of a worker's state that `restore_training` loads."""
    return encode(_training_state(node), replace=_task_result)


def capture_apart(node: Node, inline: float, extra: bytes | None) -> tuple[bytes, list[Tensor]]:
    """Like `capture_for_peer`, but store only about `inline` bytes of tensors and return the rest.

    If `extra` is given, the serialized value is the pair (state, extra).
    """
    state = _training_state(node)
    return encode_apart(state if extra is None else (state, extra), inline, _task_result)


def capture_round(node: Node, *, with_optimizer: bool = True) -> Callable[[], Content]:
    """Capture a node that is starting a round, without its mailbox and its view of its peers.

    The result serializes it. Call that before the node's tensors or method state change.
    Unfinished tasks are saved as if their result were None.
    """

    def substitute(value: Any) -> Any:
        is_running = isinstance(value, Task) and value.outcome is None
        return Finished(None) if is_running else _task_result(value)

    state = _state_with_rng(node, with_optimizer=with_optimizer)
    return partial(encode_spooled, _with_senders(state, node), replace=substitute)


def checksum(node: Node, *, with_optimizer: bool = True) -> int:
    """Return the CRC-32 of a node's state at any time. Values that cannot be saved are ignored."""
    state = _state_with_rng(node, with_optimizer=False)
    state = replace(state, outer=dict(sorted(state.outer.items())))
    if with_optimizer and node._optimizer:
        state = replace(state, optimizer=OptimizerState.of(node._optimizer, with_attributes=False))
    # Include the optimizer's numeric attributes, since its `state_dict` may omit counters.
    attributes = vars(node._optimizer.inner) if with_optimizer and node._optimizer else {}
    numbers = {name: x for name, x in attributes.items() if _is_numeric(x)}
    return _crc((state, sorted(numbers.items())))


def _is_numeric(value: Any) -> bool:
    return type(value) in (int, float) or (type(value) is Tensor and value.layout is torch.strided)


def method_checksum(node: Node) -> int:
    """Like `checksum`, but cover only the objects from `node.state`."""
    return _crc(tuple(node.states.values()))


def _crc(value: Any) -> int:
    return crc32(encode_spooled(value, replace=_task_result_or_none))


def _state_with_rng(node: Node, *, with_optimizer: bool) -> NodeState:
    """Return the training state and the random state, without changing the node."""
    counters = list(node.versions), node.samples
    state = _training_state(node, with_optimizer=with_optimizer)
    # Undo the call of `node.recount` in `_training_state`, which the method could observe.
    node.versions[:], node.samples = counters
    return replace(state, random=node.rng.getstate())


def _training_state(node: Node, *, with_optimizer: bool = True) -> NodeState:
    """Return the state that any rank can load: no random state, mailbox or view of the peers."""
    rank, optimizer = node.rank, node._optimizer if with_optimizer else None
    for kind, instance in node.states.items():
        if type(instance) is not kind:
            raise CaptureError(
                f"node {rank} stores a {type(instance).__name__} as its {kind.__name__} state; the "
                "types must match"
            )
    node.recount()
    views = node.layout.views(node.parameters)
    return NodeState(
        rank=rank,
        parameters=dict(zip(node.layout.names, views, strict=True)),
        versions=tuple(node.versions),
        round=node.round,
        requests=node.requests,
        samples=node.samples,
        mixes=node._mixes,
        mixes_at_snapshot=node._mixes_at_snapshot,
        random=None,
        states=tuple(node.states.values()),
        optimizer=None if optimizer is None else OptimizerState.of(optimizer),
        outer={name: OuterState.of(outer) for name, outer in node._outer.items()}
        | node.saved_outer,
        collectives=tuple(
            (tuple(group), key, number) for (group, key), number in node._collectives.items()
        ),
        departed=(),
        first_round={},
        unread=(),
        received={},
    )


def read_state(
    data: bytes | memoryview, types: Iterable[type] = (), device: str | torch.device | None = None
) -> NodeState:
    """Deserialize a node state, such as a checkpoint's `node-*.safetensors` file.

    Args:
        data: The bytes returned by `capture`.
        types: State and message classes that are defined inside functions.
        device: The device of the node that will load the state; see `decode`.

    Raises:
        EncodingError: If the data is corrupt, or refers to missing or changed classes.
        CaptureError: If the data holds something other than a node state.
    """
    state = decode(data, types, device)
    if not isinstance(state, NodeState):
        raise CaptureError(f"expected a node state, got {type(state).__name__}")
    return state


def restore(scheduler: Scheduler, state: NodeState) -> None:
    """Load `state` into the node of the same rank, before its roles start.

    Raises:
        CaptureError: If the scheduler has no such node, or the node's parameter names, shapes,
            dtype or optimizers do not match.
    """
    if state.rank not in scheduler.nodes:
        raise CaptureError(f"the state belongs to node {state.rank}, which is not in this process")
    node, mailbox = scheduler.nodes[state.rank], scheduler.mailboxes[state.rank]
    state = _widened(state, node)
    restore_training(node, state)
    node.rng.setstate(state.random)
    node.departed = set(state.departed)
    node.first_round = dict(state.first_round)
    if node.is_server:
        is_known = isinstance(state, ServerState)
        node._senders = replace(state.senders) if is_known else Senders.unknown()
    mailbox.counts = dict(state.received)
    mailbox.by_type = {}
    for source, number, message in state.unread:
        mailbox.put(source, message, number)


def restore_training(node: Node, state: NodeState) -> None:
    """Load the parameters, optimizers, method state and counters, which may be another rank's."""
    _require_layout(node, state.parameters)
    node.changes += 1
    views = node.layout.views(node.parameters)
    for view, saved in zip(views, state.parameters.values(), strict=True):
        view.copy_(saved)
    node.versions[:] = state.versions
    if node.shared is not None:
        node.shared.version = state.versions[0]
    node.round, node.requests, node.samples = state.round, state.requests, state.samples
    node._mixes, node._mixes_at_snapshot = state.mixes, state.mixes_at_snapshot
    node.states = {type(instance): instance for instance in state.states}
    if state.optimizer is not None:
        optimizer = node.make_optimizer()
        state.optimizer.restore(optimizer)
        node.take_optimizer(optimizer)
    # Outer optimizers are rebuilt when the method requests them, since it has their settings.
    node._outer.clear()
    node.saved_outer = dict(state.outer)
    everyone = tuple(node.workers)
    node._collectives = {
        (node.workers if members == everyone else members, key): number
        for members, key, number in state.collectives
    }


def _widened(state: NodeState, node: Node) -> NodeState:
    """Convert a state that has all vectors in the model's 16-bit dtype."""
    saved_dtypes = {tensor.dtype for tensor in state.parameters.values()}
    dtype = node.parameters.dtype
    # Convert only if the state has the model's single dtype, and the node uses a wider one.
    if len(saved_dtypes) != 1 or saved_dtypes != set(node.dtypes) or dtype in saved_dtypes:
        return state
    widened = cast_nested(replace(state, optimizer=None), saved_dtypes.pop(), dtype)
    return replace(widened, optimizer=state.optimizer)


def _repeats_gradient(scheduler: Scheduler, task: Task, *, unread: bool) -> bool:
    """Return whether the task's pending gradient must be requested again on resume.

    `unread` tells whether the node's mailbox has messages. A task is `fresh` if it has had no
    effect in its current round, so that the round can simply start again.

    Raises:
        CaptureError: if the role cannot be restarted from its current position.
    """
    waiting, node = task.waiting, task.node
    if task.is_role and isinstance(waiting, NextRound):
        return False
    is_server_or_background = task.is_role and (node.is_server or task.id > 0)
    if is_server_or_background and isinstance(waiting, Receive) and task.fresh:
        return False
    if task.is_role and isinstance(waiting, GradientRequest):
        # An asynchronous method can abandon a round, provided that no reply to a message from that
        # round is unread or in flight.
        may_get_reply = unread or any(not other.is_role for other in scheduler.tasks[node.rank])
        if task.fresh or not (scheduler.method.synchronous or may_get_reply):
            return True
    raise CaptureError(
        f"{task.describe()} in the middle of a round, where its state cannot be saved"
    )


def _task_result(value: Any) -> Any:
    """Replace a successful task with its result. The encoder calls this for unsupported values."""
    if not isinstance(value, Task) or value.outcome is None:
        return value
    result, error = value.outcome
    return Finished(result) if error is None else value


def _task_result_or_none(value: Any) -> Any:
    """Like `_task_result`, but replace any other value that cannot be serialized with None."""
    result = _task_result(value)
    return None if result is value else result


def _require_layout(node: Node, parameters: Mapping[str, Tensor]) -> None:
    ours = dict(zip(node.layout.names, node.layout.shapes, strict=True))
    theirs = {name: tuple(saved.shape) for name, saved in parameters.items()}
    for name in [*ours, *theirs]:
        if ours.get(name) != theirs.get(name):
            raise CaptureError(
                f"the models differ: parameter {name} of node {node.rank} has shape "
                f"{ours.get(name, 'none')} here and {theirs.get(name, 'none')} in the checkpoint"
            )
        if (saved_dtype := parameters[name].dtype) != node.parameters.dtype:
            raise CaptureError(
                f"the models differ: parameter {name} of node {node.rank} has dtype "
                f"{node.parameters.dtype} here and {saved_dtype} in the checkpoint"
            )
    if list(ours) != list(theirs):
        raise CaptureError(f"the models differ: node {node.rank} orders its parameters differently")
