"""Subclasses without a `@dataclass` of their own train as written, and get a note."""

import itertools
import json
import threading
from dataclasses import dataclass, field, fields, is_dataclass
from functools import cached_property, partial
from typing import Any

import cloudpickle
import pytest
import torch

import offbeat
from offbeat import cluster, compression, methods, problems, schedule, topology
from offbeat.experiments.class_notes import with_class_notes
from offbeat.experiments.config import experiment_of
from offbeat.experiments.overrides import replaced
from offbeat.methods import DPSGD, AsyncSGD, LocalSGD
from offbeat.problems import LeastSquares, Split, Supervised
from offbeat.replicas.grouping import can_share
from offbeat.topology.neighborhood import neighbors
from offbeat.training.vmap import programs_of
from offbeat.util.plain_classes import rebuild

UNDECLARED = "has no @dataclass of its own"
SETTINGS = {
    "problem": LeastSquares(),
    "cluster": offbeat.Cluster(workers=4),
    "optimizer": partial(torch.optim.SGD, lr=0.01),
    "budget": offbeat.Budget(samples=320),
    "evaluate_every": 320,
}


def simulate(method, **settings):
    return offbeat.simulate(method, **SETTINGS | settings)


def notes_of(value):
    return with_class_notes([], value)


class Shrinking(LocalSGD):
    def __init__(self, gamma=1.0, **fields):
        super().__init__(**fields)
        self.gamma = gamma


class Logging(LocalSGD):
    def __init__(self, **fields):
        super().__init__(**fields)
        self.log, self.lock = [], threading.Lock()
        self.scale = torch.ones(2) / self.local_steps


class Wide(topology.Ring):
    def __init__(self, reach=1):
        super().__init__()
        self.reach = reach

    def out_neighbors(self, rank, size, round):
        return tuple(sorted({(rank + k) % size for k in range(-self.reach, self.reach + 1) if k}))

    in_neighbors = out_neighbors


class Scaled(LeastSquares):
    def __init__(self, scale=1.0, **fields):
        super().__init__(**fields)
        self.scale = scale

    def loss(self, outputs, targets):
        return self.scale * super().loss(outputs, targets)


def test_the_note_names_the_attributes_and_shows_the_declaration():
    (note,) = simulate(Shrinking(0.5)).notes
    assert "saved runs, sweeps and reports cannot tell apart the values of gamma" in note
    assert "@dataclass(frozen=True, kw_only=True) class Shrinking(LocalSGD): gamma: float" in note
    assert "node.state" in note


def test_state_that_training_leaves_on_self_gets_the_note():
    class Counting(offbeat.Method):
        synchronous = False

        async def step(self, node):
            node.apply(await node.gradient())
            self.last = node.rank

    assert "the values of last" in simulate(Counting()).notes[0]


def test_nested_parts_get_the_note_but_the_data_of_a_problem_does_not():
    class Slow(cluster.Constant):
        pass

    slow, problem = Slow(seconds=0.01), Scaled()
    slow.extra, problem.table, problem.tables = 1, torch.ones(2), {"a": torch.ones(2)}
    method = methods.SlowMo(inner=DPSGD(topology=Wide()))
    run = simulate(method, problem=problem, cluster=offbeat.Cluster(workers=4, computes={1: slow}))
    notes = [note for note in run.notes if UNDECLARED in note]
    assert [note.split()[0] for note in notes] == ["Wide", "Scaled", "Slow"]
    assert "the values of scale;" in notes[1]
    assert not any("node.state" in note for note in notes)


class Stepping(LocalSGD):
    pass


class RareMixin:
    local_steps = 2


class Annotated(LocalSGD):
    local_steps: int = 2


class Bare(LocalSGD):
    local_steps = 2


@dataclass(frozen=True, kw_only=True)
class Decorated(Stepping):
    local_steps = 2


class Mixed(RareMixin, LocalSGD):
    pass


class Inheriting(Bare):
    pass


@pytest.mark.parametrize("cls", [Annotated, Bare, Decorated, Mixed, Inheriting])
def test_a_setting_in_a_subclass_trains_and_is_saved(cls, tmp_path):
    run = simulate(cls(), directory=tmp_path)
    assert torch.equal(run.vector, simulate(LocalSGD(local_steps=2)).vector)
    assert run.notes == []
    assert offbeat.load_run(tmp_path).experiment.method == cls()
    assert replaced(cls(), {"local_steps": 8}).local_steps == 8


def test_every_kind_of_part_takes_the_settings_of_a_subclass():
    class Gentle(schedule.Steps):
        gamma = 0.5
        epochs = [1, 2]  # noqa: RUF012

    class Skewed(problems.Dirichlet):
        alpha = 0.01

    class Dense(topology.RandomRegular):
        degree = 6

    class Everyone(DPSGD):
        topology = field(default_factory=topology.Complete)

    class Constructed(Shrinking):
        local_steps = 2

    assert Gentle().in_samples(10, None).factor(20) == 0.25
    assert (Skewed().alpha, Dense().degree) == (0.01, 6)
    assert Everyone().topology == topology.Complete()
    assert (Constructed(0.5).gamma, Constructed(0.5).local_steps) == (0.5, 2)
    assert cloudpickle.loads(cloudpickle.dumps(Gentle))().gamma == 0.5


class Connected(DPSGD):
    topology = topology.Complete()


@dataclass(frozen=True, kw_only=True)
class Untyped(DPSGD):
    fallback: Any = topology.Complete()


@pytest.mark.filterwarnings("ignore::jsonargparse._deprecated.JsonargparseDeprecationWarning")
@pytest.mark.parametrize("method", [Connected(), Untyped()])
def test_a_saved_run_restores_an_object_in_a_setting_without_a_type(method, tmp_path):
    simulate(method, directory=tmp_path)
    restored = offbeat.load_run(tmp_path).experiment.method
    assert vars(restored) == vars(method)


def test_a_function_is_a_setting_of_a_problem_and_a_method_is_not():
    class Line(Supervised):
        model_factory = partial(torch.nn.Linear, 1, 1)
        loss_function = torch.nn.functional.l1_loss
        train = test = Split(torch.ones(64, 1), torch.ones(64, 1))
        batch_size = 4

        def optimum(self):
            return torch.tensor([1.0, 0.0])

    problem = Line()
    assert problem.loss_function is torch.nn.functional.l1_loss
    assert "optimum" not in vars(problem)
    assert simulate(AsyncSGD(), problem=problem).metrics[-1]["distance_to_optimum"] > 0


def test_declared_classes_caches_and_direct_subclasses_get_no_note():
    @dataclass(frozen=True, kw_only=True)
    class Declared(DPSGD):
        topology: object = field(default_factory=topology.Complete)

    class Cached(Declared):
        @cached_property
        def factor(self):
            return 0.5

    class Direct(schedule.Schedule):
        def factor(self, samples):
            return self.level

    declared, cached, direct = Declared(), Cached(), Direct()
    object.__setattr__(declared, "derived", 1)
    cached.row_cache = direct.level = cached.factor
    assert notes_of(declared) == notes_of(cached) == notes_of(direct) == []


@pytest.mark.slow
def test_attributes_that_built_in_classes_set_get_no_note(tmp_path):
    (edges := tmp_path / "edges.txt").write_text("0 1\n1 2\n")
    split = Split(torch.ones(8, 1), torch.ones(8, 1))
    arguments = {
        topology.EdgeList: {"path": str(edges)},
        methods.SlowMo: {"inner": DPSGD()},
        Supervised: {"model_factory": list, "train": split, "test": split, "batch_size": 2},
    }
    packages = (cluster, compression, methods, problems, schedule, topology)
    found = (getattr(package, name) for package in packages for name in dir(package))
    checked = 0
    for cls in (each for each in found if isinstance(each, type) and is_dataclass(each)):
        try:
            value = type("Mine", (cls,), {})(**arguments.get(cls, {}))
        except TypeError, ValueError:  # It is abstract, or needs arguments.
            assert cls not in arguments
            continue
        assert notes_of(value) == []
        copy = rebuild(value)
        assert all(getattr(copy, f.name) == getattr(value, f.name) for f in fields(value))
        checked += 1
    assert checked > 80


@pytest.mark.parametrize("call", ["simulate", "sweep", "compare"])
def test_a_call_says_so_once_even_if_it_reuses_runs_without_the_note(call, tmp_path, capsys):
    method, settings = Shrinking(0.5), SETTINGS | {"directory": tmp_path}
    train = {
        "simulate": partial(offbeat.simulate, method, resume=True),
        "sweep": partial(offbeat.run_sweep, method, over={"seed": [0, 1]}),
        "compare": partial(offbeat.compare_methods, [method], tune="none", seeds=[0, 1]),
    }[call]
    for attempt in range(3):
        train(**settings)
        assert capsys.readouterr().err.count(UNDECLARED) == 1
        if attempt == 1:  # Releases up to 0.15 saved no such note.
            for path in (*tmp_path.rglob("run.json"), *tmp_path.rglob("cell.json")):
                path.write_text(json.dumps(json.loads(path.read_text()) | {"notes": []}))


def test_a_rebuild_that_reproduces_the_settings_proceeds():
    used = Logging(local_steps=4)
    used.log.append(0)
    copy = replaced(used, {"local_steps": 2})
    assert (copy.log, copy.scale.tolist()) == ([], [0.5, 0.5])
    assert replaced(Shrinking(1), {"local_steps": 2}).local_steps == 2


class Tracking(LocalSGD):
    serial_numbers = itertools.count(1)

    def __init__(self, **fields):
        super().__init__(**fields)
        self.steps, self.best, self.history = 0, None, {"rank": []}
        self.number = next(self.serial_numbers)

    async def step(self, node):
        self.steps += 1
        self.best = self.last = node.parameters.clone()
        self.history["rank"].append(node.rank)
        await super().step(node)


def test_logs_start_over_and_a_notice_names_the_numbers_and_strings(capsys):
    simulate(used := Tracking())
    used.tag = "first"
    first, _ = (replaced(used, {"local_steps": steps}) for steps in (1, 2))
    assert (first.local_steps, first.steps, first.best, first.history) == (1, 0, None, {"rank": []})
    notice = f"copies of Tracking start over without steps={used.steps}, number, tag='first';"
    assert capsys.readouterr().err.count(notice) == 1


@pytest.mark.parametrize("start", [0.0, False, 1, "", {"a": 0}])
def test_an_attribute_that_starts_with_another_value_is_no_log(start):
    class Starting(LocalSGD):
        def __init__(self, **fields):
            super().__init__(**fields)
            self.gamma = start

    method = Starting()
    method.gamma = 5
    with pytest.raises(ValueError, match="would lose gamma"):
        rebuild(method, local_steps=2)


class Optional(LocalSGD):
    def __init__(self, clip=None, **fields):
        super().__init__(**fields)
        self.clip = clip


class Listed(LocalSGD):
    def __init__(self, values=(), **fields):
        super().__init__(**fields)
        self.milestones = list(values)


class Doubling(LocalSGD):
    def __init__(self, local_steps=1, **fields):
        super().__init__(local_steps=2 * local_steps, **fields)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (Shrinking(0.5), "would lose gamma"),
        (Shrinking(torch.ones(2)), "would lose gamma"),
        (Optional(2), "would lose clip"),
        (Listed([1, 2]), "would lose milestones"),
        (Doubling(), "would lose local_steps"),
        (type("Fixed", (LocalSGD,), {"__init__": lambda self: None})(), "cannot be constructed"),
    ],
)
def test_a_rebuild_that_would_lose_a_setting_is_refused(value, reason):
    with pytest.raises(ValueError, match=f"cannot set local_steps .* {reason}.*@dataclass"):
        offbeat.run_sweep(value, over={"method.local_steps": [1, 2]}, **SETTINGS)


def test_a_schedule_is_refused_only_if_it_would_lose_its_setting():
    class Clamped(schedule.Cosine):
        def __init__(self, level=1.0, **fields):
            super().__init__(**fields)
            self.level = level

    assert Clamped().in_samples(10, 100).total == 100
    with pytest.raises(ValueError, match="would lose level"):
        simulate(AsyncSGD(), schedule=Clamped(0.5))


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_graphs_with_other_attributes_share_no_weights(is_wrapped):
    for reach in (1, 2):
        graph = topology.MetropolisHastings(topology=Wide(reach)) if is_wrapped else Wide(reach)
        weights = neighbors(graph, 8, 0, 0).out
        assert list(weights.values()) == pytest.approx([1 / (2 * reach + 1)] * 2 * reach)


def test_only_experiments_with_the_same_object_are_replicas():
    def experiment(method, problem):
        settings = SETTINGS | {"problem": problem}
        return offbeat.Experiment(method=method, **settings)

    method, problem = DPSGD(topology=Wide(1)), Scaled(1.0)
    first = experiment(method, problem)
    assert can_share([first, experiment(DPSGD(topology=method.topology), problem)])
    assert not can_share([first, experiment(DPSGD(topology=Wide(2)), problem)])
    assert not can_share([first, experiment(method, Scaled(2.0))])


def test_problems_with_other_attributes_share_no_traced_gradients():
    problem = Scaled(1.0)
    assert programs_of(problem, 0) is programs_of(problem, 0)
    assert programs_of(problem, 0) is not programs_of(Scaled(2.0), 0)


def test_an_optimizer_may_be_a_callable_object(tmp_path):
    class Factory:
        def __call__(self, parameters, lr=0.1):
            return torch.optim.SGD(parameters, lr=lr)

    settings = SETTINGS | {"optimizer": Factory(), "directory": tmp_path}
    (row,) = offbeat.run_sweep(LocalSGD(), over={"optimizer.lr": [0.01]}, **settings)
    assert row.loss == pytest.approx(simulate(LocalSGD()).metrics[-1].loss)
    with pytest.raises(ValueError, match="Factory has no setting 'momentum'"):
        offbeat.run_sweep(LocalSGD(), over={"optimizer.momentum": [0.9]}, **settings)


@pytest.mark.slow
def test_a_plan_does_not_train_a_copy_that_lost_a_setting():
    machines = offbeat.Cluster(workers=2, parameters=1000)
    plan = partial(offbeat.plan, cluster=machines, step_seconds=0.1, min_workers=1)
    assert len(plan(methods=[Shrinking(0.5)]).rows) == 1
    with pytest.raises(ValueError, match="would lose gamma"):
        plan(methods=[Shrinking(0.5)], problem=LeastSquares())


def test_the_command_line_takes_the_setting_of_a_subclass_and_still_finds_its_base():
    for name, steps in ((f"{__name__}.Bare", 2), ("LocalSGD", 8), ("localsgd", 8)):
        assert experiment_of({"method": name}, "test").method.local_steps == steps
