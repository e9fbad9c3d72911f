"""Match the script's optimizers with its DDP wrappers, and distribute each pair."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ...methods import AllReduceSGD
from ...runtime.loop import at_exit
from ...runtime.loop.collective_calls import CollectiveCall, observe_collectives
from ...runtime.loop.model.guard import is_distributed
from ...runtime.loop.sharing.loop import current_loop
from ...util.errors import RunError
from .._common import parameters_of, unfrozen
from .block import Block, unwrapped
from .environment import Settings, mark_wrapper
from .failures import ResumeCheck, explain_lost_ranks, finish_at_exit, note_load, was_loaded
from .reporting import Reporter
from .routing import is_called_from, route, unrouted_class
from .script_collectives import Lockstep, communicates, stepping_optimizer, world_collectives
from .sharing import MAX_UNSHARED_STEPS, NOTHING_SHARED


@dataclass
class _WrapperState:
    trainable: list[Tensor]
    """The parameters that required gradients when DDP was created."""
    forwards: int = 0
    checksum: Tensor | None = None
    """A checksum of the parameters, to detect updates while no distributed optimizer holds them."""
    seen_optimizers: int = -1


@dataclass
class _OptimizerState:
    block: Block | None = None
    is_new: bool = True
    """Whether a forward pass may distribute it. Otherwise only its own `step` does."""
    was_replaced: bool = False


class Session:
    """The state of `offbeat launch` in one process.

    An optimizer is distributed in its model's first training forward pass, because by then the
    script has loaded its checkpoint on all ranks. Otherwise it is distributed in its first step.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings, self._reporter = settings, Reporter(settings)
        self._wrappers = WeakKeyDictionary[nn.Module, _WrapperState]()
        """DDP wrappers, and the outermost modules that FSDP2 has sharded."""
        self._optimizers = WeakKeyDictionary[Optimizer, _OptimizerState]()
        self._blocks: list[Block] = []
        self._created_optimizers = self._created_wrappers = 0
        self._ranks: int = settings.options.get("ranks_per_worker", 1)
        self._lockstep, self._observing = Lockstep(self._reporter.name), contextlib.ExitStack()
        self._observed_calls = 0
        self._lacks_shared_loop = settings.shares_batches

    # Hooks

    def add_optimizer(self, optimizer: Optimizer) -> None:
        if optimizer not in self._optimizers:
            self._optimizers[optimizer] = _OptimizerState()
            self._created_optimizers += 1
            route(optimizer, self._call)

    def add_wrapper(self, wrapper: DistributedDataParallel) -> None:
        self._add(wrapper, _trainable(wrapper))

    def add_sharded(self, module: nn.Module) -> None:
        """Register an FSDP2 module. Its optimizer is not distributed until its first step."""
        for inner in module.modules():
            self._wrappers.pop(inner, None)
        self._add(module, [])

    def _add(self, wrapper: nn.Module, trainable: list[Tensor]) -> None:
        self._wrappers[wrapper] = _WrapperState(trainable)
        self._created_wrappers += 1
        explain_lost_ranks()
        mark_wrapper()

    def before_forward(self, wrapper: DistributedDataParallel) -> None:
        if not (torch.is_grad_enabled() and dist.is_initialized()):
            return
        if (state := self._wrappers.get(wrapper)) is None:  # A copy, or an unpickled one.
            state = self._wrappers[wrapper] = _WrapperState(_trainable(wrapper))
        if state.seen_optimizers != self._created_optimizers:
            self._distribute_new_optimizers(wrapper)
            state.seen_optimizers = self._created_optimizers
        # Check only the 1st, 2nd, 4th, 8th... pass, since a frozen model may run for a long time.
        if not state.forwards & (state.forwards + 1) and not self._blocks_of([wrapper]):
            _require_unchanged(wrapper, state)
        state.forwards += 1

    def before_load(self, module: nn.Module) -> None:
        for block in self._blocks:
            if not parameters_of(block.distributed).isdisjoint(module.parameters()):
                block.has_loaded_weights = True

    def block_for_step(self, optimizer: Optimizer) -> Block | None:
        """Return the block that takes this optimizer's steps, or None if they are local."""
        state = self._optimizers.get(optimizer)
        if state is not None and state.block is not None:
            return state.block
        if inner := _inner_optimizers(optimizer):
            blocks = [self.block_for_step(each) for each in inner]
            return blocks[0] if len(blocks) == 1 else None
        # torch.distributed.checkpoint creates optimizer state with a step of size zero.
        is_dummy = all(group.get("lr") == 0 for group in optimizer.param_groups)
        if is_dummy and is_called_from("torch.distributed.checkpoint."):
            return None
        name = type(optimizer).__name__
        if not self._created_wrappers:
            raise RunError(
                f"{name} takes a step, but the script has created no DistributedDataParallel "
                "wrapper for the method to replace; pass --nproc-per-node if it expects torchrun "
                "and --ranks-per-worker if it uses FSDP2, or run it without offbeat launch and "
                "call offbeat.distribute() in it"
            )
        if state is not None and dist.is_initialized() and self._wrappers_of(optimizer):
            return self._distribute(optimizer)
        self._reporter.say_once(f"{name} has no parameter in a DDP wrapper, so it stays local")
        return None

    def join(self, context: Join) -> bool:
        """Take the place of DDP at the end of a `Join` context. Returns False if DDP is active."""
        joinables: list[Any] = context._joinables
        wrappers: list[Any] = [each for each in self._wrappers if each in joinables]
        for wrapper in wrappers:
            self._distribute_new_optimizers(wrapper)  # This rank may have had no data.
        if not (blocks := self._blocks_of(wrappers)):
            return False
        if context._throw_on_early_termination or not all(
            wrapper._divide_by_initial_world_size for wrapper in wrappers
        ):
            raise RunError(
                "offbeat launch supports join() only with divide_by_initial_world_size=True and "
                "throw_on_early_termination=False; use these defaults"
            )
        for block in reversed(blocks):
            with block.distributed.join():
                pass
        return True

    def finish(self, *, succeeded: bool) -> None:
        """End all blocks. If the script has succeeded, this is a collective."""
        at_exit.unregister(self._finish_at_exit)
        try:
            if succeeded:
                if self._lacks_shared_loop and self._blocks:
                    self._reporter.say_once(NOTHING_SHARED)
                if self._reporter.monitor is not None:
                    self._reporter.monitor.send_last_report()
                self._close(self._blocks)
                self._reporter.stop_monitor(succeeded=True)
                if self._created_wrappers:
                    self._reporter.finished()
        finally:
            self._reporter.stop_monitor(succeeded=False)
            if self._blocks:
                self._reporter.aborted()
            while self._blocks:
                block = self._blocks.pop()
                self._detach(block)
                block.distributed.__exit__(RunError, RunError("the script failed"), None)
            self._wrappers.clear()
            self._observing.close()

    def _finish_at_exit(self, succeeded: bool) -> None:
        finish_at_exit(self.finish, succeeded)

    def _call(self, optimizer: Optimizer, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Handle a call of one of the optimizer's methods."""
        state = self._optimizers.get(optimizer)
        if state is not None and name == "step":
            self.block_for_step(optimizer)
        if name == "load_state_dict":
            note_load(optimizer)
        if state is None or (block := state.block) is None:
            return getattr(unrouted_class(optimizer), name)(optimizer, *args, **kwargs)
        if name == "step":
            return self._step(optimizer, block, *args, **kwargs)
        if name == "state_dict":
            return block.state_dict()
        return getattr(block.distributed, name)(*args, **kwargs)

    # The script's own collectives

    def _step(self, optimizer: Optimizer, block: Block, closure: Any = None) -> Any:
        may_gain = self._settings.method.family != "all-reduce" and block.distributed.world_size > 1
        for text in self._lockstep.warnings() if may_gain and block is self._blocks[0] else ():
            self._reporter.say_once(text)
        observed, issued = self._observed_calls, world_collectives()
        loss = block.step(closure)
        self._lacks_shared_loop = self._lacks_shared_loop and current_loop() is None
        if self._lacks_shared_loop and block.steps == MAX_UNSHARED_STEPS:
            self._reporter.say_once(NOTHING_SHARED)
        is_watched = self._is_watched and closure is None and not block.is_sharded
        if is_watched and world_collectives() > issued and self._observed_calls == observed:
            raise communicates(optimizer, "issues a functional or compiled collective in step()")
        return loss

    @property
    def _is_watched(self) -> bool:
        """Whether optimizers must not communicate, because ranks do not step as under DDP."""
        is_like_ddp = isinstance(self._settings.method, AllReduceSGD) and self._ranks == 1
        return dist.get_world_size() > 1 and not is_like_ddp

    def _on_collective(self, call: CollectiveCall) -> None:
        self._observed_calls += 1
        try:
            workers = {rank // self._ranks for rank in dist.get_process_group_ranks(call.group)}
        except KeyError:  # The group was not created by torch.distributed.
            workers = range(call.group.size())
        if len(workers) > 1:
            self._lockstep.calls.setdefault(call.location, call)
        elif call.group.size() == 1 or any(block.is_sharded for block in self._blocks):
            return
        if (optimizer := stepping_optimizer()) is None:
            return
        if optimizer not in self._optimizers or self._overlapping(optimizer):  # Else it is local.
            raise communicates(optimizer, f"calls {call.operation} in step(), at {call.location}")

    # Opening and closing blocks

    def _wrappers_of(self, optimizer: Optimizer) -> list[nn.Module]:
        own = parameters_of(optimizer)
        by_module = {unwrapped(wrapper): wrapper for wrapper in self._wrappers}
        return [each for each in by_module.values() if not own.isdisjoint(each.parameters())]

    def _blocks_of(self, wrappers: Iterable[nn.Module]) -> list[Block]:
        modules = set(map(unwrapped, wrappers))
        return [block for block in self._blocks if not modules.isdisjoint(block.modules)]

    def _overlapping(self, optimizer: Optimizer) -> list[Block]:
        own = parameters_of(optimizer)
        return [b for b in self._blocks if not own.isdisjoint(parameters_of(b.distributed))]

    def _distribute_new_optimizers(self, wrapper: DistributedDataParallel) -> None:
        gc.collect()  # All ranks must see the same optimizers.
        trainable = {*self._wrappers[wrapper].trainable, *_trainable(wrapper)}
        new = [
            optimizer
            for optimizer, state in self._optimizers.items()
            if state.is_new
            and not parameters_of(optimizer).isdisjoint(trainable)
            and not _inner_optimizers(optimizer)
        ]
        for optimizer in reversed(new):
            if not self._overlapping(optimizer):
                self._distribute(optimizer)
            self._optimizers[optimizer].is_new = False

    def _distribute(self, optimizer: Optimizer) -> Block:
        state = self._optimizers[optimizer]
        if state.was_replaced:
            raise RunError(
                f"{type(optimizer).__name__} alternates with another optimizer of the same "
                "parameters, which a method cannot follow; give each parameter to one optimizer"
            )
        replaced = self._overlapping(optimizer)
        for block in replaced:
            if (owner := block.owner()) is not None and block.steps:
                self._optimizers[owner].was_replaced = True
        abandoned = self._abandoned()
        self._close([block for block in self._blocks if block in replaced or block in abandoned])
        if any(map(is_distributed, parameters_of(optimizer))):
            raise RunError("the script calls offbeat.distribute() itself; run it with torchrun")
        wrappers = self._wrappers_of(optimizer)
        (resume := ResumeCheck(dist.group.WORLD)).announce([optimizer])
        # GANs freeze each network while the other one trains.
        with unfrozen(p for wrapper in wrappers for p in self._wrappers[wrapper].trainable):
            state.block = block = Block(optimizer, wrappers, self._settings)
        state.is_new = False
        self._blocks.append(block)
        at_exit.register(self._finish_at_exit)
        resume.require_agreement(self._reporter.say_once)
        self._observing.close()
        if self._is_watched:  # A server steps its copy of the optimizer in another thread.
            self._observing.enter_context(observe_collectives(self._on_collective, any_thread=True))
        self._reporter.opened(block.modules, block.distributed.world_size)
        first = self._blocks[0].distributed
        if first.local_rank == 0 and (job := first._sharing.ranks) is not None:
            self._reporter.follow(
                first._user, job, first.rank, first.world_size, was_loaded(optimizer)
            )
        return block

    def _abandoned(self) -> list[Block]:
        """Return the blocks whose optimizers all ranks have dropped, as in cross-validation."""
        if not self._blocks:
            return []
        device = next(self._blocks[0].modules[0].parameters()).device
        in_use = torch.tensor([b.owner() is not None for b in self._blocks], dtype=torch.int32)
        dist.all_reduce(in_use := in_use.to(device))
        return [
            block for block, used in zip(self._blocks, in_use.tolist(), strict=True) if not used
        ]

    def _close(self, blocks: list[Block]) -> None:
        closing = list(blocks)
        for block in reversed(closing):
            block.close()
            self._blocks.remove(block)
            self._detach(block)
        self._reporter.closed(closing)

    def _detach(self, block: Block) -> None:
        if (owner := block.owner()) is not None:
            self._optimizers[owner].block = None
        for state in self._wrappers.values():
            state.checksum = None


def _trainable(wrapper: DistributedDataParallel) -> list[Tensor]:
    return [parameter for parameter in wrapper.parameters() if parameter.requires_grad]


def _inner_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that a wrapper such as SAM or Lookahead steps."""
    values = vars(optimizer).values()
    items = (item for v in values for item in (v if isinstance(v, list | tuple) else [v]))
    inner = {id(i): i for i in items if isinstance(i, Optimizer) and i is not optimizer}.values()
    others = parameters_of(optimizer).difference(*map(parameters_of, inner))
    if inner and any(parameter.requires_grad for parameter in others):
        raise communicates(optimizer, "gives only some parameters to the optimizer that it wraps")
    return [*inner]


def _require_unchanged(wrapper: DistributedDataParallel, state: _WrapperState) -> None:
    sums = [p.detach().sum(dtype=torch.float32) for p in _trainable(wrapper)]
    checksum = torch.stack([value.cpu() for value in sums]) if sums else None
    if checksum is not None and state.checksum is not None and not checksum.equal(state.checksum):
        raise RunError(
            f"the parameters of {type(wrapper.module).__name__} change, but no torch.optim."
            "Optimizer holds them, so they would train with plain DDP; use an optimizer"
        )
    state.checksum = checksum
