"""The capabilities of each method, as used by the runtimes, the planner and the documentation.

The lists below hold class names, so that asking about one method imports no other. `is_one_of`
matches the exact type, because a subclass may communicate differently.

A backend is a `torch.distributed` library such as NCCL. A script can use one instead of offbeat's
own transport only if all ranks issue the same operations in the same order.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from typing import Literal

from ..compression import Identity
from ..core.method import Method
from ..system.shell import quote
from ..util.notices import Note, NoteKind

Operation = Literal["all-reduce", "all-gather", "send and receive"]

_PACKAGE = "offbeat.methods."
ALL_REDUCE_METHODS = (
    "AllReduceSGD",
    "BMUF",
    "DESLOC",
    "DiLoCo",
    "HierarchicalLocalSGD",
    "LocalSGD",
    "PostLocalSGD",
    "PowerSGD",
    "SPARTA",
    "SlowMo",
    "StreamingDiLoCo",
)
"""Without a compressor, these communicate only through `Node.all_reduce` or `Node.apply_mean`."""
ALL_GATHER_METHODS = ("CompressedAllReduceSGD", "DeMo", "SparseLoCo")
"""These send the same message to every worker, and its size depends only on the model."""
GOSSIP_MESSAGES = ("sgp.Share", "d_psgd.Weighted", "gradient_tracking.WeightedPair")
"""Messages of (d,) tensors that a worker sends to all its neighbors at once."""
DELAY_METHODS = ("DelayCompensatedSGD", "AdaptiveDelayCompensatedSGD", "DelayAdaptiveSGD")
"""These correct for staleness, so a run with `delay` gets `UNSEEN_DELAY_NOTE`."""
UNSEEN_DELAY = "can see the staleness of workers, not of delay"
DELAY_ADVICE = "use about delay + 1 workers instead"
UNSEEN_DELAY_NOTE = Note(f"the method {UNSEEN_DELAY}; {DELAY_ADVICE}", NoteKind.UNSEEN_DELAY)
"""A saved run of a subclass has nothing but this note to show that it is such a method."""
OFFLOADING_METHODS = ("DiLoCo", "StreamingDiLoCo", "SparseLoCo")
"""These and their subclasses can keep their outer state in host memory."""
PLAIN_LOCAL_STEP_METHODS = ("BMUF", "DiLoCo", "LocalSGD", "PostLocalSGD", "SparseLoCo")
"""Between two synchronizations, these only step the optimizer."""
FIXED_INTERVAL_METHODS = (
    "BMUF",
    "DiLoCo",
    "HierarchicalLocalSGD",
    "LocalSGD",
    "NoLoCo",
    "SparseLoCo",
)
"""These communicate after every `local_steps` steps, and at no other time."""
EQUAL_PERIOD_METHODS = ("AllReduceSGD", "DiLoCo", "LocalSGD", "StreamingDiLoCo")
"""With constant compute times, every period of these takes equally long."""


def is_one_of(method: Method, names: Collection[str]) -> bool:
    """Return whether the method's exact type is a built-in method with one of these names."""
    return is_built_in_type(type(method)) and type(method).__name__ in names


def derives_from(method: Method, names: Collection[str]) -> bool:
    """Like `is_one_of`, but also accept a subclass."""
    return any(is_built_in_type(base) and base.__name__ in names for base in type(method).__mro__)


def is_built_in_type(kind: type) -> bool:
    return kind.__module__.startswith(_PACKAGE)


def is_built_in(method: Method) -> bool:
    """Return whether a method runs only offbeat's code, whose communication pattern is known."""
    return all(is_built_in_type(type(part)) for part in parts(method))


def parts(method: Method) -> list[Method]:
    """Return a method and the methods that it wraps, such as the `inner` of `SlowMo`."""
    values = (getattr(method, field.name) for field in dataclasses.fields(method))
    wrapped = (value for value in values if isinstance(value, Method))
    return [method, *(part for inner in wrapped for part in parts(inner))]


def runs_in_script(method: Method) -> bool:
    """Return whether `distribute` and `launch` accept the method."""
    return why_not_in_script(method) is None


def why_not_in_script(method: Method) -> str | None:
    """Return why `distribute` rejects the method, worded to follow its name, or else None."""
    if method.chooses_samples:
        return (
            "chooses the samples for each gradient, but with distribute() your loop loads the "
            "data; use another method or run it with offbeat.run"
        )
    if method.restarts_gradients:
        return (
            "stops gradients in progress, but with distribute() your loop computes them; turn off "
            "stop_outdated or run it with offbeat.run"
        )
    if method.unequal_rounds:
        return (
            "lets slow workers run fewer rounds than fast ones, but distribute() runs the same "
            "number on every rank; run it with offbeat.run"
        )
    if method.shares_parameters:
        return (
            "requires parameters in shared memory, which distribute() does not support; run it "
            "with offbeat.run"
        )
    return None


def can_offload(method: Method) -> bool:
    """Return whether the method accepts `offload_outer`."""
    return derives_from(method, OFFLOADING_METHODS)


def never_blocks(method: Method) -> bool:
    """Return whether workers never wait, yet have only a few messages in flight per neighbor."""
    return is_one_of(method, ("ADPSGD",)) and not getattr(method, "blocking", True)


def untuned_note(method: Method) -> str | None:
    """Return a warning if a DiLoCo method has its default outer settings, which suit long runs."""
    outer = ("outer_lr", "outer_momentum", "outer_warmup")
    kind = type(method)
    if not is_one_of(method, ("DiLoCo", "StreamingDiLoCo")):
        return None
    if any(getattr(method, name) != getattr(kind, name) for name in outer):
        return None
    variant = quote(f"{kind.__name__}(outer_lr=1.0, outer_momentum=0.7)")
    return (
        f"the outer settings of {kind.__name__} are untuned defaults, which can lose to LocalSGD "
        f"on small models; to tune them, list variants such as {variant} in offbeat compare, "
        "and include lower learning rates in --rates"
    )


def allows_backend(method: Method, *, tolerate_failures: bool) -> bool:
    """Return whether all ranks are known to issue the same operations in the same order."""
    if method.server_count or not is_built_in(method):
        return False
    # A backend needs every rank. Only a gossip method gives up surviving failures to use one.
    if method.survives_loss and (tolerate_failures or gossip_message(method) is None):
        return False
    return method.synchronous


def backend_operation(method: Method, *, tolerate_failures: bool = False) -> Operation | None:
    """Return the NCCL operation that carries the method's traffic in a script.

    None means that the traffic passes through offbeat's transport.
    """
    if not allows_backend(method, tolerate_failures=tolerate_failures):
        return None
    if gossip_message(method) is not None:
        return "send and receive"
    if all_gathers(method):
        return "all-gather"
    return "all-reduce" if all(map(_all_reduces, parts(method))) else None


def gossip_message(method: Method) -> type | None:
    """Return the method's message type from `GOSSIP_MESSAGES`, if it has one."""
    for kind in (kind for part in parts(method) for kind in part.messages):
        if f"{kind.__module__}.{kind.__name__}".removeprefix(_PACKAGE) in GOSSIP_MESSAGES:
            return kind
    return None


def all_gathers(method: Method) -> bool:
    """Return whether one fixed-size all-gather can carry the method's messages."""
    # Exclude a user's compressor, whose sizes may vary. A method without one stands in for it.
    compressor = getattr(method, "compressor", method)
    return is_one_of(method, ALL_GATHER_METHODS) and type(compressor).__module__.startswith(
        "offbeat."
    )


def _all_reduces(method: Method) -> bool:
    """Return whether the method communicates only through uncompressed all-reduces."""
    is_compressed = getattr(method, "compressor", Identity()) != Identity()
    return is_one_of(method, ALL_REDUCE_METHODS) and not is_compressed
