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
    split: Samples, fraction: float, *, shuffle: bool = False, labels: Tensor | None = None
) -> tuple[Tensor, Tensor]:
    """Return the indices of the samples that `hold_out` keeps and holds out.

    `labels` (N,) replaces the split's known labels.
    """
    check_fraction(fraction)
    require_cpu_as_default()
    samples = len(split)
    if samples < 2:
        raise ValueError(f"a hold-out split needs at least two samples, got {samples}")
    order = torch.arange(samples)
    count = min(max(round(fraction * samples), 1), samples - 1)
    if split.sequential:
        return order[count:], order[:count]
    if shuffle:
        # Unlike Generator, RandomState gives the same stream in every version of NumPy.
        order = torch.from_numpy(np.random.RandomState(0).permutation(samples))
    labels = split.known_labels() if labels is None else labels
    if labels is not None and are_class_indices(labels):
        order = order[labels.cpu()[order].argsort(stable=True)]
    # Take the midpoints of `count` equal intervals.
    places = ((2 * torch.arange(count) + 1) * samples) // (2 * count)
    held = torch.zeros(samples, dtype=torch.bool)
    held[order[places]] = True
    return (~held).nonzero().flatten(), held.nonzero().flatten()


def fair_hold_out(split: Samples, fraction: float, groups: Tensor | None) -> tuple[Tensor, Tensor]:
    """Like `hold_out_indices` with `shuffle`, but keep a sample of each of the `groups` (N,).

    It stratifies by any labels that can be found without reading a sample.
    """
    kept, held = hold_out_indices(split, fraction, shuffle=True, labels=split.labels_to_check())
    if groups is None:
        return kept, held
    groups = groups.cpu()
    of_lost_groups = held[~torch.isin(groups[held], groups[kept])]
    _, firsts = np.unique(groups[of_lost_groups].numpy(), return_index=True)
    returned = of_lost_groups[firsts]
    if len(returned) == len(held):  # As when each sample is a group. Validation needs some.
        return kept, held
    return torch.cat([kept, returned]).sort().values, held[~torch.isin(held, returned)]


def check_fraction(fraction: float) -> None:
    """Raise ValueError unless 0 < fraction < 1. Both parts are evaluated, so both need samples."""
    if not 0 < fraction < 1:
        raise ValueError(f"validation must be a fraction between 0 and 1, not {fraction}")


def are_class_indices(targets: Tensor) -> bool:
    """Return whether `targets` are class indices, with one integer per sample."""
    return targets.ndim == 1 and not (targets.is_floating_point() or targets.is_complex())
