"""Every run records checksums of its tensors, so that other data is noticed."""

import pytest
import torch
from torch.utils.data import Subset, TensorDataset

import offbeat
from offbeat.experiments.identity.data_checksums import (
    data_checksum,
    data_checksums,
    tensor_checksums,
)
from offbeat.methods import SGD, AsyncSGD
from offbeat.problems import Split
from offbeat.report.runs.curves import chart_of
from offbeat.results.reading.rankings import rankings
from tests.support.lines import SMALL, line, regression


def test_a_sample_is_bounded_and_a_full_checksum_covers_every_row():
    x, state = torch.zeros(20_000, 2), torch.get_rng_state()
    same, edited = Split(x, x), Split(x, x.index_fill(0, torch.tensor(19_998), 1))
    assert data_checksum(same) != data_checksum(edited)
    assert data_checksum(same, sampled=True) == data_checksum(edited, sampled=True)
    assert data_checksum(same, sampled=True) != data_checksum(Split(x[1:], x[1:]), sampled=True)
    assert torch.equal(state, torch.get_rng_state())


def test_only_plain_tensors_are_read():
    class Transformed(TensorDataset):
        def __getitem__(self, index):
            raise AssertionError

    problem = regression(train=line(1, Transformed), test=Subset(line(1, TensorDataset), [7, -1]))
    expected = data_checksum(line(1).take(torch.tensor([7, 23])))
    assert data_checksums(problem, sampled=True) == {"problem.test": expected}


def test_a_list_of_samples_is_not_read():
    samples = [[] for _ in range(24)]
    samples[0].append(samples)
    assert list(data_checksums(regression(train=samples, test=line(1)))) == ["problem.test"]


@pytest.mark.parametrize("kind", [Split, TensorDataset])
def test_other_data_is_not_resumed_and_moves_the_earlier_run(tmp_path, capsys, kind):
    def moves(slope, **options):
        problem = regression(train=line(slope, kind))
        offbeat.simulate(SGD(), problem, directory=tmp_path, **SMALL | options)
        return "earlier" in capsys.readouterr().err

    assert [moves(1), moves(1), moves(2), moves(2, resume=True)] == [False, False, True, False]
    with pytest.raises(ValueError, match=r"before the data in problem\.train changed"):
        moves(1, resume=True)


def test_rows_with_different_data_for_one_seed_are_refused_or_have_a_note():
    def runs(method, slopes):
        problems = enumerate(regression(train=line(slope)) for slope in slopes)
        return [offbeat.simulate(method, each, seed=seed, **SMALL) for seed, each in problems]

    note, first = "different data in problem.train", runs(SGD(), [1, 2])
    assert note not in str(offbeat.compare_runs(first + runs(AsyncSGD(), [1, 2])))
    mixed = first + runs(AsyncSGD(), [1, 3])
    for varying in ([], ["problem.batch_size"]):
        with pytest.raises(ValueError, match=f"{note} .*--varying problem"):
            offbeat.compare_runs(mixed, varying=varying)
    assert note in offbeat.compare_runs({"one": mixed[:2], "two": mixed[2:]}).table().note
    chart = chart_of(rankings(mixed)[0], ["loss"])
    assert note in chart.caption
    assert "different data" in chart.panels[0].title
    named = offbeat.compare_runs(mixed, varying=["problem.train"])
    assert note not in str(named) + rankings(named)[0].answer


@pytest.mark.parametrize("processor", ["same", "other"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])
def test_one_other_row_is_refused_unless_another_processor_may_have_rounded_it(dtype, processor):
    x, runs = torch.zeros(5000, 1), []
    for method, value in [(SGD(), 0), (AsyncSGD(), 1)]:
        y = x.to(dtype).index_fill(0, torch.tensor(4998), value)
        problem = regression(train=TensorDataset(x, y), augment=lambda x, y: (x, y.float()))
        runs.append(offbeat.simulate(method, problem, **SMALL))
    assert runs[0].inputs["data"] == runs[1].inputs["data"]
    runs[1].inputs["processor"] += processor == "other"
    if processor == "other" and dtype.is_floating_point:
        assert "round differently" in offbeat.compare_runs(runs).table().note
    else:
        with pytest.raises(ValueError, match=r"different data in problem\.train"):
            offbeat.compare_runs(runs)


def test_sliding_windows_are_read_through_their_memory():
    tokens = torch.zeros(1_000_000)
    windows = tokens.unfold(0, 500_000, 1)  # 1 TB
    problem = regression(train=TensorDataset(windows, tokens[: len(windows)].clone()))
    before = tensor_checksums(problem)
    tokens[-2] = 1
    assert tensor_checksums(problem) != before


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.bool])
def test_threads_give_the_checksums_that_saved_runs_have(dtype, monkeypatch):
    inputs = torch.randn(50, 2, 3).to(dtype)
    data = Subset(TensorDataset(inputs, torch.arange(50)), range(-20, 21))
    monkeypatch.setattr("offbeat.experiments.identity.data_checksums.MAX_ROWS", 4)
    expected = data_checksum(data)
    monkeypatch.setattr("offbeat.experiments.identity.data_checksums.BLOCKS_PER_TASK", 3)
    assert data_checksum(data) == expected is not None
