"""Later calls in a comparison's directory equal fresh ones, and never repeat or lose a run."""

import dataclasses
import random
import re
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.utils.data import TensorDataset

import offbeat
from offbeat import Budget, Cluster
from offbeat.grid import tasks
from offbeat.methods import SGD, AllReduceSGD, AsyncSGD, LocalSGD
from offbeat.problems import LeastSquares
from offbeat.results.reading.rankings import rankings
from tests.support.comparisons import interrupt_after, models
from tests.support.comparisons import trained as trained
from tests.support.failures import raised
from tests.support.projects import command
from tests.support.projects import project as project

SHARED = {
    "methods": [AsyncSGD()],
    "problem": LeastSquares(dimension=2, batch_size=4),
    "cluster": Cluster(workers=2),
    "budget": Budget(samples=16),
    "evaluate_every": 16,
    "rates": [0.01, 0.1],
    "plain": True,
    "directory": "out",
    "seeds": [0],
}


def compare(**changes):
    return offbeat.compare_methods(**SHARED | changes)


def files(pattern="**/*.*", directory="out"):
    found = (path for path in Path(directory).glob(pattern) if path.is_file())
    return {path.relative_to(directory): path.read_bytes() for path in found}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_any_sequence_of_calls_equals_fresh_ones_and_trains_nothing_twice(seed, trained):
    rng = random.Random(seed)

    def some(values):
        return rng.sample(values, rng.randint(1, 2))

    def draw():
        methods = some([AsyncSGD(), AllReduceSGD(), LocalSGD(local_steps=2)])
        return {
            "methods": dict(zip(rng.sample("abc", 2), methods, strict=False)),
            "seeds": some([0, 1, 2]),
            "varying": rng.choice([None, {"delay": some([0, 1])}]),
            "budget": Budget(samples=rng.choice([16, 32])),
            "tune": rng.choice(["race", "grid"]),
            "rates": [0.01, *some([0.003, 0.03, 0.1])],
            "target": rng.choice(["loss=0.5", "loss=99"]),
            "tune_for": rng.choice(["final", "time"]),
        }

    call = draw() | {"tuning_seeds": [7]}
    for step in range(7):
        call |= rng.sample(list(draw().items()), 3)
        progress = interrupt_after(rng.randrange(8)) if step % 3 == 1 else None
        result = compare(**call, progress=progress)
        count = len(trained)
        expected = models(compare(**call, directory=f"fresh-{step}"))
        del trained[count:]
        assert models(result).items() <= expected.items()
        if result.runs:
            assert models(offbeat.compare_runs("out")) == models(result)
        if not result.interrupted:
            assert models(result) == expected
            assert files("*.csv") == files("*.csv", f"fresh-{step}")
        assert len(set(trained)) == len(trained)


def test_bad_input_is_refused_before_anything_is_written():
    compare(tuning_seeds=[7])
    before = files()
    for change, message in [
        ({"methods": {"a b": LocalSGD(), "a-b": AsyncSGD()}}, "already in use"),
        ({"methods": {"displaced": AsyncSGD()}}, "already in use"),
        ({"seeds": 5}, "seeds is 5; list"),
        ({"varying": {("delay", "clip_norm"): [(0, 1)]}}, "use run_sweep"),
        ({"over": {("optimizer.momentum", "optimizer.dampening"): [(0, 0)]}}, "use run_sweep"),
        ({"seeds": [7]}, "seed 7 is in both"),
        *(({"tuning_seeds": bad}, "list distinct") for bad in (3, [], [7, 7], [-1])),
        ({"tuning_seeds": "7"}, "is the text '7'; pass a list of numbers"),
        ({"tuning_seeds": [0.5]}, "tuning_seeds is 0.5; pass an integer"),
        ({"checkpoint": 0}, "must be positive"),
        ({"checkpoint": "60"}, "a number of seconds"),
        ({"directory": "."}, "not empty"),
    ]:
        with pytest.raises(ValueError, match=message):
            compare(**change)
    assert files() == before


def test_rows_that_swap_or_share_their_methods_keep_the_right_runs(trained):
    one, other = AsyncSGD(), LocalSGD(local_steps=2)
    first = list(models(compare(methods={"a": one, "b": other})).values())
    trained.clear()
    for methods in ({"a": other, "b": one}, {"A": one, "a seed 0": one, "b": other}, {"c": other}):
        expected = [first[method is other] for method in methods.values()]
        for result in (compare(methods=methods), offbeat.compare_runs("out")):
            assert list(result.runs) == list(methods)
            assert list(models(result).values()) == expected
    assert not trained


@pytest.mark.parametrize(
    ("varying", "search"),
    [
        ({"cluster.workers": [4, 2]}, {"one_machine": True}),
        ({"problem.batch_size": [2, 4]}, {"tune": "none", "rates": None}),
        ({"method.local_steps": [1, 2]}, {"over": {"optimizer.momentum": [0, 0.5]}}),
    ],
)
def test_a_comparison_gains_a_setting_and_the_first_call_repeats(varying, search, trained):
    call = partial(compare, methods={"mine": LocalSGD(local_steps=2)}, **search)
    first = call()
    grown = call(varying=varying)
    saved = str(offbeat.compare_runs("out"))
    assert str(call()) == str(first)
    assert len(offbeat.compare_runs("out").entries) == len(first.entries)
    count = len(trained)
    trained.clear()
    fresh = call(varying=varying, directory="fresh")
    assert len(trained) == count
    assert (str(grown), list(grown.runs)) == (str(fresh), list(fresh.runs))
    assert saved == str(offbeat.compare_runs("fresh"))


def test_a_comparison_with_tuned_values_gains_and_loses_a_setting(trained):
    compare(directory="tuning")
    call = partial(compare, rates=None, tuned="tuning")
    call()
    trained.clear()
    call(varying={"cluster.workers": [2, 4]})
    call(varying={"cluster.workers": [2, 4]}, tuned="out")
    assert len(trained) == 1
    call(varying={"cluster.workers": [2, 4]}, directory="both")
    trained.clear()
    [entry] = call(directory="both").entries
    assert not trained
    assert offbeat.compare_runs("both").entries[0].runs[0].metrics[-1].loss == (
        entry.runs[0].metrics[-1].loss
    )


def test_other_rates_do_not_hide_an_edited_optimizer():
    def with_momentum(momentum):
        return lambda params, lr: torch.optim.SGD(params, lr=lr, momentum=momentum)

    for rates in ([0.01], [0.001, 0.01]):
        compare(optimizer=with_momentum(0.5), rates=rates, tuning_seeds=[7])
    with pytest.raises(ValueError, match="from before"):
        compare(optimizer=with_momentum(0.9), rates=[0.0001, 0.01])


def test_a_directory_keeps_its_tuning_and_says_how_to_repeat_it(trained, capsys):
    optuna = {"tune": "optuna", "trials": 2}
    first = compare(**optuna)
    assert "elsewhere" not in capsys.readouterr().err
    trained.clear()
    grown = compare(**optuna, seeds=[2, 0])
    assert (len(trained), grown.entries[0].rate) == (1, first.entries[0].rate)
    notice = capsys.readouterr().err
    assert notice.count("tuning_seeds=[1000, 1001, 1002]") == notice.count("list 0 first") == 1
    again = compare(**optuna, seeds=[0, 2], tuning_seeds=range(1000, 1003), directory=None)
    assert models(again) == models(grown)


@pytest.mark.parametrize("tune", ["grid", "race", "optuna"])
def test_the_note_on_the_edge_names_extend_only_where_it_works(tune):
    result = compare(tune=tune, trials=1, tuning_seeds=[7], directory=None)
    at_edge = dataclasses.replace(result.entries[0], at_edge=True)
    remarks = dataclasses.replace(result, entries=[at_edge]).remarks
    (note,) = (text for text in remarks if "at the edge" in text)
    assert ("raise extend" in note) == (tune != "optuna")


def test_another_optimizer_brings_its_own_default_grid(trained):
    options = {"rates": None, "extend": 0, "tuning_seeds": [7]}
    optimizers = [partial(torch.optim.Adam, lr=0.001), partial(torch.optim.SGD, lr=0.1)]
    compare(**options, varying={"optimizer": optimizers[1:]})
    grown = compare(**options, varying={"optimizer": optimizers})
    assert grown.rates[0] == 0.0003
    assert len(trained) == sum(len(entry.trials) + 1 for entry in grown.entries)


def test_an_interrupted_first_call_has_no_effect_yet():
    options = {"rates": None, "extend": 0, "progress": interrupt_after(0)}
    unfinished = compare(**options, methods=[AsyncSGD(), LocalSGD()])
    with pytest.raises(ValueError, match="no run has a result; finish"):
        offbeat.effect(unfinished, "method")


LOW_RATES = {"rates": [1e-4, 1e-3], "seeds": [0, 1], "tuning_seeds": [7]}


def assert_every_reader_says_unfinished():
    read = offbeat.compare_runs("out")
    assert str(read.remarks).count("unfinished") == 1
    for source in ("out", read):
        assert "unfinished" in offbeat.compare_runs(source).answer
        assert "unfinished" in rankings(source)[0].table.table().note


def test_a_call_can_be_read_at_every_moment_and_ranks_no_row_that_is_being_tuned(capsys):
    first = models(compare(**LOW_RATES))
    seen = []

    def read(_):
        result = offbeat.compare_runs("out")
        seen.append(len(models(result)))
        assert models(result).items() >= first.items()
        if seen[-1] < 4:
            assert_every_reader_says_unfinished()
            assert f"it has {seen[-1]} of 4 runs" in result.answer
        if seen[-1] == 2:
            assert list(result.runs) == ["AsyncSGD"]
            assert "new" not in result.answer.partition("unfinished")[0]
        else:
            assert [(e.label, len(e.trials)) for e in result.entries] == [
                ("AsyncSGD", 2),
                ("new", 2),
            ]

    # The second row had these names in the meantime.
    compare(**LOW_RATES, methods={"new": LocalSGD()}, budget=Budget(samples=32))
    capsys.readouterr()
    compare(**LOW_RATES, methods={"AsyncSGD": AsyncSGD(), "new": AllReduceSGD()}, progress=read)
    assert sorted(set(seen)) == [2, 3, 4]
    cost = "compare: 4 runs saved, 4 to train (since the last call, budget.samples was 32 and is"
    assert cost in capsys.readouterr().err
    assert not offbeat.compare_runs("out").notes
    shutil.rmtree("out/new-seed-1")
    assert_every_reader_says_unfinished()
    assert "it has 3 of 4 runs" in str(offbeat.analyze("out", measures="eigenvalues"))


@pytest.mark.parametrize("search", [{}, {"tune": "walk"}, {"early_stopping": True}])
def test_a_call_trains_no_more_runs_than_it_has_said(search, trained, capsys):
    compare(rates=None, optimizer=partial(torch.optim.SGD, lr=1e-6), extend=2, **search)
    said = re.search(
        r"0 runs saved, about (\d+) to train, and at most (\d+)", capsys.readouterr().err
    )
    assert int(said[1]) / 2 < len(trained) <= int(said[2])


def raise_in(patch, applies):
    """Make the runs of some experiments end with an exception."""
    simulate = tasks.simulate_group

    def failing(experiments, **options):
        runs = simulate(experiments, **options)
        return [
            dataclasses.replace(run, error=raised("RuntimeError: busy"))
            if applies(run.experiment)
            else run
            for run in runs
        ]

    patch.setattr(tasks, "simulate_group", failing)


def test_trials_that_raised_are_in_the_tables_and_train_again(monkeypatch):
    with monkeypatch.context() as patch:
        raise_in(patch, lambda experiment: experiment.optimizer.keywords["lr"] == 1e-3)
        result = compare(**LOW_RATES)
    (table,) = offbeat.export_results("out", "latex", "paper")
    for text in (result.table().note, table.read_text()):
        assert "AsyncSGD: 1 of 2 trials raised an exception" in text
        assert text.count("Optimizer: SGD. Batch size per worker: 4. Schedule: Constant.") == 1
    assert compare(**LOW_RATES).entries[0].rate == 1e-3


def test_files_of_the_user_are_never_deleted(trained):
    def mine(name):
        Path("out", name).mkdir(exist_ok=True)
        Path("out", name, "notes.txt").write_text(name)

    compare(tuning_seeds=[7])
    mine("AsyncSGD")
    mine("AsyncSGD-seed-1")
    for seeds in ([0, 1], [1], [0]):
        assert models(compare(seeds=seeds)) == models(offbeat.compare_runs("out"))
    assert len(trained) == 2 + 2
    assert files("**/notes.txt") == {
        Path("AsyncSGD/notes.txt"): b"AsyncSGD",
        Path("earlier/1/AsyncSGD-seed-1/notes.txt"): b"AsyncSGD-seed-1",
    }


def test_a_final_run_that_was_trained_further_is_not_taken_for_the_original(trained):
    first = compare(tuning_seeds=[7])
    longer = dataclasses.replace(first.tuned_experiment(), budget=Budget(samples=32))
    offbeat.simulate(longer, directory="out/AsyncSGD")
    assert models(compare()) == models(first)
    assert offbeat.load_run("out/displaced/AsyncSGD-1").metrics[-1].samples == 32


def test_a_longer_budget_takes_the_tuning_of_its_own_directory(trained):
    first = compare(tuning_seeds=[7])
    for _ in range(2):
        longer = compare(rates=None, tuned="out", budget=Budget(samples=32))
    assert longer.entries[0].rate == first.entries[0].rate
    assert models(compare()) == models(first)
    assert len(trained) == 3 + 1


def test_a_new_method_that_only_raised_can_be_corrected_but_not_one_with_results():
    def mine(divisor):
        @dataclasses.dataclass(frozen=True, kw_only=True)
        class Mine(AsyncSGD):
            async def serve(self, node):
                assert 1 / divisor
                await super().serve(node)

        return [AsyncSGD(), Mine()]

    compare(tuning_seeds=[7])
    assert "ZeroDivisionError" in compare(methods=mine(0)).entries[1].error
    assert len(compare(methods=mine(1)).runs) == 2
    compare()
    with pytest.raises(ValueError, match="from before the code or data of its method changed"):
        compare(methods=mine(2))


def test_the_shell_trains_the_row_of_an_edited_cluster_file_again(project, monkeypatch, capsys):
    monkeypatch.setattr("offbeat.cli.commands.compare._write_report", lambda *_: None)
    line = "compare SGD --rates 0.1 --tuning_seeds 7 --varying cluster=a.yaml,b.yaml"
    Path("a.yaml").write_text("latency: 0.1")
    Path("b.yaml").write_text("latency: 0.2")
    assert command(line) == 0
    assert {path.name[-6:] for path in Path("out/trials").iterdir()} == {"seed=7"}
    Path("b.yaml").write_text("latency: 0.3")
    assert command(line) == 0
    assert "4 runs saved, 4 to train" in capsys.readouterr().err


def test_a_tuned_experiment_starts_a_sweep():
    options = {"over": {"optimizer.momentum": [0.5]}, "tuning_seeds": [7], "directory": None}
    baseline = compare(**options)
    tuned = baseline.tuned_experiment()
    (run,) = offbeat.run_sweep(LocalSGD(), tuned, {"seed": [0]}).runs
    assert run.experiment.optimizer.keywords == {"lr": baseline.entries[0].rate, "momentum": 0.5}
    assert run.experiment.method == LocalSGD()
    both = compare(**options, one_machine=True)
    assert both.tuned_experiment("SGD (one machine)").method == SGD()
    with pytest.raises(ValueError, match="name is None; choose a row from 'AsyncSGD', "):
        both.tuned_experiment()


def test_a_directory_gives_the_tuned_experiment_and_the_advice_of_its_result():
    search = {"tune": "race", "tune_for": "final", "tuning_seeds": [7]}
    result = compare(**search, target="loss=99", seeds=[3, 1], plain=False)
    for source in (result, offbeat.compare_runs("out")):
        tuned = source.tuned_experiment()
        assert (tuned.seed, tuned.evaluator) == (3, "auto")
        assert "set tune_for to time" in source.answer


def test_real_runs_are_referred_to_a_sweep(project, capsys):
    with pytest.raises(TypeError, match=r"are simulated; .*tuned_experiment.*real=True"):
        compare(real=True)
    assert command("compare SGD --real") == 2
    assert "offbeat sweep --real" in capsys.readouterr().err


def local_optimizers():
    """Return new functions on each call, as a new process would define them."""

    def plain(params, lr=0.1):
        return torch.optim.SGD(params, lr)

    def with_momentum(momentum):
        return lambda params, lr=0.1: torch.optim.SGD(params, lr, momentum)

    return [plain, with_momentum(0.5), with_momentum(0.9)]


def adam(params, lr=0.1):
    return torch.optim.Adam(params, lr)


def test_varied_functions_find_their_own_runs_at_other_addresses(trained):
    first = compare(tune="none", varying={"optimizer": [adam, *local_optimizers()]})
    functions = [*local_optimizers()[::-1], adam]
    again = compare(tune="none", varying={"optimizer": functions})
    assert len(trained) == 4
    assert list(models(again).values()) == list(models(first).values())[::-1]
    assert Path("out/AsyncSGD,-optimizer-adam").is_dir()
    assert "0x" not in f"{again} {list(again.runs)}"
    assert "with optimizer adam" in " ".join(
        str(offbeat.effect(again, "optimizer", reference=adam)).split()
    )


def test_a_sweep_names_functions_as_a_comparison_does():
    settings = {name: SHARED[name] for name in ("cluster", "budget", "plain")}
    (row,) = offbeat.run_sweep(AsyncSGD(), SHARED["problem"], {"optimizer": [adam]}, **settings)
    assert row.cell == "optimizer=adam"


def test_tuned_experiment_takes_the_bare_name_of_a_varied_function():
    data, losses = TensorDataset(torch.ones(20, 2), torch.ones(20, 2)), torch.nn.functional
    problem = offbeat.problems.Supervised(
        model_factory=partial(torch.nn.Linear, 2, 2),
        train=data,
        test=data,
        loss_function=losses.mse_loss,
        batch_size=4,
    )
    varying = {"problem.loss_function": [losses.mse_loss, losses.l1_loss]}
    result = compare(problem=problem, varying=varying, rates=[0.1], directory=None)
    tuned = result.tuned_experiment("AsyncSGD, loss function l1_loss")
    assert tuned.problem.loss_function is losses.l1_loss


def test_an_untuned_comparison_gives_advice_on_learning_rates_that_works(tmp_path, capsys):
    small = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=16)}
    call = partial(offbeat.compare_methods, [AsyncSGD()], seeds=[0], directory=tmp_path, **small)
    call(tune="none", rates=[0.1, 0.3])
    assert "rates has no effect, since tune is none" in capsys.readouterr().err
    with pytest.raises(ValueError, match=r"run a sweep over optimizer\.lr in another directory"):
        call(varying={"optimizer.lr": [0.1, 0.3]})
