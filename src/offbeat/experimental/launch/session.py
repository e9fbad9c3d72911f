"""Run `distribute` for each of the script's optimizers, and redirect their calls to it.

A *wrapper* is a `DistributedDataParallel` instance, or an outermost module that FSDP2 has sharded.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ...integrations._common import parameters_of, temporarily_unfreeze
from ...real.loop import at_exit
from ...real.loop.model.write_guard import is_distributed
from ...util.callers import OWN_COLLECTIVES, is_called_from, set_context_var
from ...util.errors import RunError
from ...util.torch_private import DIVIDES_BY_WORLD, JOIN_THROWS, JOINABLES
from .environment import Settings, mark_wrapper
from .failures import (
    ResumeCheck,
    describe_lost_rank,
    explain_lost_ranks,
    finish_at_exit,
    leave_process_group,
    note_load,
    was_loaded,
)
from .frameworks import watch_end_of_training
from .managed_optimizer import ManagedOptimizer, unwrap_ddp
from .reporting import Reporter
from .restarts import will_restart
from .routing import route, unrouted_class
from .script_collectives import ScriptCollectives
from .script_objects import ScriptObjects, Wrapper, inner_optimizers, trainable_parameters
from .sharing import MAX_UNSHARED_STEPS, is_in_shared_loop, nothing_shared_warning


class _Stopped(RunError):
    """Raised when no consensus can be loaded, because training has already failed."""

    def __init__(self) -> None:
        super().__init__("training cannot continue, because an earlier error has stopped it")


class Session:
    """The state of `offbeat launch` in one process. `hooks` calls its public methods.

    Each of the script's optimizers goes through these states:

    1. Known: `add_optimizer` has recorded it in `_script` and routed its methods to
       `_handle_call`, which still runs the original ones.
    2. Managed: `_open` has put a `ManagedOptimizer` in `_all_managed`, and calls go to the method.
       This happens in its model's first training forward pass, because by then the script has
       loaded its checkpoint on all ranks, or else in its first step.
    3. Closed: `_close` has loaded the consensus into its model. This happens when another optimizer
       takes over its parameters, when all ranks have dropped it, when a framework has finished
       training, or in `finish`. After a failure, `finish` moves it to `_aborted` instead.

    Opening and closing are collectives, so all ranks must do them in the same order.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings, self._reporter = settings, Reporter(settings)
        self._script, self._has_wrapper = ScriptObjects(), False
        """The script's wrappers and optimizers, and whether it has ever created a wrapper."""
        self._all_managed: list[ManagedOptimizer] = []
        self._replaced = WeakSet[Optimizer]()
        """The optimizers that have stepped, and whose parameters another has taken over."""
        self._aborted = WeakKeyDictionary[Optimizer, ManagedOptimizer]()
        """Optimizers whose training failed. An error handler may still save the method's state."""
        self._collectives = ScriptCollectives(settings, self._reporter, self._all_managed)
        self._lacks_shared_loop = settings.shares_batches
        """Whether `--share-batches` is set, but no step has run in a shared loop yet."""
        self._patches = contextlib.ExitStack()
        """The hooks on the end of a framework's training, which `finish` removes."""

    # Objects that the script creates

    def add_optimizer(self, optimizer: Optimizer) -> None:
        if optimizer not in self._script.optimizers:
            self._script.add_optimizer(optimizer)
            route(optimizer, self._handle_call)

    def add_wrapper(self, wrapper: nn.Module) -> None:
        self._script.wrappers[wrapper] = Wrapper(trainable_parameters(wrapper))
        self._has_wrapper = True
        explain_lost_ranks()
        mark_wrapper()

    def add_sharded(self, module: nn.Module) -> None:
        """Register an FSDP2 module. Its optimizer is not distributed until its first step."""
        for inner in module.modules():
            self._script.wrappers.pop(inner, None)
        self.add_wrapper(module)
        self._script.wrappers[module].trainable.clear()  # FSDP2 swaps its parameters.

    # Calls that the script makes

    def before_forward(self, wrapper: DistributedDataParallel) -> None:
        """Start managing the wrapper's new optimizers, before a training forward pass."""
        if not (torch.is_grad_enabled() and dist.is_initialized()):
            return
        if wrapper not in self._script.wrappers:  # A copy, or an unpickled one.
            self._script.wrappers[wrapper] = Wrapper(trainable_parameters(wrapper))
        self._open_new_optimizers(wrapper)
        state = self._script.wrappers[wrapper]
        state.forwards += 1
        if not self._all_managed_of([wrapper]):
            state.require_unchanged(wrapper)

    def before_load(self, module: nn.Module) -> None:
        """Note that the script is loading weights, to warn if no step follows."""
        for managed in self._all_managed:
            if not parameters_of(managed.inner).isdisjoint(module.parameters()):
                managed.has_loaded_weights = True

    def managed_for_step(self, optimizer: Optimizer) -> ManagedOptimizer | None:
        """Return the `ManagedOptimizer`, opened if necessary, or None for a local optimizer."""
        if (managed := self._managed_of(optimizer)) is not None:
            return managed
        if inner := inner_optimizers(optimizer):  # For SAM and the like, manage those it steps.
            all_managed = [self.managed_for_step(each) for each in inner]
            return all_managed[0] if len(all_managed) == 1 else None
        # Ignore the step of size zero with which torch.distributed.checkpoint creates state.
        is_dummy = all(group.get("lr") == 0 for group in optimizer.param_groups)
        if is_dummy and is_called_from("torch.distributed.checkpoint."):
            return None
        name = type(optimizer).__name__
        if not self._has_wrapper:
            raise RunError(
                f"{name} takes a step, but the script has created no DistributedDataParallel "
                "wrapper for the method to replace; pass --nproc-per-node if it expects torchrun "
                "and --ranks-per-worker if it uses FSDP2, or run it without offbeat launch and "
                "call offbeat.distribute() in it"
            )
        is_known = optimizer in self._script.optimizers
        if is_known and dist.is_initialized() and self._script.wrappers_of(optimizer):
            return self._open(optimizer)
        self._reporter.say_once(f"{name} has no parameter in a DDP wrapper, so it stays local")
        return None

    def _handle_call(self, optimizer: Optimizer, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Run the optimizer's method `name`: through `distribute` if it is managed, else as is."""
        if name == "step" and optimizer in self._script.optimizers:
            self.managed_for_step(optimizer)  # Opens it, if no forward pass has.
        if name == "load_state_dict":
            note_load(optimizer)
        if name not in ("state_dict", "zero_grad"):
            self._aborted.pop(optimizer, None)  # The call outdates the state kept from a failure.
        if (managed := self._managed_of(optimizer)) is None:
            if name == "state_dict" and optimizer in self._aborted:
                return self._aborted[optimizer].state_dict()
            return getattr(unrouted_class(optimizer), name)(optimizer, *args, **kwargs)
        if name == "step":
            return self._step(managed, *args, **kwargs)
        if name == "state_dict":
            return managed.state_dict()
        return getattr(managed.distributed, name)(*args, **kwargs)

    def _step(self, managed: ManagedOptimizer, closure: Any = None) -> Any:
        loss = self._collectives.step(managed, closure)
        self._lacks_shared_loop = self._lacks_shared_loop and not is_in_shared_loop()
        if self._lacks_shared_loop and managed.steps == MAX_UNSHARED_STEPS:
            self._reporter.say_once(nothing_shared_warning())
        return loss

    def require_joinable(self, context: Join) -> None:
        """Raise RunError at the start of a `Join` context if a method cannot follow its options."""
        for wrapper in self._script.wrappers:
            if wrapper not in JOINABLES.of(context):
                continue
            if JOIN_THROWS.of(context) or not DIVIDES_BY_WORLD.of(wrapper):
                raise RunError(
                    "offbeat launch supports join() only with divide_by_initial_world_size=True "
                    "and throw_on_early_termination=False; use these defaults"
                )

    def join(self, context: Join) -> bool:
        """Handle the end of a `Join` context for DDP. Return False if no wrapper is managed."""
        wrappers = [each for each in self._script.wrappers if each in JOINABLES.of(context)]
        for wrapper in wrappers:
            self._open_new_optimizers(wrapper)  # This rank may have had no data.
        if not (all_managed := self._all_managed_of(wrappers)):
            return False
        for managed in reversed(all_managed):
            with managed.distributed.join():  # Leaving this context waits for the other ranks.
                pass
        return True

    # Finding managed optimizers

    def _managed_of(self, optimizer: Optimizer) -> ManagedOptimizer | None:
        return next(
            (managed for managed in self._all_managed if managed.owner() is optimizer), None
        )

    def _all_managed_of(self, wrappers: Iterable[nn.Module]) -> list[ManagedOptimizer]:
        modules = set(map(unwrap_ddp, wrappers))
        return [managed for managed in self._all_managed if not modules.isdisjoint(managed.modules)]

    def _find_abandoned(self) -> list[ManagedOptimizer]:
        """Return the managed optimizers that all ranks have dropped, as in cross-validation."""
        if not self._all_managed:
            return []
        device = next(self._all_managed[0].modules[0].parameters()).device
        is_alive = [managed.owner() is not None for managed in self._all_managed]
        user_counts = torch.tensor(is_alive, dtype=torch.int32)
        with set_context_var(OWN_COLLECTIVES):
            user_counts = user_counts.to(device)
            dist.all_reduce(user_counts)
        return [
            managed
            for managed, count in zip(self._all_managed, user_counts.tolist(), strict=True)
            if not count
        ]

    # Opening and closing managed optimizers

    def _open_new_optimizers(self, wrapper: nn.Module) -> None:
        """Distribute the wrapper's new optimizers, unless their parameters are already managed."""
        for optimizer in self._script.take_new_optimizers(wrapper):
            if not any(managed.overlaps(optimizer) for managed in self._all_managed):
                self._open(optimizer)

    def _open(self, optimizer: Optimizer) -> ManagedOptimizer:
        """Start managing an optimizer: check how it was resumed, and call `distribute` for it."""
        self._make_room_for(optimizer)
        self._script.optimizers[optimizer] = False  # It is no longer new.
        wrappers = self._script.wrappers_of(optimizer)
        resume = ResumeCheck(dist.group.WORLD)
        resume.announce([optimizer])
        # Include parameters that are frozen for now, as in a GAN while its other network trains.
        with temporarily_unfreeze(self._script.initially_trainable(wrappers)):
            managed = ManagedOptimizer(optimizer, wrappers, self._settings)
            self._all_managed.append(managed)
        at_exit.register(self._finish_at_exit)
        resume.require_agreement(is_synchronous=self._settings.method.synchronous)
        self._collectives.start()
        watch_end_of_training(self._on_training_end, self._patches)
        self._reporter.opened(managed.modules, managed.distributed.world_size)
        self._follow_oldest(optimizer)
        return managed

    def _follow_oldest(self, opened: Optimizer) -> None:
        """On a worker's first rank, report the progress of the oldest managed optimizer."""
        inner, oldest = self._all_managed[0].inner, self._all_managed[0].distributed
        if oldest.local_rank == 0 and (job := oldest.rendezvous) is not None:
            self._reporter.follow(inner, job, oldest.rank, oldest.world_size, was_loaded(opened))

    def _make_room_for(self, optimizer: Optimizer) -> None:
        """Close the managed optimizers that share parameters with this one or are abandoned."""
        if optimizer in self._replaced:
            raise RunError(
                f"{type(optimizer).__name__} alternates with another optimizer of the same "
                "parameters, which a method cannot follow; give each parameter to one optimizer"
            )
        for managed in self._all_managed:
            if (
                managed.overlaps(optimizer)
                and managed.steps
                and (owner := managed.owner()) is not None
            ):
                self._replaced.add(owner)
        abandoned = self._find_abandoned()
        self._close(
            [old for old in self._all_managed if old.overlaps(optimizer) or old in abandoned]
        )
        if any(map(is_distributed, parameters_of(optimizer))):
            raise RunError("the script calls offbeat.distribute() itself; run it with torchrun")

    def _close(self, all_managed: list[ManagedOptimizer]) -> None:
        """Load the consensus of these optimizers. The reporter then saves it, if requested."""
        self._load_consensus(all_managed)
        self._reporter.closed(all_managed)

    def _on_training_end(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Close all optimizers around `original`, a framework's method that ends its training.

        The model is saved only afterwards, because that method may load the best checkpoint.
        """
        all_managed = list(self._all_managed)
        self._load_consensus(all_managed)
        result = original(*args, **kwargs)
        self._reporter.closed(all_managed)
        return result

    def _load_consensus(self, all_managed: list[ManagedOptimizer]) -> None:
        """Close these optimizers, newest first, which loads the combined model of all ranks."""
        for managed in reversed(all_managed):
            managed.close()
            if not managed.distributed.has_final_consensus:
                raise _Stopped
            self._all_managed.remove(managed)
            for state in self._script.wrappers.values():
                state.checksum = None  # Loading the consensus has changed the parameters.

    def finish(self, *, succeeded: bool) -> None:
        """Close or abort all managed optimizers. If the script succeeded, this is a collective."""
        at_exit.unregister(self._finish_at_exit)
        try:
            with contextlib.suppress(_Stopped):
                if succeeded:
                    self._finish_after_success()
                else:
                    self._reporter.explain_unequal_models(self._all_managed)
                    self._save_survivors()
        finally:
            # After a success, the monitor has stopped and no optimizer is left to abort.
            self._reporter.stop_monitor(succeeded=False)
            if self._all_managed:
                self._reporter.report_unsaved_consensus()
            self._abort_all()
            self._script.wrappers.clear()
            self._collectives.stop()
            self._patches.close()

    def _abort_all(self) -> None:
        """Abort the managed optimizers, newest first, but keep them for a later `state_dict`."""
        while self._all_managed:
            if (owner := self._all_managed[-1].owner()) is not None:
                self._aborted[owner] = self._all_managed[-1]
            self._all_managed.pop().abort()

    def _save_survivors(self) -> None:
        """Save the consensus of the remaining ranks if a lost rank has made a collective fail."""
        error, settings = sys.exception(), self._settings
        is_wanted = settings.consensus_file and settings.method.survives_loss and not will_restart()
        if not (is_wanted and self._all_managed and isinstance(error, RuntimeError)):
            return
        if describe_lost_rank(error) or self._all_managed[0].lost_workers():
            leave_process_group()
            with contextlib.suppress(RunError):
                self._close(list(self._all_managed))
                self._reporter.say_once("that is the model of the ranks that remained")

    def _finish_after_success(self) -> None:
        if self._lacks_shared_loop and self._all_managed:
            self._reporter.say_once(nothing_shared_warning())
        if self._reporter.monitor is not None:
            self._reporter.monitor.send_last_report()
        self._close(list(self._all_managed))
        self._reporter.stop_monitor(succeeded=True)
        if self._has_wrapper:
            self._reporter.finished()

    def _finish_at_exit(self, succeeded: bool) -> None:
        finish_at_exit(self.finish, succeeded)
