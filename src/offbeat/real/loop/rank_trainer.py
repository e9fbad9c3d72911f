"""The interface through which `DistributedOptimizer` drives one rank of a `distribute` job."""

from __future__ import annotations

import contextlib
import enum
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, cast

from torch import Tensor, nn
from torch.optim import Optimizer

from ...core.node import Node
from ...util.errors import RunError
from ...util.torch_private import WAS_STEPPED
from ..host.host import Host
from .model.ddp import DisabledWrappers
from .model.inner_optimizer import nested_optimizers
from .model.trained_parameters import TrainedParameters
from .options import Options
from .state_dict import Stateful
from .step.averaging import BackwardAverager
from .step.discarded import DiscardedSteps


class Phase(enum.Enum):
    """The state of a trainer, which decides the calls that it accepts; see `REFUSALS`."""

    TRAINING = enum.auto()
    CONSENSUS = enum.auto()
    """The module holds the consensus model."""
    STOPPED = enum.auto()
    """No more steps are possible, and the final consensus has not been reached."""
    FINISHED = enum.auto()


REFUSALS = {
    Phase.CONSENSUS: "cannot be called inside consensus(), while the module holds the consensus "
    "model; exit that block first",
    Phase.STOPPED: "was called after an error stopped training on this rank",
    Phase.FINISHED: "was called after the with block ended; call distribute() again to continue "
    "distributed training, or use optimizer.inner to train locally",
}


class RankTrainer(ABC):
    """One rank's training of a fixed set of parameters, from connecting to the final consensus.

    `MethodTrainer` runs the method. With `ranks_per_worker`, each of a worker's ranks has a
    `DDPGroupTrainer`, and the first one wraps a `MethodTrainer`. Members without a docstring
    implement the `DistributedOptimizer` member of the same name, and `size` is its `world_size`.

    Args:
        optimizer: The user's optimizer.
        proxy: The `DistributedOptimizer`, which the training loop steps.
    """

    rank: int
    size: int
    local_rank: int
    completed_steps: int
    host: Host

    def __init__(
        self, trained: TrainedParameters, optimizer: Optimizer, proxy: Optimizer, options: Options
    ) -> None:
        self.trained, self.optimizer, self._proxy, self.options = trained, optimizer, proxy, options
        self.phase = Phase.TRAINING
        self.consensus_ranks: list[int] = []
        self.cleanup = contextlib.ExitStack()
        """Closed when training stops on this rank."""
        self._unstepped = [proxy, *nested_optimizers(optimizer)]
        """The optimizers that `mark_stepped` has yet to mark."""

    def _install_hooks(self, averager: BackwardAverager, *, has_peers: bool) -> None:
        """Watch backward passes for steps that the loop skips, and remove all hooks at cleanup."""
        self.averager, self._discarded = averager, DiscardedSteps(self.trained)
        method = self.options.method
        self._in_lockstep = has_peers and (method.synchronous or method.keeps_pace)
        """Whether other ranks wait for each step of this one."""
        if self._in_lockstep:
            self._discarded.watch()
        self.cleanup.callback(averager.remove_hooks)
        self.cleanup.callback(self._discarded.close)

    def _disable_ddp(self, on_found: Callable[[int, bool], None]) -> None:
        """Let `averager` all-reduce `.grad` in place of DDP wrappers; see `DisabledWrappers`."""
        wrappers = DisabledWrappers(
            self.trained.parameters,
            on_found=on_found,
            on_forward=self.averager.follow_wrapper,
            join=cast(Any, self._proxy).join,
        )
        self.averager.shared_buffers = wrappers.broadcast_buffers
        self.cleanup.callback(wrappers.restore)

    def mark_stepped(self) -> None:
        """Keep schedulers from warning that they are stepped before the optimizer."""
        while self._unstepped:
            vars(self._unstepped.pop())[WAS_STEPPED.name] = True

    @property
    def node(self) -> Node:
        return self.host.scheduler.nodes[self.rank]

    @property
    def has_ended(self) -> bool:
        return self.phase in (Phase.STOPPED, Phase.FINISHED)

    def require_training(self, what: str) -> None:
        """Raise RunError if the call `what` is not possible in this phase."""
        if self.phase is not Phase.TRAINING:
            raise RunError(f"{what} {REFUSALS[self.phase]}")

    def no_sync(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self.has_ended else self.averager.paused()

    @abstractmethod
    def step(self, loss: Any) -> bool:
        """Take a step with the gradients in `.grad`. Returns False if it is skipped."""

    @abstractmethod
    def discard_gradients(self) -> None:
        """Called by `zero_grad`. Take a step that the loop skipped, if other ranks wait for it."""

    @abstractmethod
    def average_gradients(self) -> None: ...

    @abstractmethod
    def require_joinable(self) -> None:
        """Raise ValueError if the job does not support `join`."""

    @abstractmethod
    def join(self) -> None: ...

    @abstractmethod
    def consensus(self) -> contextlib.AbstractContextManager[nn.Module]: ...

    @abstractmethod
    def require_restartable(self, change: str) -> None:
        """Raise ValueError if the job does not support this change to the trained parameters."""

    @abstractmethod
    def restarted(self) -> RankTrainer:
        """Finish, and return a trainer that includes the new parameters. All ranks call this."""

    @abstractmethod
    def live_state(self) -> Mapping[Tensor, Any]:
        """Return the optimizer state of each parameter, without copying it."""

    @abstractmethod
    def state_dict(self, *, exact: bool | None) -> dict[str, Any]: ...

    @abstractmethod
    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None: ...

    @abstractmethod
    def register_state(self, name: str, stateful: Stateful) -> bool:
        """Return whether a peer's state was loaded into the object, which needs `min_workers`."""

    @abstractmethod
    def end(self, *, succeeded: bool) -> None:
        """Finish together with the other ranks, or disconnect at once after a failure."""
