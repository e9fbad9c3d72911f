"""Partition samples among workers, in a way that depends only on seeds and targets."""

import heapq
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from offbeat.problems.balancing import balanced_parts, parts_in_turn
from offbeat.problems.holdout import are_class_indices
from offbeat.util.arguments import require_at_least
from offbeat.util.fields import DERIVED, OMIT_DEFAULT
from offbeat.util.inherited_settings import InheritsSettings
from offbeat.util.lazy_list import LazyList
from offbeat.util.numeric import convert_numbers, refuse_text
from offbeat.util.signatures import signature_of


class Partition(InheritsSettings, ABC):
    """Assigns samples to workers. Subclasses are frozen keyword-only dataclasses."""

    @abstractmethod
    def shards(self, targets: Tensor, workers: int, seed: int) -> list[Tensor]:
        """Return an int64 tensor of sample indices for each worker. Called by `shard`.

        Indices refer to `targets`, which excludes the validation split. To identify the samples,
        add a parameter named `indices` or `groups`. It receives that attribute of `Data`.

        Raises:
            ValueError: if the partition does not support these targets.
        """


@dataclass(frozen=True, kw_only=True)
class IID(Partition):
    """Shuffles the samples and splits them into shards whose sizes differ by at most one.

    Args:
        reshuffle: whether to split the samples anew in each epoch, as `DistributedSampler` does
            with `set_epoch`. All workers then have equally many minibatches in an epoch.
    """

    reshuffle: bool = field(default=False, metadata=OMIT_DEFAULT)

    def __post_init__(self) -> None:
        refuse_text("reshuffle", self.reshuffle)
        if self.reshuffle and type(self).shards is not IID.shards:
            raise ValueError(f"reshuffle would ignore the shards() of {type(self).__name__}")

    def shards(self, targets: Tensor, workers: int, seed: int) -> list[Tensor]:
        order = torch.from_numpy(_generator(seed).permutation(len(targets)))
        return list(order.tensor_split(workers))


@dataclass(frozen=True, kw_only=True)
class AllData(Partition):
    """Gives every worker all samples, which it shuffles independently of the others.

    An epoch is still as many samples as the training set has, counted over all workers.
    """

    def shards(self, targets: Tensor, workers: int, seed: int) -> list[Tensor]:
        return [torch.arange(len(targets))] * workers


@dataclass(frozen=True, kw_only=True)
class Dirichlet(Partition):
    """Divides each class over the workers in proportions from Dirichlet(alpha, ..., alpha).

    A large alpha approaches `IID`; a small one gives each class to a single worker, so that
    some workers hold several classes and others nothing.

    Args:
        alpha: concentration, positive.
        balanced: whether all workers get equally many samples. The proportions of all workers are
            then scaled to the sizes of the shards and the classes.
        in_turn: with `balanced`, fill the shards one after another, which skews the last workers
            at any alpha. Earlier saved work sets it, to keep its shards.

    Raises:
        ValueError: if `alpha` is not positive and finite.

    Reference: Yurochkin et al., "Bayesian Nonparametric Federated Learning of Neural Networks",
    ICML 2019.
    """

    alpha: float = 0.5
    balanced: bool = field(default=False, metadata=OMIT_DEFAULT)
    in_turn: bool = field(default=False, repr=False, metadata=OMIT_DEFAULT | DERIVED)

    def __post_init__(self) -> None:
        convert_numbers(self)
        refuse_text("balanced", self.balanced)
        refuse_text("in_turn", self.in_turn)
        if not 0 < self.alpha < math.inf:
            raise ValueError(f"alpha is {self.alpha:g}; it must be positive and finite")

    def shards(self, targets: Tensor, workers: int, seed: int) -> list[Tensor]:
        generator = _generator(seed)
        classes = _by_class(self, targets, generator)
        if self.balanced:
            _, sizes = even_parts(torch.cat(classes), workers)
            divide = parts_in_turn if self.in_turn else balanced_parts
            return _join_and_shuffle(divide(classes, sizes, self.alpha, generator), generator)
        parts: list[list[Tensor]] = [[] for _ in range(workers)]
        for samples in classes:
            shares = generator.dirichlet(np.full(workers, self.alpha))
            cuts = np.rint(np.cumsum(shares)[:-1] * len(samples)).astype(np.int64)
            pieces = samples.tensor_split(torch.from_numpy(cuts))
            for part, piece in zip(parts, pieces, strict=True):
                part.append(piece)
        return _join_and_shuffle(parts, generator)


@dataclass(frozen=True, kw_only=True)
class ByLabel(Partition):
    """Gives each worker exactly `classes_per_worker` classes, covering all classes.

    Classes are assigned round-robin in random order. Workers with the same class get equal
    shares of it, to within one sample.

    Args:
        classes_per_worker: number of classes per worker.

    Raises:
        ValueError: if `classes_per_worker` is below 1.

    Reference: McMahan et al., "Communication-Efficient Learning of Deep Networks from
    Decentralized Data", AISTATS 2017.
    Differences: the paper cuts the samples, sorted by class, into two pieces for each worker, so
    that most of its workers hold two classes.
    """

    classes_per_worker: int = 2

    def __post_init__(self) -> None:
        convert_numbers(self)
        require_at_least(1, classes_per_worker=self.classes_per_worker)

    def shards(self, targets: Tensor, workers: int, seed: int) -> list[Tensor]:
        generator, per_worker = _generator(seed), self.classes_per_worker
        classes = _by_class(self, targets, generator)
        if per_worker > len(classes):
            raise ValueError(
                f"classes_per_worker is {per_worker}, but there are only {len(classes)} classes"
            )
        if workers * per_worker < len(classes):
            raise ValueError(
                f"{workers} workers with {per_worker} classes each cannot cover all {len(classes)} "
                f"classes: classes_per_worker must be at least "
                f"{math.ceil(len(classes) / workers)}"
            )
        class_order = generator.permutation(len(classes)).tolist()
        holders: list[list[int]] = [[] for _ in classes]
        # Each worker has `per_worker` consecutive slots, which the classes fill in turn.
        for slot in range(workers * per_worker):
            holders[class_order[slot % len(classes)]].append(slot // per_worker)
        parts: list[list[Tensor]] = [[] for _ in range(workers)]
        for samples, held_by in zip(classes, holders, strict=True):
            if len(samples) < len(held_by):
                raise ValueError(
                    f"a class has {len(samples)} samples, too few for the {len(held_by)} workers "
                    "assigned to it: use fewer workers or lower classes_per_worker"
                )
            for worker, piece in zip(held_by, samples.tensor_split(len(held_by)), strict=True):
                parts[worker].append(piece)
        return _join_and_shuffle(parts, generator)


@dataclass(frozen=True, kw_only=True)
class ByGroup(Partition):
    """Keeps the samples of each group, such as a user or hospital, on one worker.

    The groups come from `Supervised(groups=...)` or `CSV(group=...)`. They are assigned round-robin
    in sorted order, so with as many workers as groups, worker k holds group k.
    """

    def shards(
        self, targets: Tensor, workers: int, seed: int, groups: Tensor | None = None
    ) -> list[Tensor]:
        if groups is None:
            raise ValueError(
                "partition ByGroup needs each sample's group: pass Supervised(groups=ids), or "
                "name a column of a table with problem.group"
            )
        ids, group_of_sample = groups.unique(return_inverse=True)
        if len(ids) < workers:
            raise ValueError(
                f"the training split has {len(ids):,} groups, too few for {workers:,} workers: "
                f"set cluster.workers to at most {len(ids)}"
            )
        owners = group_of_sample % workers
        # Sort the samples by their worker, and cut the result into one piece per worker.
        return list(owners.argsort(stable=True).split(owners.bincount().tolist()))


def reshuffles(partition: Partition) -> bool:
    return isinstance(partition, IID) and partition.reshuffle


def group_numbers(ids: Any, samples: int) -> Tensor:
    """Replace each sample's group ID by its position among the sorted IDs."""
    values = np.asarray(ids.cpu() if isinstance(ids, Tensor) else ids)
    if values.shape != (samples,):
        raise ValueError(
            f"groups has shape {values.shape}; pass one ID for each of {samples} samples"
        )
    # `id != id` is true for NaN.
    if missing := [k for k, id in enumerate(values.tolist()) if id is None or id != id]:
        raise ValueError(f"groups has no ID for sample {missing[0]}; every sample needs one")
    comparable = values.astype(str) if values.dtype == object else values
    return torch.from_numpy(np.unique(comparable, return_inverse=True)[1])


def accepted_identifiers(partition: Partition) -> set[str]:
    """Return which of the parameters `indices` and `groups` a partition's `shards` accepts."""
    return {"indices", "groups"} & signature_of(partition.shards).parameters.keys()


def shard(
    partition: Partition,
    targets: Tensor,
    workers: int,
    seed: int = 0,
    *,
    indices: Tensor | None = None,
    groups: Tensor | None = None,
) -> list[Tensor]:
    """Partition samples with targets (N, ...) and return each worker's sample indices.

    `indices` and `groups` are those of the problem's `Data`.

    Raises:
        ValueError: if there are no workers, fewer samples than workers, targets that the partition
            cannot use, a seed that is negative or has more than 64 bits, or invalid shards.
    """
    if not 1 <= workers <= len(targets):
        raise ValueError(
            f"{len(targets)} samples cannot be partitioned among {workers} workers: "
            "each worker needs a sample"
        )
    _check_seed(seed)
    available = {
        "indices": torch.arange(len(targets)) if indices is None else indices,
        "groups": groups,
    }
    accepted = {name: available[name] for name in accepted_identifiers(partition)}
    for name, values in accepted.items():
        if values is not None and len(values) != len(targets):
            raise ValueError(f"the data has {len(values)} {name} for {len(targets)} samples")
    shards = partition.shards(targets, workers, seed, **accepted)
    return _check_shards(partition, shards, workers, len(targets))


def _check_shards(partition: Partition, returned: Any, workers: int, samples: int) -> list[Tensor]:
    """Validate the result of `partition.shards`, and convert it to int64 tensors."""
    name, shards = type(partition).__name__, [torch.as_tensor(part) for part in returned]
    if len(shards) != workers:
        raise ValueError(f"partition {name} returned {len(shards)} shards for {workers} workers")
    for part in shards:
        has_wrong_type = part.dtype == torch.bool or (part.numel() and not are_class_indices(part))
        if part.ndim != 1 or has_wrong_type:
            raise ValueError(
                f"partition {name} returned a {part.dtype} shard of shape {tuple(part.shape)}; "
                "return a vector of integer indices for each worker"
            )
    shards = [part.long() for part in shards]
    all_indices = torch.cat(shards)
    if len(invalid := all_indices[(all_indices < 0) | (all_indices >= samples)]):
        raise ValueError(
            f"partition {name} returned index {int(invalid[0])}, but there are {samples} training "
            "samples after any validation split is held out; return positions in `targets`, and "
            "use a parameter `indices` of shards() only to look up the samples' IDs"
        )
    return shards


def even_parts(order: Tensor, count: int) -> tuple[LazyList[Tensor], list[int]]:
    """Return `order.tensor_split(count)` with each view made on first use, and the sizes."""
    size, longer = divmod(len(order), count)  # The first `longer` parts get one more sample.
    sizes = [size + 1] * longer + [size] * (count - longer)
    return LazyList(count, lambda k: order.narrow(0, k * size + min(k, longer), sizes[k])), sizes


def top_up(shards: Sequence[Tensor], least: int) -> tuple[list[Tensor], list[int]]:
    """Grow every shard to `least` samples; return the shards and the workers that were short.

    Samples move from the end of the largest shard. If there are too few samples in total, the
    shards are returned unchanged.
    """
    sizes = [part.numel() for part in shards]
    short = [worker for worker, size in enumerate(sizes) if size < least]
    if sum(sizes) < least * len(sizes) or not short:
        return list(shards), []
    extra: list[list[Tensor]] = [[] for _ in shards]
    donors = [(-size, worker) for worker, size in enumerate(sizes) if size > least]
    heapq.heapify(donors)  # The sizes are negated, so the largest shard is popped first.
    for worker in short:
        for _ in range(least - len(shards[worker])):
            _, donor = heapq.heappop(donors)
            sizes[donor] -= 1
            extra[worker].append(shards[donor][sizes[donor] : sizes[donor] + 1])
            heapq.heappush(donors, (-sizes[donor], donor))
    kept = (part[:size] for part, size in zip(shards, sizes, strict=True))
    return [torch.cat([part, *added]) for part, added in zip(kept, extra, strict=True)], short


def _generator(seed: int) -> np.random.Generator:
    return np.random.Generator(np.random.PCG64(seed))


def _by_class(
    partition: Partition, targets: Tensor, generator: np.random.Generator
) -> list[Tensor]:
    """Return the sample indices of each class, shuffled."""
    if not are_class_indices(targets):
        is_column = targets.shape[1:] == (1,) and are_class_indices(targets.flatten())
        advice = "flatten them to shape (N,)" if is_column else "use partition IID"
        raise ValueError(
            f"partition {type(partition).__name__} splits by class, but the targets "
            f"are {str(targets.dtype).removeprefix('torch.')} of shape {tuple(targets.shape)}, "
            f"not one class index per sample: {advice}"
        )
    order = torch.from_numpy(generator.permutation(len(targets)))
    _, classes = targets.unique(return_inverse=True)  # Renumbered from 0, without gaps.
    return list(order[classes[order].argsort(stable=True)].split(classes.bincount().tolist()))


def _join_and_shuffle(parts: list[list[Tensor]], generator: np.random.Generator) -> list[Tensor]:
    """Join and shuffle each worker's pieces, so that `top_up` does not take from only one class."""
    whole = [torch.cat(pieces) for pieces in parts]
    return [part[torch.from_numpy(generator.permutation(len(part)))] for part in whole]


def _check_seed(seed: int) -> None:
    if not 0 <= seed < 1 << 64:
        raise ValueError(f"seed must be from 0 to 2**64 - 1, not {seed}")
