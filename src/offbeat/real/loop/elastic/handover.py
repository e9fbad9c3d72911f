"""The state of a training loop that a joining rank needs in addition to its worker's.

The peer sends its worker's state from inside step k, and the joining rank starts at the top of
iteration k + 1. Data loaders are already positioned for that iteration, so they are sent at once.
The loop updates schedulers and other objects only after `step()`, so they follow in step k + 1.

The sender calls `admit`, `export`, `publish_objects` and `publish_settings`, in that order. The
receiver calls `accept`, `receive`, `register` or `load_objects`, and `mismatch`. A *verdict* is the
job's decision to admit the joining ranks, and its *epoch* numbers the membership, not the passes
over the data.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from ....collectives.elastic import Verdict
from ....core.messages import message
from ....encoding import EncodingError, decode, encode, encode_apart
from ....util.errors import RunError
from ...host.elastic import Hello
from ..model.buffers import load_matching
from ..model.dtensors import is_dtensor, local
from ..model.trained_parameters import IMPLEMENTATION_FLAGS, TrainedParameters, settings_of
from ..protocol.channel import RankGone
from ..protocol.rank_host import RankHost
from ..protocol.transfer import Part, receive_values, send_values
from ..state_dict import Stateful, as_bytes, as_tensor, is_loader, to_encodable
from ..step.discarded import all_finite
from ..step.hyperparameters import Hyperparameters


@dataclass(kw_only=True)
class Unsendable:
    """Sent in place of a state dict that cannot be encoded, so that the sender can continue."""

    reason: str


@dataclass(kw_only=True)
class LoopState:
    """The part of the handover that is sent together with the worker's state."""

    source: int
    epoch: int
    steps: int
    settings: Tensor  # uint8: encoded hyperparameters
    tensors: dict[str, Tensor]
    """Buffers and untrained parameters."""
    loaders: dict[str, Any]
    objects_follow: bool
    """Whether the sender will also send registered objects, in its next step."""


@message
class NextSettings:
    """The hyperparameters that the sender uses in the receiver's first step."""

    settings: Tensor  # uint8: encoded


class Handover:
    """Transfers the step count, buffers, frozen parameters and registered objects."""

    def __init__(
        self,
        rank_host: RankHost,
        trained: TrainedParameters,
        optimizer: Optimizer,
        settings: Hyperparameters,
    ) -> None:
        self._channel, self._host = rank_host.channel, rank_host.host
        self._trained, self._optimizer, self._settings = trained, optimizer, settings
        self.source: int | None = None
        """The rank whose hyperparameters this rank's first step must match."""
        self.arrived: LoopState | None = None
        """A peer's state, until `receive` has loaded it."""
        self._loaders: dict[str, Stateful] = {}
        self._objects: dict[str, Stateful] = {}
        self._received: dict[str, Any] | None = None
        """A peer's state dicts by name, until this rank's next step."""
        self._groups: list[dict[str, Any]] = []
        """The hyperparameters that arrived with `_received`."""
        self._awaiting_settings: list[int] = []
        self._awaiting_objects: list[int] = []
        """The ranks to which `publish_settings` and `publish_objects` have yet to send."""
        self._epoch = self._steps = 0
        self._channel.subscribe(Hello, self._forget_restarted)

    def _forget_restarted(self, rank: int, _: Hello) -> None:
        for ranks in (self._awaiting_settings, self._awaiting_objects):
            if rank in ranks:
                ranks.remove(rank)

    def expect_same_settings(self, founders: Iterable[int]) -> None:
        """Make the ranks that start the job compare their first hyperparameters with rank 0's."""
        if self._channel.rank == 0:
            self._awaiting_settings = list(founders)
        else:
            self.source = 0

    def register(self, name: str, stateful: Stateful) -> bool:
        """Add an object, and return whether a peer's state was loaded into it."""
        if name in self._loaders or name in self._objects:
            raise ValueError(f"{name!r} is already registered; use another name")
        if self._received is not None:
            if name not in self._received:
                raise ValueError(
                    f"rank {self.source} sent no state for {name!r}; register the same names on "
                    "all ranks before the first step"
                )
            self._load(name, stateful, self._received.pop(name))
        elif not is_loader(stateful):  # A loader's `state_dict` may start its workers.
            _require_sendable(name, _sendable_state(stateful))
        (self._loaders if is_loader(stateful) else self._objects)[name] = stateful
        return self._received is not None

    # Sending

    def admit(self, verdict: Verdict, steps: int) -> None:
        """Prepare for `export`, which the worker calls when it reads this verdict."""
        self._epoch, self._steps = verdict.epoch, steps
        self._awaiting_settings = list(verdict.joiners)
        self._awaiting_objects = list(verdict.joiners) if self._objects else []

    def export(self, inline: float) -> tuple[bytes, list[Tensor]]:
        """Encode the `LoopState`. See `encode_apart` for `inline` and the result."""
        state = LoopState(
            source=self._channel.rank,
            epoch=self._epoch,
            steps=self._steps,
            settings=self._settings.encoded(),
            tensors={name: tensor.detach() for name, tensor in self._untrained_tensors().items()},
            loaders={name: _sendable_state(loader) for name, loader in self._loaders.items()},
            objects_follow=bool(self._objects),
        )
        return encode_apart(state, inline, to_encodable)

    def publish_objects(self) -> None:
        """Send the registered objects, except loaders, to the ranks that have just joined."""
        if not self._awaiting_objects:
            return
        states = {name: _sendable_state(stateful) for name, stateful in self._objects.items()}
        send_values(
            self._channel,
            [states, settings_of(self._optimizer)],
            "the registered objects",
            to=self._awaiting_objects,
            tag=self._epoch,
            replace=to_encodable,
        )
        with self._host.lock:
            self._awaiting_objects.clear()

    def publish_settings(self, *, is_done: bool = False) -> None:
        """Send the hyperparameters that `mismatch` checks, or none if training `is_done`."""
        with self._host.lock:
            while self._awaiting_settings:
                settings = as_tensor(encode([] if is_done else self._settings.current))
                self._host.router.send_control(
                    self._awaiting_settings.pop(), NextSettings(settings)
                )

    # Receiving

    def accept(self, state: LoopState) -> None:
        """Keep a state that has arrived with the worker's, for the training loop to `receive`."""
        self.arrived = state

    def receive(self, *, is_new: bool) -> int:
        """Load the state that has `arrived`, and return its step count.

        Args:
            is_new: Whether this process has just started. Otherwise it keeps its data loaders, and
                can do without the peer's other objects.
        """
        state, self.arrived = self.arrived, None
        assert state is not None
        self.source = state.source
        self._channel.absent.discard(self.source)
        load_matching(self._untrained_tensors(), state.tensors.items())
        state.tensors.clear()
        self._settings.adopt(state.settings)
        self._received = state.loaders if is_new else {}
        self._groups = []
        try:
            if state.objects_follow:
                self._received |= self._receive_objects(state.source, state.epoch)
        except RankGone as error:
            if is_new:
                raise RunError(f"{error}; restart rank {self._channel.rank} to rejoin") from None
        return state.steps

    def _receive_objects(self, source: int, epoch: int) -> dict[str, Any]:
        what = f"rank {source}'s registered objects"
        states, self._groups = receive_values(self._channel, source, what, tag=epoch)
        # Drop unread objects from earlier admissions that were abandoned. The tag is the epoch.
        self._channel.discard(Part, source, lambda part: 0 <= part.tag < epoch)
        return states

    def load_objects(self) -> bool:
        """Load the received states into the registered objects. Return whether there were any."""
        received, self._received = self._received or {}, None
        for name in received.keys() & self._objects.keys():
            self._load(name, self._objects[name], received[name])
        return bool(received)

    def repair_objects(self) -> None:
        """Load the received states only into objects with non-finite tensors, and drop the rest.

        This is for a peer's state that is older than this rank's, which would rewind a scheduler.
        """
        self._groups = []
        self._received = {
            name: state
            for name, state in (self._received or {}).items()
            if name in self._objects and not _has_finite_state(self._objects[name])
        }
        self.load_objects()

    def _load(self, name: str, stateful: Stateful, state: Any) -> None:
        stateful.load_state_dict(_require_sendable(name, state))
        # Also load the peer's hyperparameters, since a scheduler keeps its rate in the optimizer.
        for group, values in zip(self._optimizer.param_groups, self._groups, strict=False):
            for key, value in values.items():
                if isinstance(group.get(key), Tensor):
                    group[key].fill_(value)
                elif type(value) is not bool:  # Keep flags such as this rank's train or eval mode.
                    group[key] = value

    def mismatch(self) -> str | None:
        """In the first step, describe a hyperparameter that differs from the source's."""
        channel, source, self.source = self._channel, self.source, None
        if source is None:
            return None
        groups: list[dict[str, Any]] = []
        with channel.tolerating_failure():
            received = channel.receive(NextSettings, source, f"rank {source}'s next step")
            groups = decode(as_bytes(received.settings))
        for theirs, ours in zip(groups, self._settings.current, strict=False):
            for name in sorted(theirs.keys() - IMPLEMENTATION_FLAGS):
                if theirs[name] != ours.get(name):
                    return (
                        f"{name} is {theirs[name]} on rank {source} and {ours.get(name)} on rank "
                        f"{channel.rank}; use the same hyperparameters, and pass schedulers to "
                        "optimizer.register_state() or advance them to optimizer.completed_steps"
                    )
        return None

    def _untrained_tensors(self) -> dict[str, Tensor]:
        trained = set(self._trained.layout.names)
        return {
            name: local(t) if is_dtensor(t) else t
            for name, t in self._trained.tensors().items()
            if name not in trained
        }


def _sendable_state(stateful: Stateful) -> Any:
    """Return the object's state dict, or `Unsendable` if that cannot be encoded."""
    state = stateful.state_dict()
    try:
        encode_apart(state, 0, to_encodable)
    except EncodingError as error:
        return Unsendable(reason=str(error))
    return state


def _has_finite_state(stateful: Stateful) -> bool:
    _, tensors = encode_apart(_sendable_state(stateful), 0, to_encodable)
    return all_finite(tensors)


def _require_sendable(name: str, state: Any) -> Any:
    if isinstance(state, Unsendable):
        raise ValueError(
            f"the state dict of {name!r} cannot be sent to other ranks: {state.reason}"
        )
    return state
