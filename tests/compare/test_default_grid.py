"""Without `rates`, the grid starts around the optimizer's learning rate and grows."""

import math
import statistics
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import CyclicLR, OneCycleLR, StepLR
from torch.utils.data import TensorDataset

from offbeat import Budget, Cluster, compare_methods
from offbeat.cli import main
from offbeat.compare import HALF_DECADES
from offbeat.compare.grids import Grids
from offbeat.compare.tuning.race import as_race
from offbeat.compare.tuning.search import best_rate, default_rates, score_rate
from offbeat.methods import AsyncSGD, LocalSGD
from offbeat.problems import Supervised
from offbeat.results.rows.entries import Trial
from offbeat.schedule import TorchSchedule
from offbeat.testing import small_experiment
from offbeat.training.schedulers import overrides_learning_rate
from offbeat.util.progress import Counter

WIDE = [float(f"{digit}e{power}") for power in range(-7, 2) for digit in (1, 3)]
X = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))


def regression(scale=1.0, loss=F.mse_loss):
    data = TensorDataset(scale * X, X.sum(1, keepdim=True))
    return Supervised(
        model_factory=partial(nn.Linear, 4, 1),
        train=data,
        validation=data,
        test=data,
        loss_function=loss,
        batch_size=8,
    )


def tuned(problem, methods=None, **options):
    settings = {
        "cluster": Cluster(workers=2),
        "budget": Budget(samples=160),
        "evaluate_every": 80,
        "seeds": [0],
        "tune": "grid",
    }
    settings["target"] = "loss"
    return compare_methods(methods or [AsyncSGD()], problem, **settings | options)


def tried(entry):
    return sorted({trial.rate for trial in entry.trials})


def half_decades(entry):
    return [rate for rate in tried(entry) if rate in WIDE]


def searched(search, result, seeds=(0,)):
    """Run a search on a function from a learning rate to a trial's fields. Return its rounds."""
    rounds = []
    for proposals in search.rounds():
        rounds.append([values["rate"] for values in proposals])
        for values in proposals:
            rate = values["rate"]
            trials = [
                Trial(label="", rate=rate, seed=seed, **result(rate))
                for seed in search.next_seeds(values, seeds)
            ]
            search.trials += trials
            search.scores.append((values, score_rate(trials)))
    return rounds


def default_search(rates):
    grids = Grids(tune="grid", rates_of={"": rates}, extend=8, is_default=True, untunable={})
    return grids.searches({"": {}}, trials=1, seed=0)[""]


@pytest.mark.parametrize(
    ("optimizer", "lowest"),
    [
        (partial(SGD, lr=0.1), 0.01),
        (partial(SGD, lr=0.001), 1e-4),
        (partial(SGD, momentum=0.9), 0.01),
        (Adam, 1e-4),
        (partial(Adam, lr=5e-4), 3e-5),
        (partial(Adam, lr=6e-4), 1e-4),
        (partial(Adam, lr=1.75e-4), 3e-5),
        (partial(Adam, lr=0), 0.01),
        (lambda params, lr: Adam(params, lr), 0.01),
    ],
)
def test_the_grid_starts_two_half_decades_below_the_optimizers_rate(optimizer, lowest):
    experiment = small_experiment(AsyncSGD(), optimizer=optimizer)
    grid = default_rates(experiment, "grid")
    assert list(grid) == WIDE[WIDE.index(lowest) :][:6]
    sampled = default_rates(experiment, "optuna")
    assert (sampled[0], sampled[-1]) == (lowest, HALF_DECADES[-1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "scale"), [(partial(Adam, lr=1e-4), 1), (partial(SGD, lr=0.1), 100)]
)
def test_the_default_selects_the_same_rate_as_a_wide_grid(optimizer, scale):
    result = tuned(regression(scale), optimizer=optimizer, tuning_seeds=[1000])
    (entry,), (wide,) = (
        result.entries,
        tuned(regression(scale), optimizer=optimizer, rates=WIDE, tuning_seeds=[1000]).entries,
    )
    assert best_rate(trial for trial in entry.trials if trial.rate in WIDE) == wide.rate
    assert wide.rate not in result.rates
    assert not entry.at_edge
    assert half_decades(entry) == WIDE[WIDE.index(tried(entry)[0]) :][: len(tried(entry)) - 4]


def test_the_grid_crosses_a_plateau_on_which_noise_selects_an_inner_rate():
    def result(rate):
        loss = {0.3: 0.5, 1.0: 0.2, 3.0: 0.9}.get(rate, 1.39)
        return {"loss": loss, "accuracy": 1.5 - loss + (0.01 if rate == WIDE[6] else 0)}

    search = default_search(WIDE[4:10])
    searched(search, result)
    assert (best_rate(search.trials), tried(search)[-1]) == (1.0, 3.0)


def test_the_grid_descends_if_no_rate_trains_and_chance_selects_an_inner_one():
    def result(rate):
        loss = {0.03: 0.6, 0.1: 0.2}.get(rate, 2.3)
        return {"loss": loss, "accuracy": 1 - loss / 2.5 + (0.01 if rate == 10 else 0)}

    search = default_search([1.0, 3.0, 10.0, 30.0, 100.0, 300.0])
    searched(search, result)
    assert best_rate(search.trials) == 0.1


@pytest.mark.parametrize("is_race", [False, True])
def test_the_grid_ends_with_two_rounds_of_midpoints(is_race):
    search, seeds = default_search(list(HALF_DECADES)), [0, 1, 2]
    search = as_race(search, 3) if is_race else search
    rounds = searched(search, lambda rate: {"loss": 0.1 + math.log(rate / 0.21) ** 2}, seeds)
    assert tried(search) == sorted([*HALF_DECADES, 0.17, 0.55, 0.13, 0.23])
    assert best_rate(search.trials) == 0.23
    assert [trial.seed for trial in search.trials if trial.rate == 0.23] == seeds
    assert is_race or (rounds[1:], len(search.trials)) == ([[0.17, 0.55], [0.13, 0.23]], 30)
    assert len(search.trials) == search.planned_trials(3) == (14 if is_race else 30)


@pytest.mark.parametrize(
    ("search", "count"), [({}, 3), ({"rates": [0.1]}, 4), ({"tune": "optuna", "trials": 1}, 4)]
)
def test_only_the_default_grid_has_three_tuning_seeds_for_more_final_seeds(search, count):
    result = tuned(regression(), seeds=range(4), budget=Budget(samples=16), **search)
    assert len({trial.seed for trial in result.entries[0].trials}) == count


def test_the_grid_grows_downward_while_its_lowest_rate_raises_the_loss():
    def classifier():
        layer = nn.Linear(4, 2, bias=False)
        nn.init.zeros_(layer.weight)
        return layer

    # Accuracy does not depend on the scale of the weights, so it cannot show that a rate is high.
    data = TensorDataset(100 * (X + 3), (X[:, 0] > 0).long())
    problem = replace(regression(loss=F.cross_entropy), model_factory=classifier)
    problem = replace(problem, train=data, validation=data, test=data)
    (entry,) = tuned(problem, target=None).entries
    lowest = [trial.loss for trial in entry.trials if trial.rate == tried(entry)[0]]
    assert statistics.median(lowest) < entry.runs[0].metrics[0].loss
    assert tried(entry)[0] < 1e-4


@pytest.mark.slow
def test_a_row_whose_scheduler_overrides_the_rate_tries_only_its_own():
    one_cycle = partial(OneCycleLR, max_lr=0.1, total_steps=10, cycle_momentum=False)
    factories = one_cycle, partial(StepLR, step_size=5)
    result = tuned(
        regression(),
        varying={"schedule": [TorchSchedule(each, every="step") for each in factories]},
        over={"optimizer.weight_decay": [0, 0.1]},
        extend=0,
    )
    fixed, stepped = result.entries
    assert (tried(fixed), len(fixed.trials), fixed.at_edge) == ([0.1], 6, False)
    assert half_decades(stepped) == list(HALF_DECADES)
    for text in (result.answer, result.table().note, " ".join(result.remarks)):
        assert "not tuned in 1 of 2 rows; a scheduler such as OneCycleLR" in text
        assert "max_lr" in text


class ConstantWarmup(StepLR):
    def get_lr(self):
        return [1e-5] if self.last_epoch < 100 else self.base_lrs


@pytest.mark.parametrize(
    ("factory", "overrides"),
    [
        (lambda o: OneCycleLR(o, 0.1, total_steps=9), True),
        (lambda o: OneCycleLR(o, min(0.1, o.defaults["lr"]), total_steps=9), False),
        (lambda o: CyclicLR(o, 0.01, 0.1), True),
        (lambda o: CyclicLR(o, 0, o.defaults["lr"]), False),
        (lambda o: ConstantWarmup(o, 1), False),
    ],
)
def test_only_a_cycle_with_fixed_bounds_overrides_the_rate(factory, overrides):
    assert overrides_learning_rate(TorchSchedule(factory, every="step")) is overrides


def test_optuna_keeps_its_trials_if_the_scheduler_overrides_the_rate():
    cycle = TorchSchedule(partial(CyclicLR, base_lr=0, max_lr=1, cycle_momentum=False), "step")
    search = {"over": {"schedule.factory.max_lr": [0.1, 0.2, 0.3]}, "tune": "optuna", "trials": 2}
    (entry,) = tuned(regression(), schedule=cycle, budget=Budget(samples=16), **search).entries
    assert (tried(entry), len(entry.trials)) == ([0.1], 2 * 3)


def test_extend_limits_the_growth_and_an_exception_prevents_it():
    def broken(outputs, targets):
        raise KeyError("broken")

    counter = Counter(None, 0, "run", log=False)
    (entry,) = tuned(regression(100), extend=1, progress=counter).entries
    assert tried(entry) == [0.003, *HALF_DECADES]
    assert counter.total == len(entry.trials) + len(entry.runs), (
        "the progress bar counts the added runs"
    )
    assert tried(tuned(regression(loss=broken)).entries[0]) == list(HALF_DECADES)


@pytest.mark.slow
def test_each_row_has_its_own_grid_and_finer_grids_grow_by_half_decades():
    result = tuned(
        regression(),
        [AsyncSGD(), LocalSGD()],
        varying={"optimizer": [partial(Adam, lr=1e-5), SGD]},
        over={"method.local_steps": [1, 2]},
        extend=2,
        tuning_seeds=[1000],
    )
    assert list(result.rates) == [*WIDE[2:8], *HALF_DECADES]
    finer, _, coarse, _ = map(tried, result.entries)
    assert coarse == [*WIDE[:9], 0.0017, 0.0023, 0.003]
    assert (len(finer), finer[0], finer[-5:]) == (18, 1e-7, [3e-4, 1e-3, 0.0017, 0.0023, 3e-3])


def test_a_directory_resumes_a_grown_grid(tmp_path):
    first = tuned(regression(100), directory=tmp_path)
    saved = {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*.json")}
    assert tuned(regression(100), directory=tmp_path).table() == first.table()
    assert saved == {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*.json")}


def test_the_table_shows_a_failure_at_every_rate():
    result = tuned(regression(), rates=[1e9, 1e10])
    assert "failed at every learning rate" in result.table(["loss", "seconds_to_target"]).note
    assert result.answer == "No method has a result."
    untuned = tuned(regression(), optimizer=partial(SGD, lr=1e9), tune="none")
    assert untuned.table(["loss", "seconds_to_target"]).rows == [["AsyncSGD", "diverged"]]


@pytest.mark.parametrize("rates", [[], ["--rates", "0.1"]])
def test_the_command_ignores_the_optimizers_rate_only_with_rates(
    rates, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr("offbeat.cli.commands.compare._write_report", lambda *_: None)
    line = "compare SGD --workers 1 --budget.samples 32 --optimizer.lr 0.01 --extend 0 --seeds 0"
    line += " --jobs 1"
    assert main([*line.split(), *rates, "--out", str(tmp_path / "out")]) == 0
    printed = capsys.readouterr()
    assert ("--optimizer.lr has no effect" in printed.err) == bool(rates)
    assert ("SGD,0.003," in (tmp_path / "out/grid.csv").read_text()) != bool(rates)
    assert "SGD ends at test accuracy" in printed.out


def test_a_rate_that_no_parameter_uses_gets_a_note_instead_of_advice_to_extend():
    def fixed(parameters, lr=0.1):
        return SGD([{"params": parameters, "lr": 0.05}], lr=lr)

    for optimizer in (fixed, SGD):
        result = tuned(regression(), optimizer=optimizer, rates=[0.001, 0.01], seeds=[0])
        remarks = " ".join(result.remarks)
        assert ("the learning rate had no effect" in remarks) == (optimizer is fixed)
        assert ("raise extend" in remarks) == result.entries[0].at_edge == (optimizer is SGD)
