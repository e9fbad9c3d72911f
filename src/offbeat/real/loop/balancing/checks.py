"""Check the loss and the size of the batch before a backward pass.

The first passes of a job have equal batches. Their readings of the loss travel with the rank's
posts, and can rule out balancing before it starts. Only unequal batches tell a mean from a sum for
certain, so the ranks also compare their readings in the first batches after each change of sizes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from ....encoding import decode, encode
from ....util.torch_private import tree_leaves
from .agreement import EQUAL_PASSES, Agreement
from .epoch import Split
from .exchange import ABSENT
from .loss import Reading, describe, kind_of_loss
from .settings import CannotBalance
from .shapes import Shape, Shapes
from .terms import Kind, Term, read_terms

CHECKED_BATCHES = 3
"""The number of batches whose loss is read after each change of sizes."""
_HAS_DIFFERED = "; the steps that were already divided may differ from DDP's"


class Checks:
    """Checks one rank's steps, and turns balancing off if they contradict its weights."""

    def __init__(self, agreement: Agreement) -> None:
        self._agreement = agreement
        self.kind: Kind | None = None
        """The kind of loss, once a divided batch has shown it."""
        self._inputs: list[Shape] = []
        """The shapes of the latest forward pass's inputs, until its backward pass."""
        self._input_shapes, self._term_shapes = Shapes(), Shapes()
        self._split, self._batches_left = Split(0), 0
        """The latest divided batch, and how many are still to be checked, including that one."""
        self._compared = set[tuple[str, ...]]()
        """The operations of the losses that the ranks have compared for that batch."""
        self._comparisons = 0

    def on_forward(self, inputs: Any) -> None:
        self._inputs = [tuple(x.shape) for x in tree_leaves(inputs) if isinstance(x, Tensor)]

    def before_backward(self, losses: Sequence[Tensor], split: Split) -> bool:
        """Run the checks that are due. Return whether the batch can have the size of `split`."""
        agreement, inputs, self._inputs = self._agreement, self._inputs, []
        if not agreement.has_divided:
            if agreement.problem is None and len(agreement.readings) < EQUAL_PASSES:
                terms = read_terms(losses, split.own)
                agreement.readings.append(Reading(split.own, terms))
                self._input_shapes.learn(inputs, split.own)
                self._term_shapes.learn([term.shape for term in terms], split.own)
            return True
        terms = read_terms(losses, split.own) if self._is_due(split) else None
        fits = self._check_size(inputs, terms or [], split.own)
        if terms is not None:
            self._check_loss(Reading(split.own, terms))
        return fits

    def _is_due(self, split: Split) -> bool:
        """Return whether to read the loss of this batch. The answer is the same on all ranks."""
        if split.speeds is None:
            return False
        if split is not self._split:
            is_change = split.speeds != self._split.speeds
            self._batches_left = CHECKED_BATCHES if is_change else self._batches_left - 1
            self._split, self._compared = split, set()
        return self._batches_left > 0

    def _check_size(self, inputs: list[Shape], terms: list[Term], size: int) -> bool:
        inputs_fit = self._input_shapes.fit(inputs, size)
        terms_fit = self._term_shapes.fit([term.shape for term in terms], size)
        if terms_fit and inputs_fit is False:  # The model gets something else, such as a graph.
            self._input_shapes = Shapes()
        if inputs_fit or terms_fit or False not in (inputs_fit, terms_fit):
            return True
        self._agreement.decline(
            f"the model did not get the {size} samples that rank {self._agreement.job.rank} has "
            f"loaded, as if the script cut, padded or skipped batches{_HAS_DIFFERED}"
        )
        return False

    def _check_loss(self, reading: Reading) -> None:
        """Wait for the readings of the other ranks, and update `kind`."""
        # Ranks that cut their batches into pieces may have different numbers of passes.
        if reading.operations in self._compared:
            return
        self._compared.add(reading.operations)
        self._comparisons += 1
        agreement, settings = self._agreement, self._agreement.settings
        values = agreement.gather(f"loss/{self._comparisons}", encode(reading))
        if ABSENT in values:  # Do not wait for that rank again.
            self._batches_left, passes = 0, []
        else:
            passes = [[decode(value, (Reading, Term, Kind)) for value in values]]
        known = Kind.MASKED if agreement.plan.loss is Kind.MASKED else self.kind
        try:
            self.kind = kind_of_loss(passes, settings, known)
        except CannotBalance as error:
            agreement.decline(f"{error}{_HAS_DIFFERED}")
        if self.kind is not None and agreement.problem is None:
            agreement.has_passed_trial = True
            agreement.say_once(describe(self.kind, settings))
