"""`--balance-batches`: balance whichever loader feeds the script's DDP wrappers.

Balancing gives fast ranks more of each step's samples and slow ranks fewer. `Balancer` does that.
This subclass, which `hooks` creates, adapts it to an unchanged script, including one that uses
DDP's `Join` or the Hugging Face `Trainer`.
"""

from __future__ import annotations

import itertools
import sys
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import PrefixStore
from torch.distributed.algorithms.join import Join

from ...integrations._trainer_private import FINALIZE, UNLOGGED_LOSS, average_unlogged_loss
from ...real.loop.balancing.balancer import Balancer
from ...real.rendezvous.torchrun import Rank
from ...util.errors import RunError
from ...util.patches import wrap
from ...util.torch_private import default_store
from .environment import Settings

_STORE_NUMBERS = itertools.count()


class ScriptBalancer(Balancer):
    """A balancer that lives from the first DDP wrapper or loader iteration until training ends.

    The inherited `agreement` coordinates the batch sizes with the other ranks. Its `decline` keeps
    batches equal from then on, and tells the user why.
    """

    def __init__(self, settings: Settings) -> None:
        assert settings.balance is not None
        store = PrefixStore(f"offbeat/balance/{next(_STORE_NUMBERS)}", default_store())
        job = Rank(rank=dist.get_rank(), size=dist.get_world_size(), store=store)
        self._ranks_per_worker: int = settings.options.get("ranks_per_worker", 1)
        try:
            super().__init__(job, settings.balance, settings.method, self._ranks_per_worker)
        except ValueError as error:
            raise RunError(str(error)) from None
        reason = "Stop exchanging indices before waiting for ranks with more data"
        self.cleanup.enter_context(wrap(Join, "__exit__", self._exit_join, reason))

    def add_model(self, model: nn.Module) -> None:
        """Register a wrapped model. If its setup rules out balancing, keep equal batches."""
        group, job = getattr(model, "process_group", None), self.agreement.job
        if job.size == 1:
            self.agreement.decline("the job has one rank")
        elif group is None or group.size() not in (job.size, self._ranks_per_worker):
            self.agreement.decline("the model is sharded, or DDP spans only some of the ranks")
        else:
            super().add_model(model)
            if (module := sys.modules.get("transformers.trainer")) is not None:
                self._patch_trainer(module.Trainer)

    def _exit_join(self, original: Any, /, *args: Any) -> None:
        """Leave the balanced epoch before `Join` waits for the ranks that have more data."""
        self.leave()
        original(*args)

    def _patch_trainer(self, cls: type) -> None:
        """Patch the Hugging Face `Trainer` to handle batches of unequal size."""
        if not (FINALIZE.exists() and UNLOGGED_LOSS.exists()):
            self.agreement.decline(str(FINALIZE.error()))
            return
        reason = "Keep the `Trainer`'s reported losses right"
        self.cleanup.enter_context(wrap(cls, "training_step", self._training_step, reason))
        self.cleanup.enter_context(wrap(cls, FINALIZE.name, self._finalize, reason))

    def _training_step(self, original: Any, /, *args: Any, **kwargs: Any) -> Tensor:
        """Weight the loss that `Trainer.training_step` returns for the logs."""
        loss = original(*args, **kwargs)
        return loss * self.loss_weight

    def _finalize(self, original: Any, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Average the unlogged loss over the ranks if their batches have differed in size."""
        if self.agreement.has_divided:
            average_unlogged_loss(trainer)
        return original(trainer, *args, **kwargs)
