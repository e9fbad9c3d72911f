"""With `tuned`, rows take the values that an earlier comparison selected."""

import shutil
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch.utils.data import TensorDataset

import offbeat
from offbeat import Budget, Cluster
from offbeat.cli import main
from offbeat.methods import DPSGD, AsyncSGD, LocalSGD
from offbeat.problems import LeastSquares, Supervised
from offbeat.results.reading.rankings import rankings
from offbeat.schedule import TorchSchedule
from offbeat.topology import Complete, Ring
from tests.support.comparisons import interrupt_after, models
from tests.support.comparisons import trained as trained

SHARED = {
    "methods": [LocalSGD(), DPSGD()],
    "problem": LeastSquares(dimension=2, batch_size=4),
    "cluster": Cluster(workers=2),
    "budget": Budget(samples=32),
    "evaluate_every": 32,
    "varying": {"delay": [0, 1]},
    "seeds": [0],
}
OVER = {"method.local_steps": [1, 2], "method.topology": [Complete(), Ring()]}


def compare(**changes):
    return offbeat.compare_methods(**SHARED | changes)


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    directory = tmp_path_factory.mktemp("first")
    return compare(
        rates=[0.0123456789], over=OVER, tuning_seeds=[7], directory=directory
    ), directory


def test_rows_train_as_their_matches_did_without_a_trial(first, trained, capsys):
    for source in first:
        again = compare(tuned=source)
        assert models(again) == models(first[0])
        assert [e.varying for e in again.entries] == [e.varying for e in first[0].entries]
    assert len(trained) == 2 * 4
    assert "passes on only" not in capsys.readouterr().err
    compare(tuned=first[1], optimizer=partial(torch.optim.SGD, momentum=0.5))
    assert capsys.readouterr().err.count("optimizer.momentum was 0 and is now 0.5") == 1


def test_values_of_the_optimizer_schedule_and_batch_size_are_exact():
    schedule = TorchSchedule(partial(torch.optim.lr_scheduler.StepLR, step_size=9), every="step")
    over = {
        "optimizer.momentum": [0.123456789],
        "optimizer.weight_decay": [0],  # It is the default, which a saved run omits.
        "schedule.factory.step_size": [1],
        "problem.batch_size": [2],
    }
    one = {"methods": [AsyncSGD()], "varying": None, "schedule": schedule}
    earlier = compare(**one, rates=[0.01], over=over, tuning_seeds=[7], directory="earlier")
    decayed = partial(torch.optim.SGD, lr=1, weight_decay=0.5)
    assert models(compare(**one, tuned="earlier", optimizer=decayed)) == models(earlier)


def test_the_optimizer_can_be_a_function(capsys):
    one = {"methods": [AsyncSGD()], "optimizer": lambda params, lr: torch.optim.Adam(params, lr)}
    earlier = compare(**one, rates=[0.02], tuning_seeds=[7], directory="earlier")
    assert models(compare(**one, tuned="earlier")) == models(earlier)
    assert "passes on only" not in capsys.readouterr().err
    one["optimizer"] = lambda params, lr: torch.optim.SGD(params, lr)
    for source in (earlier, "earlier"):
        compare(**one, tuned=source)
        assert "other code: a lambda of the optimizer was changed;" in capsys.readouterr().err


def test_a_notice_lists_each_change_on_which_the_selection_depends(capsys):
    search = {"rates": [0.02], "tuning_seeds": [7]}
    earlier = compare(methods={"a": DPSGD(), "b": LocalSGD(local_steps=1)}, varying=None, **search)
    methods = {"a": AsyncSGD(), "b": LocalSGD(local_steps=2)}
    compare(methods=methods, varying=None, tuned=earlier, delay=2, clip_norm=1.0)
    (notice,) = (line for line in capsys.readouterr().err.splitlines() if "passes on" in line)
    assert notice.partition("selected: ")[2].split("; ") == [
        "method was DPSGD and is now AsyncSGD in the row a",
        "delay was 0 and is now 2",
        "clip_norm was null and is now 1",
        "method.local_steps was 1 and is now 2 in the row b",
    ]


def test_a_new_directory_reads_resumes_and_grows_without_the_earlier_one(first, trained):
    shutil.copytree(first[1], "earlier")
    varying = {"delay": [1], "cluster.bandwidth": [1e3, 1e8]}
    new = {"varying": varying, "budget": Budget(samples=64), "directory": "new"}
    assert compare(**new, tuned="earlier", progress=interrupt_after(0)).interrupted
    shutil.rmtree("earlier")
    result = compare(**new, tuned="new", seeds=range(3))
    assert len(trained) == 4 * 3
    saved = offbeat.compare_runs("new")
    assert (saved.table(), saved.answer) == (result.table(), result.answer)
    assert "at these learning rates" in result.answer
    for text in (result.table().note, rankings("new")[0].training):
        assert "The tuned values come from an earlier comparison." in text
    lines = offbeat.effect("new", "method").to_dataframe()
    assert list(lines.columns[:2]) == ["cluster.bandwidth", "method"]
    assert lines.estimate.notna().sum() == 2


def test_rows_can_stop_at_a_loss_which_the_default_target_does_not_rank():
    options = {"problem": None, "methods": [AsyncSGD()], "varying": None, "evaluate_every": 4000}
    earlier = compare(**options, rates=[0.3], tuning_seeds=[7])
    result = compare(**options, tuned=earlier, budget=Budget(epochs=30, train_loss=0.08))
    (run,) = result.runs["AsyncSGD"]
    assert run.stop == "train_loss"
    assert run.metrics[-1].accuracy > 0.93
    assert "93%" not in str(result)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"methods": [AsyncSGD()]}, "no selection for AsyncSGD, delay 0; .* LocalSGD, delay 0; "),
        ({"varying": None}, "no selection for LocalSGD;"),
        ({"varying": {"delay": [2]}}, "no selection for LocalSGD, delay 2"),
        ({"methods": {"DPSGD": AsyncSGD()}}, "lacks the setting method.topology"),
        ({"optimizer": torch.optim.Adam}, "optimizer SGD, but now has Adam"),
        ({"varying": {"delay": [0], "method.local_steps": [1, 4]}}, "cannot vary method.local_"),
        ({"budget": Budget(epochs=1, accuracy=0.5)}, "budget.accuracy is 0.5"),
        ({"rates": [0.1]}, "rates does not apply with tuned"),
        ({"over": OVER}, "over does not apply"),
        ({"tune": "race"}, "tune does not apply"),
        ({"extend": 0}, "extend does not apply"),
        ({"tune_for": "time"}, "tune_for does not apply"),
        ({"tuning_seeds": [7]}, "tuning_seeds does not apply"),
        ({"tuned": {"LocalSGD": 0.1}}, "tuned has the type dict"),
        ({"tuned": "missing"}, "missing, which has no comparison"),
    ],
)
def test_a_call_that_cannot_take_the_values_is_refused(first, changes, message, trained):
    with pytest.raises(ValueError, match=message):
        compare(**{"tuned": first[0]} | changes)
    assert not trained


def test_a_row_needs_exactly_one_match_with_a_selection(first):
    result, _ = first
    with pytest.raises(ValueError, match="no row of tuned has a selection"):
        compare(tuned=compare(tune="none"))
    with pytest.raises(ValueError, match="2 rows of tuned match LocalSGD, delay 0"):
        compare(tuned=replace(result, entries=2 * result.entries))


def test_refusals_name_tuned():
    same = {"rates": [0.0123456789], "over": OVER}
    for changes in ({"budget": Budget(samples=64, train_loss=0.1)}, {"rates": {"LocalSGD": 0.1}}):
        with pytest.raises(ValueError, match="tuned="):
            compare(**same | changes)


def test_a_refusal_names_tuned_after_an_edit_of_the_code_but_not_of_the_data():
    def call(loss, scale):
        data = TensorDataset(scale * torch.eye(8), torch.ones(8, 1))
        splits = {"train": data, "validation": data, "test": data}
        model = partial(torch.nn.Linear, 8, 1)
        problem = Supervised(model_factory=model, loss_function=loss, batch_size=4, **splits)
        options = {"methods": [AsyncSGD()], "varying": None, "rates": [0.1], "tuning_seeds": [7]}
        compare(problem=problem, directory="out", **options)

    losses = [lambda x, y: (x - y).abs().mean(), lambda x, y: (x - y).square().mean()]
    call(losses[0], 1)
    with pytest.raises(ValueError, match=r'from before .* compare_runs.* add tuned="out".* old'):
        call(losses[1], 1)
    with pytest.raises(ValueError, match=r"from before .*; choose another directory$"):
        call(losses[0], 2)


def test_the_command_takes_the_earlier_directory(capsys, monkeypatch):
    monkeypatch.setattr("offbeat.cli.commands.compare._write_report", lambda *_: None)
    line = "compare SGD --seeds 0 --workers 1 --jobs 1 --evaluate_every 64 --budget.samples"
    assert main(f"{line} 32 --rates 0.07 --tuning_seeds 7 --out a".split()) == 0
    assert main(f"{line} 64 --tuned a --out b".split()) == 0
    assert "come from an earlier comparison" in capsys.readouterr().out
    assert offbeat.load_run("b/SGD").description.learning_rate == 0.07
    assert main(["compare", "--tuned", "a"]) == 2
    assert "list the methods" in capsys.readouterr().err
