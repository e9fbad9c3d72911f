from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from offbeat.cluster import Cluster
from offbeat.experiments.config import build, experiment_parser, load_experiment, parse
from offbeat.experiments.parsing.config_file import dump_settings
from offbeat.experiments.serialization import to_config
from offbeat.methods import SGD, LocalSGD
from offbeat.problems import (
    IID,
    Batches,
    ByLabel,
    Digits,
    Dirichlet,
    Split,
    StreamSplit,
    shard,
    top_up,
)
from offbeat.problems.minibatches import ReshuffledBatches
from offbeat.problems.partition import even_parts
from offbeat.testing import simulated, small_experiment
from offbeat.training.experiment_setup import ExperimentSetup
from tests.support.layers import PROBLEMS

SEEDS = st.integers(0, 2**64 - 1)


@settings(deadline=None)
@given(samples=st.integers(1, 200), workers=st.integers(1, 200), seed=SEEDS)
def test_iid_shards_are_disjoint_cover_all_and_differ_by_at_most_one(samples, workers, seed):
    workers = min(workers, samples)
    shards = shard(IID(), torch.zeros(samples), workers, seed)
    assert len(shards) == workers
    assert sorted(torch.cat(shards).tolist()) == list(range(samples))
    sizes = [len(part) for part in shards]
    assert max(sizes) - min(sizes) <= 1


def test_iid_shards_are_random_but_repeat_with_the_seed():
    targets = torch.zeros(100)
    first = torch.cat(shard(IID(), targets, 4, seed=3))
    assert torch.equal(first, torch.cat(shard(IID(), targets, 4, seed=3)))
    assert not torch.equal(first, torch.cat(shard(IID(), targets, 4, seed=4)))
    assert first.tolist() != list(range(100))


def test_shards_and_batch_order_for_fixed_seeds_match_known_values():
    assert [part.tolist() for part in shard(IID(), torch.zeros(8), 3)] == [
        [2, 4, 3],
        [6, 5, 0],
        [1, 7],
    ]
    batches = Batches(torch.arange(10, 18), batch_size=3, seed=1, rank=2)
    assert [batches.indices(step).tolist() for step in range(4)] == [
        [17, 10, 15],
        [14, 16, 12],
        [14, 13, 11],
        [10, 15, 16],
    ]


def classes_held(part, targets):
    return set(targets[part].tolist())


@st.composite
def dealt_by_class(draw):
    """Draw a partition by class, targets that it supports, and a number of workers."""
    workers = draw(st.integers(1, 12))
    classes = draw(st.integers(1, 8))
    counts = draw(st.lists(st.integers(24, 40), min_size=classes, max_size=classes))
    targets = torch.cat([torch.full((n,), 3 * c) for c, n in enumerate(counts)])
    targets = targets[torch.randperm(len(targets), generator=torch.Generator().manual_seed(0))]
    if draw(st.booleans()):
        return Dirichlet(alpha=draw(st.sampled_from([1e-3, 0.1, 1.0, 100.0]))), targets, workers
    least = -(-classes // workers)
    return ByLabel(classes_per_worker=draw(st.integers(least, classes))), targets, workers


@settings(deadline=None)
@given(case=dealt_by_class(), seed=SEEDS)
def test_shards_by_class_are_disjoint_cover_all_and_repeat_with_the_seed(case, seed):
    partition, targets, workers = case
    shards = shard(partition, targets, workers, seed)
    assert len(shards) == workers
    assert {part.dtype for part in shards} == {torch.int64}
    assert sorted(torch.cat(shards).tolist()) == list(range(len(targets)))
    again = shard(partition, targets, workers, seed)
    assert all(torch.equal(one, other) for one, other in zip(shards, again, strict=True))


@settings(deadline=None)
@given(case=dealt_by_class(), seed=SEEDS)
def test_by_label_gives_each_worker_the_requested_number_of_classes(case, seed):
    partition, targets, workers = case
    if isinstance(partition, Dirichlet):
        return
    shards = shard(partition, targets, workers, seed)
    held = [len(classes_held(part, targets)) for part in shards]
    assert held == [partition.classes_per_worker] * workers


@settings(deadline=None)
@given(seed=SEEDS)
def test_a_large_alpha_is_nearly_iid_and_a_small_one_gives_a_class_to_one_worker(seed):
    targets = torch.arange(4000) % 4

    def largest_share(alpha):
        """Return the maximum and minimum, over classes, of the largest share on one worker."""
        shards = shard(Dirichlet(alpha=alpha), targets, 5, seed)
        counts = torch.stack([targets[part].bincount(minlength=4) for part in shards])
        largest = counts.max(dim=0).values / 1000
        return largest.max().item(), largest.min().item()

    assert largest_share(1e5)[0] < 0.22
    assert largest_share(1e-9)[1] > 0.99


def test_partitions_are_random_within_a_class():
    targets = torch.arange(40) % 2
    for partition in (Dirichlet(alpha=1.0), ByLabel(classes_per_worker=1)):
        one, other = (shard(partition, targets, 2, seed)[0].tolist() for seed in (0, 1))
        assert one != other
        assert one != sorted(one)


@settings(deadline=None)
@given(sizes=st.lists(st.integers(0, 30), min_size=1, max_size=8), least=st.integers(1, 10))
def test_topped_up_shards_are_long_enough_and_lose_no_sample(sizes, least):
    shards = list(torch.arange(sum(sizes)).split(sizes))
    filled, short = top_up(shards, least)
    assert sorted(torch.cat(filled).tolist()) == list(range(sum(sizes)))
    if sum(sizes) < least * len(sizes):
        assert short == []
        assert all(a is b for a, b in zip(filled, shards, strict=True))
    else:
        assert short == [worker for worker, size in enumerate(sizes) if size < least]
        assert all(len(part) >= least for part in filled)
        for worker, (before, after) in enumerate(zip(shards, filled, strict=True)):
            if worker in short:
                assert after[: len(before)].equal(before)
                assert len(after) == least
            else:
                assert before[: len(after)].equal(after)


def test_top_up_takes_samples_from_the_end_of_the_currently_largest_shard():
    shards = list(torch.arange(11).split([6, 0, 5]))
    filled, short = top_up(shards, 3)
    assert [part.tolist() for part in filled] == [[0, 1, 2, 3], [5, 4, 10], [6, 7, 8, 9]]
    assert short == [1]


@pytest.mark.parametrize(
    ("partition", "targets", "text"),
    [
        (
            Dirichlet(),
            torch.zeros(8),
            r"^partition Dirichlet splits by class, but the targets are float32 of "
            r"shape \(8,\), not one class index per sample: use partition IID$",
        ),
        (Dirichlet(), torch.zeros(8, 1, dtype=torch.int64), r"flatten them to shape \(N,\)$"),
        (
            ByLabel(),
            torch.zeros(8, 5, dtype=torch.int64),
            r"^partition ByLabel .* are int64 of shape \(8, 5\), not",
        ),
        (
            ByLabel(classes_per_worker=3),
            torch.arange(8) % 2,
            r"^classes_per_worker is 3, but there are only 2 classes$",
        ),
        (
            ByLabel(classes_per_worker=1),
            torch.arange(8) % 5,
            r"^2 workers with 1 classes each cannot cover all 5 classes: "
            r"classes_per_worker must be at least 3$",
        ),
        (
            ByLabel(classes_per_worker=2),
            torch.tensor([0, 0, 1]),
            r"^a class has 1 samples, too few for the 2 workers assigned to it: use fewer",
        ),
    ],
)
def test_partitions_reject_unsupported_targets(partition, targets, text):
    with pytest.raises(ValueError, match=text):
        shard(partition, targets, 2)


@pytest.mark.parametrize("count", [1, 4, 5, 10])
def test_even_parts_matches_tensor_split(count):
    parts, sizes = even_parts(torch.arange(10), count)
    expected = [part.tolist() for part in torch.arange(10).tensor_split(count)]
    assert ([part.tolist() for part in parts], sizes) == (expected, [*map(len, expected)])


def few_samples(partition, workers=6, **settings):
    return small_experiment(
        LocalSGD(), workers=workers, problem=Digits(), partition=partition, lr=0.1, **settings
    )


def test_shards_smaller_than_a_batch_are_topped_up_with_a_note():
    experiment = few_samples(Dirichlet(alpha=0.01), workers=16, steps=3)
    setup = ExperimentSetup(experiment)
    short = [batches.per_epoch for batches in setup.batches].count(1)
    run = simulated(experiment)
    note, unequal = run.notes[:2]
    assert short > 1
    assert unequal.startswith("partition: shards of 16 to ")
    assert note.startswith("partition: workers ")
    assert note.endswith(
        "held fewer than batch_size 16 samples and were topped up from the largest shards"
    )
    shards = shard(experiment.partition, setup.data.train.targets, 16)
    empty = [str(worker) for worker, part in enumerate(shards) if len(part) < 16]
    assert f" workers {', '.join(empty[:-1])} and {empty[-1]} held" in note


def test_experiment_applies_its_partition_and_saves_it_in_the_config():
    experiment = few_samples(ByLabel(classes_per_worker=2), workers=5, seed=7)
    setup = ExperimentSetup(experiment)
    targets = setup.data.train.targets
    for rank in range(5):
        held = {int(t) for k in range(20) for t in targets[setup.batches[rank].indices(k)]}
        assert len(held) == 2
    assert simulated(experiment).notes == []
    assert to_config(experiment)["partition"] == {
        "class_path": "offbeat.problems.partition.ByLabel",
        "init_args": {"classes_per_worker": 2},
    }


def test_partition_is_read_from_the_command_line_and_the_saved_config(tmp_path):
    parser = experiment_parser("offbeat")
    options = ["--method", "LocalSGD", "--partition", "Dirichlet", "--partition.alpha", "0.1"]
    experiment = build(parser, parse(parser, options))
    assert experiment.partition == Dirichlet(alpha=0.1)
    path = tmp_path / "experiment.yaml"
    path.write_text(dump_settings(to_config(experiment)))
    assert load_experiment(path).partition == Dirichlet(alpha=0.1)
    # Another partition starts from its own defaults.
    other = parse(parser, ["--config", str(path), "--partition", "ByLabel"])
    assert build(parser, other).partition == ByLabel()


def test_too_few_samples_in_total_raise_an_error():
    problem = Digits(batch_size=100)
    experiment = small_experiment(
        LocalSGD(), cluster=Cluster(workers=16), problem=problem, partition=Dirichlet(alpha=0.1)
    )
    with pytest.raises(ValueError, match=r"^worker \d+ holds \d+ samples, fewer than batch_size"):
        ExperimentSetup(experiment)


@pytest.mark.parametrize("workers", [0, 6, -1])
def test_shard_rejects_a_worker_count_that_the_samples_cannot_cover(workers):
    with pytest.raises(
        ValueError, match=f"^5 samples cannot be partitioned among {workers} workers: "
    ):
        shard(IID(), torch.zeros(5), workers)


@settings(deadline=None)
@given(
    samples=st.integers(1, 60),
    batch_size=st.integers(1, 60),
    seed=SEEDS,
    rank=st.integers(0, 10_000),
    epoch=st.integers(0, 10**9),
)
def test_an_epoch_gives_each_sample_at_most_once(samples, batch_size, seed, rank, epoch):
    batch_size = min(batch_size, samples)
    indices = torch.arange(samples) * 7 + 5
    batches = Batches(indices, batch_size, seed, rank)
    steps = range(epoch * batches.per_epoch, (epoch + 1) * batches.per_epoch)
    minibatches = [batches.indices(step) for step in steps]
    assert {len(minibatch) for minibatch in minibatches} == {batch_size}
    seen = torch.cat(minibatches).tolist()
    assert len(set(seen)) == len(seen) == samples - samples % batch_size
    assert set(seen) <= set(indices.tolist())


@settings(deadline=None)
@given(steps=st.lists(st.integers(0, 40), max_size=20))
def test_minibatch_depends_only_on_the_step_and_not_on_access_order(steps):
    indices = torch.arange(11)
    batches = Batches(indices, batch_size=3, seed=5, rank=1)
    for step in steps:
        fresh = Batches(indices, batch_size=3, seed=5, rank=1)
        assert torch.equal(batches.indices(step), fresh.indices(step))


def test_sample_order_differs_for_each_epoch_rank_and_seed():
    def first_epoch(seed, rank, epoch=0):
        return tuple(Batches(torch.arange(50), 50, seed, rank).indices(epoch).tolist())

    orders = {
        first_epoch(seed, rank, epoch)
        for seed in range(3)
        for rank in range(3)
        for epoch in range(3)
    }
    assert len(orders) == 27


def test_dropped_samples_change_with_the_epoch():
    batches = Batches(torch.arange(5), batch_size=4, seed=0, rank=0)
    seen = {i for epoch in range(20) for i in batches.indices(epoch).tolist()}
    assert seen == set(range(5))


def test_indices_are_int64_even_from_a_smaller_type():
    batches = Batches(torch.arange(6, dtype=torch.int32), batch_size=2, seed=0, rank=0)
    assert batches.indices(0).dtype == torch.int64


def test_a_minibatch_larger_than_the_shard_is_an_error_that_names_the_worker():
    with pytest.raises(
        ValueError, match=r"^worker 3 holds 7 samples, fewer than batch_size 8: use"
    ):
        Batches(torch.arange(7), batch_size=8, seed=0, rank=3)


@pytest.mark.parametrize(
    ("build", "text"),
    [
        (lambda: shard(IID(), torch.zeros(5), 2, seed=-1), "seed must be from 0 to 2"),
        (lambda: shard(IID(), torch.zeros(5), 2, seed=2**64), "seed must be from 0 to 2"),
        (lambda: Dirichlet(alpha=0), "alpha is 0; it must be positive and finite"),
        (lambda: Dirichlet(alpha=float("inf")), "alpha is inf; it must be"),
        (lambda: ByLabel(classes_per_worker=0), "classes_per_worker is 0; it must be at least 1"),
        (lambda: Batches(torch.arange(7), 0, 0, 0), "batch_size must be at least 1, not 0"),
        (lambda: Batches(torch.arange(7), 1, -2, 0), "seed must be from 0 .* not -2"),
        (lambda: Batches(torch.arange(7), 1, 0, -1), "rank must not be negative, not -1"),
        (lambda: Batches(torch.arange(7), 1, 0, 0).indices(-1), "steps are numbered from 0"),
    ],
)
def test_out_of_range_partition_and_batch_arguments_are_rejected(build, text):
    with pytest.raises(ValueError, match=text):
        build()


@pytest.mark.parametrize(
    ("alpha", "lowest", "highest"), [(1e-6, 0.6, 1), (0.5, 0.25, 0.55), (1e3, 0, 0.15)]
)
def test_a_balanced_dirichlet_has_equal_shards_and_keeps_its_skew(alpha, lowest, highest):
    labels = torch.arange(5003) % 10
    shards = shard(Dirichlet(alpha=alpha, balanced=True), labels, 16, seed=1)
    assert sorted(torch.cat(shards).tolist()) == list(range(5003))
    assert {len(part) for part in shards} == {312, 313}
    largest_shares = [labels[part].bincount().max() / len(part) for part in shards]
    assert lowest <= torch.stack(largest_shares).mean() <= highest


def distances_from_all_labels(labels, shards):
    shares = labels.bincount() / len(labels)
    counts = torch.stack([labels[part].bincount(minlength=len(shares)) for part in shards])
    return (counts / counts.sum(1, keepdim=True) - shares).abs().sum(1) / 2


def test_a_balanced_dirichlet_treats_all_ranks_alike_although_the_classes_are_unequal():
    labels = torch.arange(4).repeat_interleave(torch.tensor([2000, 800, 300, 100]))

    def distances(alpha, seed):
        partition = Dirichlet(alpha=alpha, balanced=True)
        return distances_from_all_labels(labels, shard(partition, labels, 16, seed))

    assert distances(1e3, seed=0).max() < 0.04
    by_rank = torch.stack([distances(2.0, seed) for seed in range(100)]).mean(0)
    assert by_rank.max() < 1.3 * by_rank.min()


def reshuffled(train, **settings):
    problem = replace(PROBLEMS["batch norm"], train=train, batch_size=3)
    experiment = small_experiment(SGD(), workers=4, problem=problem, partition=IID(reshuffle=True))
    return ExperimentSetup(replace(experiment, **settings))


def test_reshuffling_gives_every_epoch_new_disjoint_shards_with_equally_many_batches():
    batches = reshuffled(Split(torch.zeros(47, 6), torch.zeros(47).long())).batches
    assert [worker.per_epoch for worker in batches] == [3] * 4

    def shards(epoch):
        steps = range(3 * epoch, 3 * epoch + 3)
        return [{int(k) for step in steps for k in worker.array(step)} for worker in batches]

    epochs = [shards(epoch) for epoch in range(30)]
    assert all(len(set().union(*epoch)) == 36 for epoch in epochs)
    assert set().union(*(epoch[0] for epoch in epochs)) == set(range(47))
    assert shards(0) == epochs[0]


def test_reshuffling_draws_few_permutations_although_the_workers_drift_apart(monkeypatch):
    generator, draws = np.random.default_rng, []
    monkeypatch.setattr(np.random, "default_rng", lambda key: draws.append(key) or generator(key))
    workers = [ReshuffledBatches(400, 40, 10, 7, rank) for rank in range(40)]
    events = sorted(
        (step * (1 + rank / 40), rank, step) for rank in range(40) for step in range(20)
    )
    for _, rank, step in events:
        expected = generator([7, step, 1]).permutation(400)[10 * rank : 10 * rank + 10]
        assert workers[rank].indices(step).tolist() == expected.tolist()
    assert len(draws) <= 3 * 20


def test_reshuffling_refuses_streams_and_full_batches():
    data = PROBLEMS["batch norm"].train
    with pytest.raises(ValueError, match="full_batch computes on fixed shards"):
        reshuffled(data, full_batch=True)
    with pytest.raises(ValueError, match=r"IID\(reshuffle=True\) needs random access"):
        reshuffled(StreamSplit(list(zip(data.inputs, data.targets, strict=True))))
