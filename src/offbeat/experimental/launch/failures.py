"""Stop a job whose ranks resume differently, and tell the user what to do after a lost rank.

`Session` and `PlainSession` use `ResumeCheck` to catch a script in which only some ranks loaded a
checkpoint, or they loaded different ones. The functions after it recognize the errors that follow
a lost rank, print expected errors without a traceback, and release ranks that wait for this one.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore
from torch.optim import Optimizer

from ...real.loop.at_exit import is_preempted
from ...real.loop.model.trained_parameters import EMBEDDED_STATE_KEY
from ...real.loop.sharing.schedule import CannotShare
from ...real.loop.state_dict import (
    LOAD_LATEST,
    describe_save_mismatch,
    saved_steps,
    steps_by_rank,
)
from ...util.callers import OWN_COLLECTIVES, is_called_from, set_context_var
from ...util.errors import Diverged, RunError, user_code_location
from ...util.notices import format_numbered, say
from ...util.patches import wrap
from ...util.torch_private import default_store
from .environment import WORKER_SIZE_VARIABLE
from .restarts import will_restart

_LOST_RANK_MESSAGE = re.compile(
    r"(rank|worker|node) \d+ (is gone|has failed|(has )?disconnected)"
    r"|gloo.*Connection (closed|reset) by peer"
)
"""Matches the messages of offbeat and Gloo that mean that another rank was lost."""
_loaded_optimizers = WeakSet[Optimizer]()
"""The optimizers into which the script has loaded a state dict."""
_CHECK_NUMBERS = itertools.count()
_UNUSED_TAG = 1 << 30
"""A tag with which no rank sends, so that a receive with it times out."""


class _Origin(NamedTuple):
    """Where an optimizer's loaded state came from. A field is None if it is unknown."""

    saver: str | None  # "RANK/SHARD"
    steps: int | None


def note_load(optimizer: Optimizer) -> None:
    """Record that the script loaded optimizer state, unless Accelerate is only moving it."""
    if not is_called_from("accelerate.accelerator", through="accelerate.optimizer"):
        _loaded_optimizers.add(optimizer)


def was_loaded(optimizer: Optimizer) -> bool:
    return optimizer in _loaded_optimizers


def _origin(optimizer: Optimizer) -> _Origin:
    # A state dict that offbeat saved carries its own metadata in the first parameter group.
    header = optimizer.param_groups[0].get(EMBEDDED_STATE_KEY, {})
    states = (state for state in optimizer.state.values() if isinstance(state, dict))
    steps = [int(torch.as_tensor(s["step"]).max()) for s in states if s.get("step") is not None]
    saver = f"{header.get('rank')}/{header.get('shard')}" if header else None
    header_steps = saved_steps(header) if header else None
    return _Origin(saver, max(filter(None, steps), default=header_steps))


class ResumeCheck:
    """Compares through the store which optimizer state the ranks of a group have loaded.

    Each rank appends at most one line of JSON: `[rank, origin]` to the key "loaded", or its rank
    to the key "fresh" if its optimizers have neither loaded state nor stepped.
    """

    def __init__(self, group: Any) -> None:
        prefix = f"offbeat/resume/{group.group_name}/{next(_CHECK_NUMBERS)}"
        self._store: Any = PrefixStore(prefix, default_store())

    def announce(self, optimizers: Sequence[Optimizer]) -> None:
        """Publish the origin of this rank's loaded state, or that its optimizers are fresh."""
        states = (state for optimizer in optimizers for state in optimizer.state.values())
        if origins := [_origin(optimizer) for optimizer in optimizers if was_loaded(optimizer)]:
            latest = max(origins, key=lambda origin: origin.steps or 0)
            self._store.append("loaded", f"{json.dumps([dist.get_rank(), latest])}\n")
        # State that has taken steps is not fresh: the script may have copied rank 0's by hand.
        # Non-empty state without a "step" entry, such as SGD's momentum, counts as having stepped.
        elif optimizers and not any(state and state.get("step", 1) for state in states):
            self._store.append("fresh", f"{dist.get_rank()}\n")

    def _read_announcements(self, key: str) -> list[Any]:
        with contextlib.suppress(dist.DistError):  # The store may have ended with rank 0.
            if self._store.check([key]):
                return sorted(map(json.loads, self._store.get(key).splitlines()))
        return []

    def require_agreement(self, *, is_synchronous: bool) -> None:
        """Raise RunError if the ranks loaded different checkpoints. All must have announced."""
        loaded = dict(self._read_announcements("loaded"))
        if loaded and (fresh := self._read_announcements("fresh")):
            raise RunError(
                f"only some ranks loaded a checkpoint: {format_numbered('rank', loaded)} loaded "
                f"optimizer state, but {format_numbered('rank', fresh)} did not; {LOAD_LATEST}"
            )
        known = {
            rank: (saver, steps) for rank, (saver, steps) in loaded.items() if steps is not None
        }
        if text := describe_save_mismatch(known):
            raise RunError(text)
        if is_synchronous and len({steps for _, steps in known.values()}) > 1:
            raise RunError(
                f"the ranks loaded different checkpoints: {steps_by_rank(known)}; {LOAD_LATEST}"
            )


def describe_lost_rank(error: BaseException | None) -> str | None:
    """Return a message for the user if the error means that another rank was lost, else None."""
    if not isinstance(error, RunError | RuntimeError):
        return None
    text = str(error)
    if not _LOST_RANK_MESSAGE.search(text):
        return None
    if not isinstance(error, RunError):  # Gloo's message does not name the rank.
        return "another rank has disconnected"
    # Remove advice that does not apply to `launch`, and say "rank" unless workers have several.
    text = re.sub(r"; set min_workers.*", "", text)
    unit = "worker " if os.environ.get(WORKER_SIZE_VARIABLE) else "rank "
    return re.sub(r"\bworker (?=\d)|\bnode (?=\d+ has failed)", unit, text)


def has_known_cause() -> bool:
    """Return whether an interrupt, a lost rank or a `RunError` is ending the script."""
    error = sys.exception()
    is_known = isinstance(error, KeyboardInterrupt | RunError) or is_preempted()
    return is_known or describe_lost_rank(error) is not None


def _explain_lost_rank(error: BaseException) -> bool:
    """If the error means that another rank was lost, say so and return True."""
    if (text := describe_lost_rank(error)) and will_restart():
        say(f"{text}; torchrun restarts the script")
    elif text:
        say(text)
        say("look for the cause in the lost rank's output")
        say("once that is fixed, run the same command again to resume from the last checkpoint")
        say("every machine needs that checkpoint, so first copy it to those that share no disk")
    return text is not None


def leave_process_group() -> None:
    """Fail the collectives in which other ranks wait for this one, as its exit would.

    Gloo cannot be aborted, but closes all of its connections when an operation times out.
    """
    if dist.is_initialized() and dist.get_backend() == "gloo":
        for rank in set(range(dist.get_world_size())) - {dist.get_rank()}:
            with contextlib.suppress(RuntimeError), set_context_var(OWN_COLLECTIVES):
                work: Any = dist.irecv(torch.zeros(1), rank, tag=_UNUSED_TAG)
                work.wait(timedelta(milliseconds=1))


def explain_lost_ranks() -> None:
    """Install an exception hook that prints expected errors without a traceback."""
    wrap(sys, "excepthook", _print_error, "Print a few lines instead of offbeat's tracebacks")


def _print_error(original: Any, kind: type, error: BaseException, trace: Any) -> None:
    if isinstance(error, CannotShare):
        say(f"error: {error}")
    elif _explain_lost_rank(error):
        pass
    elif kind in (RunError, Diverged) and error.__cause__ is None:
        # Adapt the advice, which is written for `distribute`, to `launch`.
        text = str(error).replace("pass a longer timeout to distribute()", "raise --timeout")
        text = text.partition(", or use a method with min_workers")[0]
        say(f"error: {text}{user_code_location(error)}")
    else:
        original(kind, error, trace)


def finish_at_exit(finish: Callable[..., None], succeeded: bool) -> None:
    """Call `finish` from an exit handler, as ranks of `torch.multiprocessing.spawn` must."""
    try:
        finish(succeeded=succeeded)
    except (RunError, ValueError, OSError) as error:
        if not _explain_lost_rank(error):
            say(f"error: {error}")
        sys.stdout.flush()
        os._exit(1)  # An exit handler has no other way to set the status.
