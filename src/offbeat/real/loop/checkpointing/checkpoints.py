"""Save and load the training state of one rank inside a `distribute` block.

A state dict takes one of three forms:

- *Exact*: each rank saves its *part* of one snapshot of all nodes, and training resumes as if it
  had not stopped. `SnapshotVote` finds out whether all ranks can take part.
- *Portable*: the parameters, optimizer state and outer state of one rank. Any number of ranks can
  restart the method from it. This is the fallback, both for saving and for loading.
- The form that `torch.distributed.checkpoint` needs; see `dcp`.

The method's state is also *embedded* in the first parameter group, so that it survives being loaded
into a plain optimizer before `distribute` is called.

The first two forms have these keys:

    both      offbeat, method, rank, world_size, optimizer, steps: the header
              state, param_groups: as in `torch.optim`; with `exact=True`, only hyperparameters
    exact     save: the ID of the snapshot
              nodes: the encoded state of each of this rank's nodes
              changed: the hyperparameters that a scheduler has changed since the last step
              scaled_steps: the number of steps at which the ranks checked for a scaler's overflow
    portable  parameters: the module's parameters by name; an exact form saved within
                  `consensus()` has them too
              outer: the state of the method's outer optimizer
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ....core.messages import message
from ....core.node import Node
from ....encoding import encode
from ....engine.scheduler import Scheduler
from ....util.errors import RunError
from ....util.notices import say
from ..model.dtensors import local
from ..model.trained_parameters import (
    EMBEDDED_STATE_KEY,
    TrainedParameters,
    hyperparameters,
    settings_of,
)
from ..model.write_guard import WriteGuard
from ..protocol.channel import RankGone
from ..protocol.rank_host import RankHost
from ..protocol.snapshot_vote import Part, SnapshotVote, Vote
from ..protocol.transfer import broadcast
from ..state_dict import (
    all_have_parts,
    as_bytes,
    exact_part,
    header,
    node_states_of_this_rank,
    require_loadable,
)
from ..step.gradients import UserGradients
from ..step.hyperparameters import Hyperparameters
from ..step.nodes import LoopNode, applies_mean_gradient
from ..step.own_optimizer import has_standard_state
from . import dcp, outer_state
from .continuation import checksum_of_values
from .optimizer_state import (
    OptimizerStates,
    StateRequest,
    StateService,
    load_states,
    receive_checkpoint,
    send_checkpoint,
)
from .portable import (
    CUSTOM_STATE_KEY,
    METHOD_STATE_PREFIX,
    Portable,
    embed_method_state,
    optimizer_stand_in,
    standard_state_dict,
    with_optimizer_state,
)
from .remains import StoppedState, report_missing

_LOAD = "load_state_dict()"
STATELESS_RANK = "offbeat_follower"
"""Marks the state dict of a rank whose worker keeps its state on another rank."""


@message
class LoadError:
    text: Tensor  # (n,) uint8: why the sender cannot load its state dict; empty if it can


@dataclass(kw_only=True)
class Checkpoints:
    """Implements `state_dict` and `load_state_dict` of a `DistributedOptimizer`."""

    rank_host: RankHost
    trained: TrainedParameters
    optimizer: Optimizer
    """The wrapped optimizer."""
    guard: WriteGuard
    settings: Hyperparameters
    gradients: UserGradients
    is_recorded: bool
    new_nodes: Callable[[], list[Node]]
    """Creates this rank's nodes from the module and the wrapped optimizer."""
    restart: Callable[[], None]
    """Starts replaced nodes and loads the worker's parameters into the module."""
    ending_on_error: Callable[..., AbstractContextManager[None]]
    """Returns a context that ends training on this rank if its body raises `RunError`."""

    def __post_init__(self) -> None:
        self._channel, self._host = self.rank_host.channel, self.rank_host.host
        self._method = self._host.scheduler.method
        self._shard = self.trained.shard
        self._state_service = StateService(self._channel, self.rank_host.await_step)
        self.stepping = self._vote = SnapshotVote(self.rank_host)
        """The context in which to take a step."""
        self.collective = self._vote.collective
        """Returns the context in which to communicate in a call that all ranks make."""

    def start(self) -> None:
        """Begin to answer other ranks, once the worker has requested its first gradient."""
        self._channel.subscribe(Vote, self._vote.on_vote)
        self._channel.subscribe(StateRequest, self._state_service.on_request)

    def close(self) -> None:
        """Release the last snapshot and remove all hooks from the module."""
        self._vote.forget()

    @property
    def _worker(self) -> LoopNode:
        return cast(LoopNode, self._host.scheduler.nodes[self._channel.rank])

    @property
    def _server_hosts(self) -> Sequence[int]:
        """The rank whose process runs each parameter server."""
        return self._host.placement[self._channel.size :]

    # Saving

    def live_state(self) -> Mapping[Tensor, Any]:
        """Return the state of this rank's inner optimizers, by parameter."""
        named = self.trained.named
        state = defaultdict[Tensor, Any](dict)
        if dcp.is_called_by_dcp():
            # DCP reads only the keys, and would step an optimizer whose state is empty.
            state.update({p: dict.fromkeys(self._state_keys[name]) for name, p in named})
            return state
        if self._worker.own is not None:  # The user's optimizer takes the steps itself.
            return self.optimizer.state
        # Otherwise, each node steps a copy of it.
        node_states = OptimizerStates()
        with self._host.lock:
            for node in self._host.scheduler.nodes.values():
                if node._optimizer is not None and node._optimizer.has_stepped:
                    node_states.states |= node._optimizer.states_by_name()
        state.update(self.optimizer.state)
        state.update(optimizer_stand_in(self.optimizer, named, node_states).state)
        return state

    @cached_property
    def _state_keys(self) -> dict[str, list[str]]:
        """The keys that each parameter's state has in a state dict for DCP, by parameter name."""
        keys = {name: list(state) for name, state in dcp.initial_states(self._worker).items()}
        if outer_state.has_outer_state(self._method):
            keys[self.trained.named[0][0]].append(f"{METHOD_STATE_PREFIX}_{self._shard}")
        return keys

    def save(self, steps: int, *, exact: bool | None, in_consensus: bool) -> dict[str, Any]:
        """Return the state dict of a loop that has called `step()` `steps` times.

        Args:
            exact: True requires the exact form, and False the portable one. None tries the exact
                form, and adds what a plain optimizer or another world size needs to load it.
            in_consensus: Whether the module holds the consensus instead of the worker's parameters.
        """
        if len(self.optimizer.param_groups) != len(self.settings.current):
            raise ValueError(
                "state_dict() was called before the first step with a new parameter group; call "
                "add_param_group() on the optimizer that distribute() returned"
            )
        with self.ending_on_error(tolerates_failure=True):
            if dcp.is_called_by_dcp():
                return self._save_for_dcp()
            saved = self._header(steps)
            part = self._take_snapshot(exact=exact)
            if part is not None:
                part = part if in_consensus else self._add_loop_changes(part)
                scaled_steps = self.gradients.scaled_steps
                saved |= exact_part(part, self.settings.current, self.optimizer, scaled_steps)
            if exact:
                return saved
            standard = standard_state_dict(self._gather_optimizer(self._channel.rank))
        if part is None:
            saved["outer"] = self._outer_state()
        # A part already holds the worker's parameters, but not those of the consensus model.
        needs_parameters = part is None or in_consensus
        parameters = {"parameters": self._module_parameters()} if needs_parameters else {}
        result = self._with_optimizer(saved | parameters, standard)
        if applies_mean_gradient(self._method):
            return result  # Such a method has no state of its own to embed.
        return embed_method_state(result, saved, self.trained.named)

    def _take_snapshot(self, *, exact: bool | None) -> Part | None:
        """Return this rank's part of an exact snapshot, or None if it is unwanted or impossible."""
        part = self._vote.require() if exact else None
        if exact is None:
            with suppress(RankGone):  # A portable state dict needs no other rank.
                part = self._vote.attempt()
        return part

    def capture_stopped_state(self, steps: int) -> StoppedState:
        """Capture the method state that `state_dict()` needs after training has stopped."""
        saved = self._header(steps) | {"outer": {}}
        with suppress(RuntimeError):  # The device may have failed, or be out of memory.
            saved["outer"] = self._outer_state()
        missing = [rank for rank in self._server_hosts if rank != self._channel.rank]
        embeds = not applies_mean_gradient(self._method)
        return StoppedState(saved, self.trained, self.optimizer, embeds=embeds, missing=missing)

    def _header(self, steps: int) -> dict[str, Any]:
        saved = header(self._channel, self.optimizer, self._shard)
        # Add the loop's count if it differs from the worker's, which omits skipped steps and
        # restarts after a resume that is not exact.
        return saved if saved["steps"] == steps else saved | {"completed_steps": steps}

    def _with_optimizer(self, saved: dict[str, Any], standard: dict[str, Any]) -> dict[str, Any]:
        """Add the optimizer's state in torch's layout, and in its custom one if it has one."""
        user_optimizer = self._worker.own
        custom = None if user_optimizer is None else user_optimizer.custom_state()
        return with_optimizer_state(saved, standard, custom)

    def _add_loop_changes(self, part: Part) -> Part:
        """Return a snapshot updated with the loop's changes to the model and optimizer."""
        user_optimizer, rank, layout = self._worker.own, self._channel.rank, self.trained.layout
        # A new snapshot lacks nothing if writes to the module go directly to the worker's vector.
        if user_optimizer is None or (self.trained.binding.is_direct and not self._vote.was_cached):
            return part
        state = self.rank_host.rewinder.read(part.nodes[rank])
        x = layout.flatten(list(state.parameters.values()))
        self.trained.binding.add_writes(x)
        parameters = dict(zip(layout.names, layout.views(x), strict=True))
        state = replace(state, parameters=parameters, optimizer=user_optimizer.capture())
        return Part(part.save, part.nodes | {rank: encode(state)})

    def _save_for_dcp(self) -> dict[str, Any]:
        """Return the same complete state on all ranks: rank 0's, unless the replicas are equal."""
        named, source = self.trained.named, self._channel.rank
        if not self._method.replicated:
            source = 0
            if self._method.synchronous and self.rank_host.rewinder.is_supported:
                self._vote.attempt()  # Waits until rank 0 has reached this step.
        gathered = self._gather_optimizer(source)
        # DCP needs the same keys at every step, so give unstepped parameters their initial state.
        if missing := [(name, p) for name, p in named if not gathered.state.get(p)]:
            initial = dcp.initial_states(self._worker)
            copies = {name: _cloned(initial[name]) for name, _ in missing}
            load_states(gathered, missing, OptimizerStates(copies))
        if outer := self._outer_state():  # Store it in the state of the first parameter.
            gathered.state[named[0][1]][f"{METHOD_STATE_PREFIX}_{self._shard}"] = outer
        return standard_state_dict(gathered)

    def _gather_optimizer(self, worker: int) -> Optimizer:
        """Return a copy of the optimizer state of one worker and all servers that remain."""
        fetched, missing = self._state_service.fetch(worker, of_servers=False), list[int]()
        for rank in self._server_hosts:
            try:
                fetched.add(self._state_service.fetch(rank, of_servers=True))
            except RunError:
                if not self._host.router.departed:
                    raise
                missing.append(rank)
        report_missing(missing)
        gathered = optimizer_stand_in(self.optimizer, self.trained.named, fetched)
        # Parameters that the method has not stepped keep their state from the user's optimizer.
        trained = {parameter for _, parameter in self.trained.named}
        for group in self.optimizer.param_groups:
            for parameter in group["params"]:
                has_stepped = fetched.groups and parameter in trained
                if not has_stepped and (state := self.optimizer.state.get(parameter)):
                    gathered.state[parameter] = _cloned(state)
        return gathered

    def _module_parameters(self) -> dict[str, Tensor]:
        return {name: local(parameter).clone() for name, parameter in self.trained.named}

    def _outer_state(self) -> dict[str, Tensor]:
        if not outer_state.has_outer_state(self._method):
            return {}
        with self._host.lock:
            return outer_state.of_node(self._worker)

    # Loading

    def pop_embedded_state(self) -> dict[str, Any] | None:
        """Remove the method state that loading a state dict has left in the plain optimizer."""
        return self.optimizer.param_groups[0].pop(EMBEDDED_STATE_KEY, None)

    def agree_on_loaded(self, embedded: dict[str, Any] | None) -> dict[str, Any] | None:
        """Return the state dict to load if rank 0's embedded state applies. All ranks call this."""
        if embedded is not None and embedded.get("method") != type(self._method).__qualname__:
            embedded = None  # Ignore another method's state, so that users can switch methods.
        applies = torch.tensor([embedded is not None])
        if (
            embedded is not None
            and self._channel.rank == 0
            and embedded.get("checksum") != checksum_of_values(self.trained.named)
        ):
            applies[0] = False
            say(
                "the loaded method state is ignored, because the model's parameters are not "
                "those that were saved with it; to keep it, call load_state_dict() on the "
                "optimizer that distribute() returns"
            )
        broadcast(self._channel, 0, [applies], "rank 0's loaded state")
        if not applies:
            return None
        # Use the current hyperparameters, since the script may have changed the loaded ones.
        saved = {} if embedded is None else embedded | {"changed": settings_of(self.optimizer)}
        if "nodes" not in saved:  # Only the exact form has the key "changed".
            saved.pop("changed", None)
        saved["parameters"] = self._module_parameters()
        return self._with_optimizer(saved, standard_state_dict(self.optimizer))

    def load(self, state_dict: Mapping[str, Any]) -> None:
        self._load(state_dict, keeps_weights=False)
        self._allow_late_weights(state_dict)

    def check_on_all_ranks(self, state_dict: Mapping[str, Any]) -> None:
        """Raise ValueError on all ranks if any cannot load its state dict. This is a collective."""
        local_error = b""
        try:
            self._check_and_restore(state_dict)
        except ValueError as error:
            local_error = str(error).encode()
        report = LoadError(torch.tensor(list(local_error), dtype=torch.uint8))
        reports = self._channel.exchange(report, _LOAD).values()
        other_errors = (bytes(other.text.tolist()) for other in reports)
        if text := local_error or max(other_errors, default=b""):  # `max` skips empty texts.
            raise ValueError(text.decode())

    def _check_and_restore(
        self, state_dict: Mapping[str, Any], *, exact: bool = True
    ) -> Scheduler | None:
        """Validate a state dict locally. With `exact`, rebuild this rank's nodes if it has them."""
        if self.is_recorded:
            raise ValueError("a recorded job cannot be resumed; call distribute() without record")
        # Skip the check only for a plain optimizer's state dict in a format of its own.
        if not self._custom_state(state_dict) or "offbeat" in state_dict:
            require_loadable(state_dict, self._channel, self.optimizer, self._shard)
        part = node_states_of_this_rank(state_dict, self._channel) if exact else None
        return None if part is None else self.rank_host.rewinder.restored(self.new_nodes(), part)

    def _load(self, state_dict: Mapping[str, Any], *, keeps_weights: bool) -> None:
        """Resume exactly if every rank has its part of a snapshot, and else from rank 0's state.

        With `keeps_weights`, the module's parameters take precedence over the saved ones.
        """
        restored = self._check_and_restore(state_dict, exact=not keeps_weights)
        with self.collective():
            with self.ending_on_error():
                is_exact = all_have_parts(self._channel, state_dict, has_part=restored is not None)
            if is_exact and restored is not None:
                self._load_exact(state_dict, restored)
            else:
                del restored  # Free these nodes before creating new ones.
                with self.ending_on_error():
                    portable = self._broadcast_portable(state_dict, keeps_weights=keeps_weights)
                    self._load_portable(portable)

    def _load_exact(self, state_dict: Mapping[str, Any], restored: Scheduler) -> None:
        """Switch to the restored nodes and their hyperparameters while all ranks pause."""
        rewinder, paused = self.rank_host.rewinder, self.rank_host.quiescence.paused
        with self.ending_on_error(), paused(_LOAD):
            groups = self.optimizer.param_groups
            for group, saved in zip(groups, state_dict["param_groups"], strict=True):
                group.update(hyperparameters(saved))
            rewinder.replace(restored)
            self._restore_settings(state_dict["changed"])
        self.gradients.scaled_steps = state_dict["scaled_steps"]
        self.restart()

    def _restore_settings(self, changed: list[Mapping[str, Any]]) -> None:
        """Apply the hyperparameters that a scheduler changed between the last step and the save."""
        if (user_optimizer := self._worker.own) is not None:
            user_optimizer.commit(with_settings=True)
            for group, values in zip(self.optimizer.param_groups, changed, strict=True):
                # Skip boolean flags, such as a schedule-free optimizer's train mode. They must keep
                # matching the saved worker's parameters.
                group.update({k: v for k, v in values.items() if type(v) is not bool})
            changed = [{} for _ in changed]  # They have been applied above.
        self.settings.restore(changed)

    def _custom_state(self, saved: Any) -> dict[str, Any]:
        """Return the part of a state dict that only the user's optimizer can read, if any."""
        if self._worker.own is None or not isinstance(saved, Mapping):
            return {}
        entries = dict[str, Any](saved)
        if "offbeat" in entries:
            return entries.get(CUSTOM_STATE_KEY, {})
        is_custom = self.trained.mesh is None and not has_standard_state(self.optimizer)
        return entries if is_custom and not dcp.is_called_by_dcp() else {}

    def _broadcast_portable(self, saved: Mapping[str, Any], *, keeps_weights: bool) -> Portable:
        """Return the portable state in rank 0's state dict, or raise ValueError on all ranks."""
        if self._channel.rank != 0:
            return receive_checkpoint(self._channel, 0, f"rank 0's state in {_LOAD}")

        def read() -> Portable:
            portable = self._read_portable(saved)
            if keeps_weights or not portable.parameters:
                portable.parameters = self._module_parameters()
            portable.fit(self.trained.named, self._outer_state())
            return portable

        portable = send_checkpoint(self._channel, self._channel.others, read)
        if "offbeat" in saved and self._channel.size > 1 and not self._method.replicated:
            say("all ranks resume from rank 0's state, so the differences between them are lost")
        return portable

    def _read_portable(self, saved: Mapping[str, Any]) -> Portable:
        """Extract the portable state from a state dict of any form, including a plain one."""
        if STATELESS_RANK in saved:
            raise ValueError(
                "this state dict is empty, because only the first rank of a worker holds its "
                "state; load one that was saved where optimizer.local_rank is 0"
            )
        portable = Portable(
            outer=dict(saved.get("outer", {})), custom=dict(self._custom_state(saved))
        )
        if not portable.custom:
            portable.read_standard(saved, self.optimizer, self.trained.named)
        if "nodes" in saved:
            read = self.rank_host.rewinder.read
            states = [read(as_bytes(data)) for _, data in sorted(saved["nodes"].items())]
            portable.read_worker(states[0], self._method)  # Any other nodes are servers.
            # With `exact=True`, the optimizer state was saved only inside the nodes.
            if "params" not in saved["param_groups"][0]:
                if len(states) != 1 + self._method.server_count:
                    raise ValueError(
                        "the state dict lacks the optimizer state of servers on other ranks; load "
                        f"each rank's own state dict at world size {saved['world_size']}, then "
                        "save again with state_dict(exact=False)"
                    )
                portable.fit(self.trained.named, self._outer_state())
                portable.read_optimizers(states, self.new_nodes())
        portable.parameters = dict(saved.get("parameters", portable.parameters))
        return portable

    def _load_portable(self, portable: Portable) -> None:
        """Restart the method from the same state on all ranks."""
        rewinder = self.rank_host.rewinder
        with self.rank_host.quiescence.paused(_LOAD):
            self._load_optimizer(portable)
            nodes = self.new_nodes()
            for node in nodes:
                node.round = int(portable.outer.get(outer_state.ROUND_KEY, 0))
                views = node.layout.views(node.parameters)
                for name, view in zip(node.layout.names, views, strict=True):
                    view.copy_(portable.parameters[name])
            rewinder.replace(rewinder.restored(nodes, {}))
            self.settings.restore([{} for _ in self.optimizer.param_groups])
        self.restart()
        if portable.outer:
            with self._host.lock:
                outer_state.restore(self._worker, portable.outer)

    def _load_optimizer(self, portable: Portable) -> None:
        if portable.custom:
            with self.guard:
                self.optimizer.load_state_dict(copy.deepcopy(portable.custom))
            return
        for position, settings in portable.groups.items():
            self.optimizer.param_groups[position].update(settings)
        for parameter in self.trained.parameters:
            self.optimizer.state.pop(parameter, None)
        load_states(self.optimizer, self.trained.named, OptimizerStates(portable.states))

    def _allow_late_weights(self, saved: Mapping[str, Any]) -> None:
        """Allow `model.load_state_dict` until the next step. DCP loads the model last.

        Hooks on the model then load `saved` again, keeping the model's new weights if they differ.
        """
        model, old_weights = self.trained.module, dict[str, Tensor]()
        pending, has_new_weights = dict(saved), False

        def copy_weights(module: nn.Module, *_: object) -> None:
            if module is model:  # Copies of a module inherit its hooks.
                old_weights.update(self._module_parameters())

        def reload(module: nn.Module, *_: object) -> None:
            nonlocal has_new_weights
            if module is not model:
                return
            is_same = all(local(p).equal(old_weights[name]) for name, p in self.trained.named)
            has_new_weights |= not is_same
            # `_load` would trigger `on_move` and remove the hooks while torch iterates over them.
            self._vote.on_move = None
            try:
                self._load(pending, keeps_weights=has_new_weights)
            finally:
                self._vote.on_move = hooks.close

        hooks = ExitStack()
        hooks.enter_context(model.register_load_state_dict_pre_hook(copy_weights))
        hooks.enter_context(model.register_load_state_dict_post_hook(reload))
        hooks.callback(pending.clear)
        hooks.callback(old_weights.clear)
        self._vote.on_move = hooks.close  # Called before the next step or collective call.


def _cloned(state: Mapping[str, Any]) -> dict[str, Any]:
    return {
        key: value.detach().clone() if isinstance(value, Tensor) else copy.deepcopy(value)
        for key, value in state.items()
    }
