"""Cross-entropy loss and accuracy for classification problems."""

import torch
import torch.nn.functional as F
from torch import Tensor

from offbeat.problems.batch import IGNORE_INDEX
from offbeat.problems.holdout import are_class_indices
from offbeat.problems.means import LossObserver
from offbeat.problems.problem import Problem


class Classification(Problem):
    """A problem with logits (N, classes), class indices (N,) and cross-entropy loss."""

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs, targets)

    def evaluate(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
        with torch.no_grad(), LossObserver() as observer:
            loss = self.loss(outputs, targets).item()
        return {"loss": loss, "accuracy": accuracy(outputs, observer.mask_ignored(targets))}


def accuracy(outputs: Tensor, targets: Tensor) -> float:
    """Return the top-1 accuracy of logits (N, classes, ...), ignoring targets of -100."""
    return share_correct(outputs.argmax(1), targets)


def share_correct(guesses: Tensor, targets: Tensor) -> float:
    counted = targets != IGNORE_INDEX
    return (guesses == targets)[counted].cpu().double().mean().item()


def has_classes(logits: object, targets: object) -> bool:
    """Return whether accuracy applies: `logits` is (N, classes), and `targets` index into it."""
    if not (
        isinstance(logits, Tensor) and isinstance(targets, Tensor) and are_class_indices(targets)
    ):
        return False
    return logits.ndim == 2 and logits.shape[1] > 1 and first_invalid_class(logits, targets) is None


def first_invalid_class(outputs: Tensor, targets: Tensor) -> tuple[int, int] | None:
    """Return the sample index and class of the first target that has no logit, or None.

    `outputs` (b, classes, ...) count as logits if there are at least two classes and `targets`
    (N, ...) are integers with one dimension fewer. Otherwise the result is None.
    """
    are_integers = not (targets.is_floating_point() or targets.is_complex())
    shapes_match = outputs.ndim == targets.ndim + 1 and outputs.shape[2:] == targets.shape[1:]
    if not (are_integers and shapes_match) or targets.numel() == 0 or outputs.shape[1] < 2:
        return None
    wrong = ((targets < 0) & (targets != IGNORE_INDEX)) | (targets >= outputs.shape[1])
    if not wrong.any():
        return None
    first = tuple(wrong.nonzero()[0].tolist())
    return first[0], int(targets[first])
