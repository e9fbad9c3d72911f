"""Exchange optimizer state between ranks and copy it back to the user's optimizer.

If copies of the user's optimizer take the steps, as on parameter servers, the state is spread over
nodes and ranks. `StateService` collects it for `state_dict()`, and `gather_states` at the end of
the block. `broadcast_states` makes the ranks' optimizers equal at the start.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Self

from torch import Tensor, nn
from torch.optim import Optimizer

from ....core.messages import message
from ....core.node import Node
from ....encoding import EncodingError, encode_apart
from ....tensors.optimizer_state import ExternalOptimizer
from ....util.errors import RunError
from ..model.dtensors import state_like
from ..model.inner_optimizer import local_state
from ..protocol.channel import Channel
from ..protocol.transfer import CHECKPOINT_TAG, receive_values, send_values


@message
class StateRequest:
    """Asks for the optimizer state of the receiver's servers or worker."""

    of_servers: bool


@dataclass
class OptimizerStates:
    """The state of one or more optimizers that have taken a step."""

    states: dict[str, dict[str, Any]] = field(default_factory=dict[str, dict[str, Any]])
    """The state of each parameter, by name."""
    groups: dict[int, dict[str, Any]] = field(default_factory=dict[int, dict[str, Any]])
    """The values that steps change in each of the user's parameter groups, such as counters."""

    @classmethod
    def of(cls, nodes: Iterable[Node], *, copy: bool = True) -> Self:
        """Collect the nodes' state. Without `copy`, only views of larger tensors are cloned."""
        collected = cls()
        for node in nodes:
            optimizer = node._optimizer
            if optimizer is None or not optimizer.has_stepped:
                continue
            for name, state in optimizer.states_by_name().items():
                collected.states[name] = {
                    key: value.detach().clone()
                    if isinstance(value, Tensor) and (copy or _is_view(value))
                    else value
                    for key, value in state.items()
                }
            collected.groups |= optimizer.counted()
        return collected

    @classmethod
    def of_copies(cls, nodes: Iterable[Node]) -> Self:
        """Collect the state of the nodes that step a copy of the user's optimizer."""
        copies = (node for node in nodes if not isinstance(node._optimizer, ExternalOptimizer))
        return cls.of(copies, copy=False)

    def add(self, other: OptimizerStates) -> None:
        self.states |= other.states
        self.groups |= other.groups

    def split(self, omitted: list[str]) -> Iterator[OptimizerStates]:
        """Yield one parameter's state at a time, and list unserializable ones in `omitted`."""
        yield OptimizerStates(groups=self.groups)
        for name, state in self.states.items():
            try:
                encode_apart(state, 0)
            except EncodingError:
                omitted.append(name)
            else:
                yield OptimizerStates({name: state})


def _is_view(tensor: Tensor) -> bool:
    return not tensor.is_sparse and tensor.untyped_storage().nbytes() > tensor.nbytes


class StateService:
    """Fetches optimizer state for `state_dict()`, which the other ranks need not call.

    Args:
        await_step: Waits until the device has finished this rank's last step.
    """

    def __init__(self, channel: Channel, await_step: Callable[[], None]) -> None:
        self._channel, self._host, self._await_step = channel, channel.host, await_step

    def fetch(self, rank: int, *, of_servers: bool) -> OptimizerStates:
        """Return a copy of the optimizer state of a rank's servers or worker."""
        with self._host.lock:
            if rank == self._channel.rank:
                nodes = self._host.scheduler.nodes.values()
                return OptimizerStates.of(node for node in nodes if node.is_server == of_servers)
            self._host.router.send_control(rank, StateRequest(of_servers))
        return receive_checkpoint(self._channel, rank, f"the optimizer state of rank {rank}")

    def on_request(self, *request: Any) -> None:
        """Answer a `StateRequest` without blocking the transport thread."""
        threading.Thread(
            target=self._reply, args=request, name="offbeat-state", daemon=True
        ).start()

    def _reply(self, rank: int, request: StateRequest) -> None:
        self._await_step()
        states = self.fetch(self._channel.rank, of_servers=request.of_servers)
        with contextlib.suppress(RunError, ValueError):  # The receiver reports the failure.
            send_checkpoint(self._channel, [rank], lambda: states)


def send_checkpoint[T](channel: Channel, ranks: list[int], read: Callable[[], T]) -> T:
    """Send the result of `read` to `ranks`, which call `receive_checkpoint`, and return it.

    If reading or sending raises ValueError, send its text instead, so that all ranks raise it.
    """
    try:
        send_values(channel, [value := read()], "a state dict", to=ranks, tag=CHECKPOINT_TAG)
    except ValueError as error:
        send_values(channel, [str(error)], "an error", to=ranks, tag=CHECKPOINT_TAG)
        raise ValueError(str(error)) from error
    return value


def receive_checkpoint(channel: Channel, source: int, what: str) -> Any:
    (value,) = receive_values(channel, source, what, tag=CHECKPOINT_TAG)
    if isinstance(value, str):
        raise ValueError(value)
    return value


def gather_states(channel: Channel) -> OptimizerStates:
    """Collect the optimizer state of this rank's worker and of all servers.

    This is a collective if the method has servers.

    Raises:
        RunError: If a rank that the method needs has failed or timed out.
    """
    nodes = channel.host.scheduler.nodes.values()
    gathered = OptimizerStates.of_copies(node for node in nodes if not node.is_server)
    for rank in channel.host.placement[channel.size :]:  # The rank that runs each server.
        if rank == channel.rank:
            local_servers = OptimizerStates.of_copies(node for node in nodes if node.is_server)
            _send_states(channel, local_servers, "its server's optimizer")
            gathered.add(local_servers)
        else:
            what = f"the optimizer state of rank {rank}'s servers"
            with channel.tolerating_failure():
                # Receive all parts first, so that a failure adds none of them.
                for part in [*receive_values(channel, rank, what)]:
                    gathered.add(part)
    return gathered


def broadcast_states(
    channel: Channel, optimizer: Optimizer, named: Sequence[tuple[str, nn.Parameter]]
) -> None:
    """Copy rank 0's optimizer state to all ranks. This is a collective.

    Raises:
        RunError: If rank 0 has failed or timed out.
    """
    state: dict[Tensor, Any] = getattr(optimizer, "state", {})
    if channel.rank == 0:
        states = {name: local_state(state[p]) for name, p in named if p in state}
        _send_states(channel, OptimizerStates(states), "its optimizer")
        return
    not_received = dict(named)
    for part in receive_values(channel, 0, "rank 0's optimizer state"):
        load_states(optimizer, [(name, not_received.pop(name)) for name in part.states], part)
    for parameter in not_received.values():
        state.pop(parameter, None)


def _send_states(channel: Channel, states: OptimizerStates, whose: str) -> None:
    omitted: list[str] = []
    send_values(channel, states.split(omitted), "the optimizer state")
    if omitted:
        print(
            f"offbeat: rank {channel.rank} cannot send {whose} state for {', '.join(omitted)} to "
            "the other ranks: it is not serializable",
            flush=True,
        )


def load_states(
    optimizer: Optimizer, named: Iterable[tuple[str, nn.Parameter]], source: OptimizerStates
) -> None:
    """Load `source` into the user's optimizer, matching parameters by name."""
    for name, parameter in named:
        if name in source.states:
            optimizer.state[parameter] = state_like(optimizer, parameter, source.states[name])
    for position, counters in source.groups.items():
        optimizer.param_groups[position].update(counters)
