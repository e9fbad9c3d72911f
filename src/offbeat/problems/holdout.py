"""Deterministic, stratified hold-out splits."""

import numpy as np
import torch
from torch import Tensor

from offbeat.problems.samples import Samples
from offbeat.util.devices import require_cpu_as_default


def hold_out[S: Samples](split: S, fraction: float, *, shuffle: bool = False) -> tuple[S, S]:
    """Divide `split` into (kept, held out), the same way every time.

    Samples are ordered by class, and by position within a class, and round(fraction * N) evenly
    spaced ones are held out. Each class thus contributes its share, to within one sample, without
    any randomness. If the targets are not class indices, samples are ordered by position only.
    Both parts keep the order of `split`, and both have at least one sample. A stream holds out
    its first samples instead.

    With `shuffle`, a fixed permutation replaces the order by position, so that periodic data, such
    as one row per weekday, does not bias the split.

    Raises:
        ValueError: if `fraction` is not between 0 and 1, or there are fewer than two samples.
    """
    kept, held = hold_out_indices(split, fraction, shuffle=shuffle)
    return split.take(kept), split.take(held)


def hold_out_indices(
    split: Samples, fraction: float, *, shuffle: bool = False
) -> tuple[Tensor, Tensor]:
    """Return the indices of the samples that `hold_out` keeps and holds out."""
    count = _held_count(split, fraction)
    order = torch.arange(len(split))
    if split.sequential:
        return order[count:], order[:count]
    return _divide(len(split), _shuffled(split) if shuffle else order, count, split.known_labels())


def fair_hold_out(split: Samples, fraction: float, groups: Tensor | None) -> tuple[Tensor, Tensor]:
    """Like `hold_out_indices` with `shuffle`, but keep a sample of each of the `groups` (N,).

    It stratifies by any labels that can be found without reading a sample. The groups are ignored
    if they would leave less than half of the hold-out, as when each sample is its own group.
    """
    if split.sequential:
        return hold_out_indices(split, fraction)
    count = _held_count(split, fraction)
    order = _shuffled(split)
    if groups is not None:
        _, firsts = np.unique(groups.cpu()[order].numpy(), return_index=True)
        spare = torch.from_numpy(np.delete(order.numpy(), firsts))
        if 2 * len(spare) >= count:
            order = spare
    return _divide(len(split), order, min(count, len(order)), split.labels_to_check())


def _held_count(split: Samples, fraction: float) -> int:
    check_fraction(fraction)
    require_cpu_as_default()
    samples = len(split)
    if samples < 2:
        raise ValueError(f"a hold-out split needs at least two samples, got {samples}")
    return min(max(round(fraction * samples), 1), samples - 1)


def _shuffled(split: Samples) -> Tensor:
    # Unlike Generator, RandomState gives the same stream in every version of NumPy.
    return torch.from_numpy(np.random.RandomState(0).permutation(len(split)))


def _divide(
    samples: int, order: Tensor, count: int, labels: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Return the kept and the held-out indices, given the candidates for the latter in `order`."""
    if labels is not None and are_class_indices(labels):
        order = order[labels.cpu()[order].argsort(stable=True)]
    # Take the midpoints of `count` equal intervals.
    places = ((2 * torch.arange(count) + 1) * len(order)) // (2 * count)
    held = torch.zeros(samples, dtype=torch.bool)
    held[order[places]] = True
    return (~held).nonzero().flatten(), held.nonzero().flatten()


def check_fraction(fraction: float) -> None:
    """Raise ValueError unless 0 < fraction < 1. Both parts are evaluated, so both need samples."""
    if not 0 < fraction < 1:
        raise ValueError(f"validation must be a fraction between 0 and 1, not {fraction}")


def are_class_indices(targets: Tensor) -> bool:
    """Return whether `targets` are class indices, with one integer per sample."""
    return targets.ndim == 1 and not (targets.is_floating_point() or targets.is_complex())
