"""Prove, without running them, that a model, a loss and a penalty are functions of their tensors.

Only such code may be batched, traced, captured, fused or run on threads, which changes how often
and when Python calls it. It may draw from PyTorch's global generator. The argument has three steps:

1. `bytecode` lists what each function reads and writes. It knows no instruction that assigns an
   attribute or a global variable, or that catches an exception.
2. `reach` follows those reads to every value that exists outside a call. Each must be of a kind
   that `known` lists, and the code must contain no write that could change a value of that kind.
3. `watch` remembers those values, so that a change from elsewhere, such as a hook, is noticed.

Anything unknown fails the proof, including the instructions of a newer Python. It guards against
accidents, not against code that was written to defeat it.

Examples that fail are a hook, `print`, `try`, `getattr`, `.data`, `autocast`, `as_strided` and a
call of another library. `offbeat simulate` names the construct, and `run.json` has it as
`proof_failure`. If a watched value changes, the run continues one gradient at a time.

Start with `bytecode.py`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from .bytecode import Unproved
from .reach import Reach
from .watch import Watch


@dataclass(frozen=True)
class Proof:
    """The outcome of `prove`. `failure` is the construct that failed it and its place, or None."""

    failure: str | None
    _watch: Watch = field(default_factory=Watch)

    @property
    def holds(self) -> bool:
        return self.failure is None

    def has_changed(self) -> bool:
        """Return whether a value that the proved code reads has changed since the proof.

        The values of the model's trained parameters and its running statistics do not count.
        """
        return self._watch.has_changed()

    def reads_same(self, other: Proof) -> bool:
        """Return whether two proofs are of the same function, such as of two equal instances."""
        return self.holds and other.holds and self._watch.reads_same(other._watch)


def prove(*code: object, allows_autocast: bool = False) -> Proof:
    """Try to prove that calling these modules and functions keeps no state. The model is first.

    A CUDA graph `allows_autocast`, since it replays the casts. Batching would round differently.
    """
    try:
        return Proof(None, Reach(code, allows_autocast=allows_autocast).watch)
    except Unproved as error:
        return Proof(str(error))
