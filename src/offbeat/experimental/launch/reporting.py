"""The messages and files that a job produces in addition to the script's own output.

`Session` and `PlainSession` notify a `Reporter` when training starts and ends. The *consensus* is
the model that combines all ranks, which `--save-consensus` writes to a file.
"""

from __future__ import annotations

import atexit
import itertools
import os
import sys
from collections.abc import Sequence
from multiprocessing import parent_process
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from ...methods.capabilities import untuned_note
from ...real.loop.model.dtensors import is_dtensor
from ...real.loop.monitoring.monitor import Monitor
from ...real.rendezvous.torchrun import Rank
from ...util.files import atomic_write
from ...util.labels import label
from ...util.notices import Routine, say
from ...util.torch_private import unwrap_compiled
from .environment import Settings
from .failures import describe_lost_rank, has_known_cause
from .frameworks import is_framework_training
from .managed_optimizer import ManagedOptimizer

_FAILED_CHECK = AssertionError | RuntimeError | ValueError | SystemExit | None
"""The errors with which a script's own check may fail. That of a spawned rank is not visible."""


class Reporter:
    """Prints the job's notices and progress, and saves its consensus models."""

    def __init__(self, settings: Settings) -> None:
        self._method, self._path = settings.method, settings.consensus_file
        self._output = settings.output
        self.monitor: Monitor | None = None
        self.name = label(settings.method)
        self._printed = set[str]()
        self._has_trained_nothing = True
        self._model_counter = itertools.count()
        self._model_numbers = WeakKeyDictionary[nn.Module, int]()
        """Numbers the models, so that each after the first is saved as, for example, final.1.pt."""
        self._is_rank_zero = False
        """Whether this is rank 0. The process group may end before the last report."""
        self._remote_rank: int | None = None
        """This rank, if it is training and is the first rank on a machine other than rank 0's."""

    def say_once(self, text: str) -> None:
        """Print a notice on rank 0 only, unless it has been printed before."""
        if text not in self._printed and (not dist.is_initialized() or dist.get_rank() == 0):
            self._printed.add(text)
            say(text)

    def opened(self, modules: Sequence[nn.Module], size: int) -> None:
        """Announce that these modules train on `size` workers."""
        self._has_trained_nothing, self._is_rank_zero = False, dist.get_rank() == 0
        is_first_on_other_machine = not self._is_rank_zero and os.environ.get("LOCAL_RANK") == "0"
        if self._remote_rank is None and is_first_on_other_machine:
            self._remote_rank = dist.get_rank()
            say(Routine(f"rank {self._remote_rank} has joined the job; rank 0 prints the progress"))
        for module in modules:
            if module not in self._model_numbers:
                self._model_numbers[module] = next(self._model_counter)
        ranks_per_worker = dist.get_world_size() // size
        plural = "s" if size > 1 else ""
        unit = (
            f"rank{plural}"
            if ranks_per_worker == 1
            else f"worker{plural} of {ranks_per_worker} ranks"
        )
        self.say_once(Routine(f"training with {self.name} on {size} {unit}"))
        if note := untuned_note(self._method):
            self.say_once(note)
        if size == 1 or self._method.replicated:
            return
        if is_framework_training():
            text = (
                "the model that the script evaluates and saves during training is one worker's; "
                "the final model is the consensus of all ranks"
            )
        else:
            text = (
                "the model that the script evaluates and saves on rank 0 is one worker's, not the "
                "consensus of all ranks; "
                + (f"that goes to {self._path}" if self._path else "use --save-consensus for that")
            )
        self.say_once(Routine(text))

    def follow(
        self, optimizer: Optimizer, job: Rank, worker: int, workers: int, has_resumed: bool
    ) -> Monitor:
        """Monitor the steps of this optimizer from now on. Call it on a worker's first rank.

        `job` has this rank and the job's store. `worker` is this one's index among `workers`.
        """
        if self.monitor is not None:
            self.monitor.follow(optimizer)
            return self.monitor
        arguments = job, self._method, optimizer, self._output, worker, workers
        self.monitor = Monitor(*arguments, has_resumed=has_resumed)
        return self.monitor

    def stop_monitor(self, *, succeeded: bool) -> None:
        """Print the summary, and complete the run directory of `--out`."""
        monitor, self.monitor = self.monitor, None
        if monitor is not None:
            lost_rank_message = describe_lost_rank(
                sys.exception() or getattr(sys, "last_value", None)
            )
            monitor.close(None if succeeded else lost_rank_message or "the script failed")

    def closed(self, all_managed: Sequence[ManagedOptimizer]) -> None:
        """Save the models of closed optimizers, which now hold the consensus."""
        # Only worker 0 saves. If it has several ranks, all of them take part.
        all_managed = [managed for managed in all_managed if managed.distributed.rank == 0]
        for managed in all_managed if self._is_rank_zero else ():
            if managed.has_loaded_weights and managed.distributed.world_size > 1:
                self.say_once(
                    "the script loaded weights after its last step; the final consensus combines "
                    "all ranks, so it equals those weights only if every rank loaded them"
                )
        self.save([module for managed in all_managed for module in managed.modules])

    def save(self, modules: Sequence[nn.Module]) -> None:
        """Write the consensus on rank 0. This is a collective if the modules are sharded."""
        if self._path is None:
            return
        for module in dict.fromkeys(modules):
            number = self._model_numbers[module]
            path = self._path.with_stem(f"{self._path.stem}.{number}") if number else self._path
            state = unwrap_compiled(module).state_dict()
            for name, value in state.items():
                state[name] = value.full_tensor().cpu() if is_dtensor(value) else value
            if self._is_rank_zero:
                with atomic_write(path) as partial, partial.open("wb") as file:
                    torch.save(state, file)
                say(f"saved the consensus model in {path}")

    def finished(self) -> None:
        """Report the end of a successful script, and warn if it trained no DDP model."""
        if self._remote_rank is not None:
            say(Routine(f"rank {self._remote_rank} has finished training"))
            self._remote_rank = None
        if self._has_trained_nothing:
            # Warn only in the first call. In a later one, without a process group, all ranks would.
            self._has_trained_nothing = False
            unsaved = f" and {self._path} was not written" if self._path else ""
            self.say_once(f"the script trained no DDP model, so {self.name} was not used{unsaved}")

    def explain_unequal_models(self, all_managed: Sequence[ManagedOptimizer]) -> None:
        """After a failure of the script, point out that its ranks' weights are meant to differ."""
        has_peers = any(each.steps and each.distributed.world_size > 1 for each in all_managed)
        if not has_peers or self._method.replicated or has_known_cause():
            return
        if not isinstance(sys.exception(), _FAILED_CHECK):
            return
        text = Routine(
            f"under {self.name}, each worker trains its own model, so the ranks' weights differ; "
            "if the script failed a check that they are equal, remove that check"
        )
        if parent_process() is None:
            atexit.register(say, text)  # After the traceback.
        else:
            say(text)  # A child of multiprocessing may skip its exit handlers.

    def report_unsaved_consensus(self) -> None:
        """Say that the consensus file was not written, unless the user interrupted the job."""
        if self._path is not None and not isinstance(sys.exception(), KeyboardInterrupt):
            self.say_once("training did not finish, so the consensus was not saved")
