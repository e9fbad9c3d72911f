"""Detect the script's collectives: refuse them in optimizers, and warn if every step has one.

An optimizer that communicates in `step` assumes that all ranks have the same gradient, which holds
only under DDP. A collective elsewhere in every step is correct, but it makes fast ranks wait for
slow ones, which the method is meant to avoid.

Calls of `torch.distributed` are observed directly. Functional and compiled collectives bypass
Python, and show only in the process group's counter (`count_world_collectives`).
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Sequence
from contextvars import ContextVar
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from ...methods import AllReduceSGD
from ...real.loop.collective_calls import (
    CollectiveCall,
    count_world_collectives,
    observe_collectives,
)
from ...util.callers import set_context_var
from ...util.errors import RunError
from ...util.patches import classes_defining, wrap
from .environment import Settings
from .managed_optimizer import ManagedOptimizer
from .reporting import Reporter
from .routing import is_routed

WARN_AFTER_STEPS = 10
"""The number of consecutive steps with a collective after which the user is warned."""
_LIGHTNING_STRATEGY = "offbeat.integrations.lightning.OffbeatStrategy"
_INTEGRATIONS = {
    "lightning.pytorch.trainer.trainer": _LIGHTNING_STRATEGY,
    "pytorch_lightning.trainer.trainer": (
        f"{_LIGHTNING_STRATEGY}, with lightning.pytorch imported instead of pytorch_lightning,"
    ),
    "transformers.trainer": "offbeat.integrations.transformers.OffbeatTrainer",
}
"""The integration to recommend if the training loop in each module issues collectives."""
_TRUSTED_MODULES = ("torch.optim.", "offbeat.", "lightning.", "pytorch_lightning.", "accelerate.")
"""Modules whose optimizers do not communicate, although they may run hooks that log metrics."""
_STEPPING = ContextVar[Optimizer | None]("stepping", default=None)
"""The optimizer whose own `step` is running, unless it is running its closure."""


class ScriptCollectives:
    """Observes the script's collectives while `distribute` manages any of its optimizers.

    Args:
        all_managed: The `Session`'s own list of those optimizers, which it keeps up to date.
    """

    def __init__(
        self, settings: Settings, reporter: Reporter, all_managed: Sequence[ManagedOptimizer]
    ) -> None:
        self._method, self._reporter, self._all_managed = settings.method, reporter, all_managed
        self._ranks_per_worker: int = settings.options.get("ranks_per_worker", 1)
        self._lockstep, self._patches = Lockstep(reporter.name), contextlib.ExitStack()
        self._observed_calls, self._is_watching = 0, False

    def start(self) -> None:
        """Start observing, unless the ranks step as under DDP. Repeat for each new optimizer."""
        self.stop()
        is_like_ddp = isinstance(self._method, AllReduceSGD) and self._ranks_per_worker == 1
        if dist.get_world_size() == 1 or is_like_ddp:
            return
        self._is_watching, enter = True, self._patches.enter_context
        # Observe all threads, because a parameter server steps its optimizer in its own thread.
        enter(observe_collectives(self._on_collective, any_thread=True))
        reason = "Refuse an optimizer that communicates in its step"
        for optimizer_class in classes_defining(Optimizer, "step"):
            if not optimizer_class.__module__.startswith(_TRUSTED_MODULES):
                enter(wrap(optimizer_class, "step", _step_optimizer, reason))

    def stop(self) -> None:
        self._is_watching = False
        self._patches.close()

    def step(self, managed: ManagedOptimizer, closure: Any) -> Any:
        """Print any warnings, take a step, and raise if a collective in it bypassed Python."""
        # Under an all-reduce method, the ranks wait for each other in every step anyway.
        lockstep_matters = (
            self._method.family != "all-reduce" and managed.distributed.world_size > 1
        )
        # Check only for the first optimizer, so that each training step counts once.
        if lockstep_matters and managed is self._all_managed[0]:
            for text in self._lockstep.warnings():
                self._reporter.say_once(text)
        observed_before, issued_before = self._observed_calls, count_world_collectives()
        loss = managed.step(closure)
        # A closure or FSDP2 may issue collectives too, which the counter cannot tell apart.
        is_checked = self._is_watching and closure is None and not managed.is_sharded
        if (
            is_checked
            and count_world_collectives() > issued_before
            and self._observed_calls == observed_before
        ):
            raise communication_error(
                managed.inner, "issues a functional or compiled collective in step()"
            )
        return loss

    def _on_collective(self, call: CollectiveCall) -> None:
        """Record a collective across workers, and raise if an optimizer's `step` issued it."""
        self._observed_calls += 1
        try:
            ranks = dist.get_process_group_ranks(call.group)
            workers = {rank // self._ranks_per_worker for rank in ranks}
        except KeyError:  # The group was not created by torch.distributed.
            workers = range(call.group.size())
        if len(workers) > 1:
            self._lockstep.calls.setdefault(call.location, call)
        elif call.group.size() == 1 or any(managed.is_sharded for managed in self._all_managed):
            return  # It involves no other rank, or may be FSDP2's own, within a worker.
        if (optimizer := _STEPPING.get()) is None:
            return
        # Allow it only in an optimizer that the method leaves alone. One that is not routed to the
        # `Session` is a copy that the method steps.
        if not is_routed(optimizer) or any(
            managed.overlaps(optimizer) for managed in self._all_managed
        ):
            raise communication_error(
                optimizer, f"calls {call.operation} in step(), at {call.location}"
            )


def _step_optimizer(original: Any, optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> Any:
    """Run an optimizer's `step` with `_STEPPING` set, except during its closure."""
    if args or kwargs:  # A closure is the script's code, which may communicate.
        call = inspect.signature(original).bind(optimizer, *args, **kwargs)
        if (closure := call.arguments.get("closure")) is not None:
            call.arguments["closure"] = set_context_var(_STEPPING, None)(closure)
        args, kwargs = call.args[1:], call.kwargs
    with set_context_var(_STEPPING, optimizer):
        return original(optimizer, *args, **kwargs)


class Lockstep:
    """Finds the collectives that run in every step, and so keep all ranks in lockstep."""

    def __init__(self, method: str) -> None:
        self._method = method
        self.calls: dict[str, CollectiveCall] = {}
        """The collectives across workers since the last step, by location."""
        self._streaks: dict[str, int] = {}
        """The number of consecutive steps with a collective, by location."""
        self._issued = 0
        """The process group's count of collectives at the last step."""
        self._unobserved_streak = 0
        """The number of consecutive steps with collectives that all bypassed Python."""

    def warnings(self) -> list[str]:
        """Return the warnings that are due. Call this once per step."""
        calls, self.calls = self.calls, {}
        issued_before, self._issued = self._issued, count_world_collectives()
        self._streaks = {location: self._streaks.get(location, 0) + 1 for location in calls}
        only_unobserved = self._issued > issued_before and not calls
        self._unobserved_streak = self._unobserved_streak + 1 if only_unobserved else 0
        due = [calls[key] for key, steps in self._streaks.items() if steps == WARN_AFTER_STEPS]
        texts = [*map(self._warning_for_call, due)]
        if self._unobserved_streak == WARN_AFTER_STEPS:
            texts.append(self._format_warning("a functional or compiled collective"))
        return texts

    def _warning_for_call(self, call: CollectiveCall) -> str:
        issuer = f", issued by {call.entry.partition('.')[0]}," if call.entry else ""
        return self._format_warning(f"{call.operation} at {call.location}{issuer}", call.entry)

    def _format_warning(self, what: str, entry: str = "") -> str:
        """Return the warning. `entry` is the library module, if any, that the script called."""
        advice = "remove it, or call it less often"
        if entry in _INTEGRATIONS:
            advice = f"use {_INTEGRATIONS[entry]} in place of offbeat launch"
        return (
            f"{what} synchronizes all ranks at every step, which limits the benefit of "
            f"{self._method}; {advice}"
        )


def communication_error(optimizer: Optimizer, how: str) -> RunError:
    """Return the error for an optimizer that relies on DDP. `how` says what it does."""
    return RunError(
        f"{type(optimizer).__name__} needs the same gradient on all ranks, because it {how}; use "
        "an optimizer that updates all parameters locally, or --method AllReduceSGD without "
        "options that replace DDP"
    )
