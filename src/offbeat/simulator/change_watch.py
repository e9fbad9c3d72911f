"""Decide, for every backend, whether the proof of a run still holds."""

from __future__ import annotations

from collections.abc import Callable

from ..problems.batch import Batch
from ..training.experiment_setup import ExperimentSetup
from ..training.gradient_backends import PendingGradient
from ..training.proof.gradient import GradientProof

CHANGED = "a value that the model, loss or penalty reads has changed"


class ChangeWatch:
    """Checks a proof after the user's code may have run, and extends it to other sizes of batch.

    Args:
        settle: waits for the gradients in progress.
        allows_limit: whether the backend can compute code that has a `Verdict.limit`.
    """

    def __init__(
        self,
        setup: ExperimentSetup,
        proof: GradientProof,
        settle: Callable[[], None],
        *,
        allows_limit: bool,
    ) -> None:
        self._setup = setup
        self._proof = proof
        self._settle = settle
        self._allows_limit = allows_limit
        self._has_changed = setup.user_code.cached(proof.has_changed)
        self._objection: str | None = None
        self._sizes: set[int] = set()
        self._note_verdict()

    def objection(self) -> str | None:
        """Return why the run must now compute serially, and keep each worker's state."""
        return self._objection or (CHANGED if self._has_changed() else None)

    def see_batch(self, batch: Batch) -> None:
        if not self._proof.covers(batch) and self.objection() is None:
            self._settle()
            self._proof.extend(batch)
            self._note_verdict()

    def see_job(self, job: PendingGradient) -> None:
        """Like `see_batch`, if the backend will index the samples itself."""
        size, setup = len(job.samples), self._setup
        if size not in self._sizes:
            self._sizes.add(size)
            if setup.is_indexed and not setup.accumulates:
                self.see_batch(setup.data.train.batch(job.indices))

    def _note_verdict(self) -> None:
        """Object to a finding of the observation, unless the backend was chosen in spite of it."""
        found, known = self._proof.verdict, self._setup.verdict
        is_selected = self._setup.experiment.evaluator != "auto"
        read = None if known.read else found.read
        limit = None if self._allows_limit or is_selected else found.limit
        if construct := found.obstacle or read or limit:
            self._objection = f"not proved stateless: {construct}"
