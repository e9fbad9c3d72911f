"""The calls that a program makes."""

import dataclasses
import json
import random
from contextlib import nullcontext, suppress
from functools import cache, partial
from typing import Any

import torch

import offbeat
from offbeat.methods import METHODS
from offbeat.problems import Problem, Supervised

from . import models
from .changes import Change
from .traits import (
    CHOICE_FIELDS,
    CLUSTERS,
    METHOD_FIELDS,
    OPTIMIZERS,
    PARTITIONS,
    SCHEDULES,
    TRACKS,
    Program,
)


def method_of(program):
    if program.subclass is None:
        return built_in_method(program)
    return subclass(f"{program.method}_{program.subclass}_{program.fields}_{program.workers}")()


@cache
def subclass(name):
    """Return a class that sets the drawn fields of its base. The name has the traits it needs."""
    kind, style, fields, workers = name.split("_")
    method = built_in_method(Program(method=kind, fields=int(fields), workers=int(workers)))
    drawn = [field for field in dataclasses.fields(method) if field.name in METHOD_FIELDS]
    body = {field.name: getattr(method, field.name) for field in drawn}
    if style in ("annotated", "dataclass"):
        body["__annotations__"] = dict.fromkeys(body, Any)
    made = type(type(method))(name, (type(method),), body | {"__module__": __name__})
    is_decorated = style in ("decorated", "dataclass")
    return dataclasses.dataclass(made, frozen=True, kw_only=True) if is_decorated else made


def __getattr__(name):
    """Let saved runs and other processes import a `subclass`."""
    if name.partition("_")[0] not in METHODS:
        raise AttributeError(name)
    return subclass(name)


def built_in_method(program):
    """Return the method with drawn fields. Combinations that it refuses are drawn again."""
    kind, generator = METHODS[program.method], random.Random(f"{program.method} {program.fields}")
    names = [field.name for field in dataclasses.fields(kind) if field.name in METHOD_FIELDS]
    fields = {name: METHOD_FIELDS[name][0] for name in names}
    for attempt in range(20):
        if program.fields or attempt:
            fields = {name: generator.choice(METHOD_FIELDS[name]) for name in names}
        with suppress(ValueError):
            method = kind(**fields)
            method.validate(program.workers)
            return method
    return kind()


def typos(program):
    """Return the fields of the method that the program misspells."""
    fields = vars(built_in_method(program)) if program.typo else {}
    choices = {name: value for name, value in fields.items() if name in CHOICE_FIELDS}
    return {name: value.title() for name, value in choices.items() if isinstance(value, str)}


def problem_of(program, factory=None, change=None):
    change = change or Change(program)
    return Supervised(
        model_factory=change.factory(factory or models.make_factory(program)[0]),
        train=models.dataset(program, "train"),
        test=models.dataset(program, "test"),
        loss_function=change.loss(models.loss_of(program)),
        batch_size=program.batch,
        micro_batch_size=program.micro_batch,
        validation=program.validation,
        groups=torch.arange(program.size).clamp(max=40) if program.groups else None,
        collate_fn=models.pad if program.data == "collate" else None,
        preload=program.data == "preload",
        augment=models.add_noise if program.augment else None,
        penalty=models.ridge if program.penalty else None,
        metrics={"spread": models.spread} if program.metric else None,
    )


@dataclasses.dataclass(frozen=True, kw_only=True)
class Rebuildable(Problem):
    """The same model and data as a class with plain settings, which a saved run can rebuild."""

    traits: str
    batch_size: int

    @classmethod
    def of(cls, program):
        return cls(traits=json.dumps(vars(program)), batch_size=program.batch)

    @property
    def program(self):
        return Program(**json.loads(self.traits))

    def model(self):
        return models.make_model(self.program)

    def data(self):
        return problem_of(self.program).data()

    def loss(self, outputs, targets):
        return models.loss_of(self.program)(outputs, targets)


def arguments(program, **overrides):
    """Return the arguments of `simulate`, built anew as in a new process."""
    samples = 4 * program.size if program.full_batch else 6 * program.workers * program.batch + 3
    target = {"mse": 0.4, "bce": 0.68}.get(program.loss, 1.05)
    budgets = {
        "samples": {"samples": samples},
        "epochs": {"epochs": samples / program.size},
        "seconds": {"seconds": 0.08},
        "train_loss": {"samples": samples, "train_loss": target},
    }
    has_labels = program.loss not in models.FLOAT_TARGETS
    change = Change(program)
    return {
        "method": method_of(program),
        "problem": problem_of(program, change=change),
        "cluster": offbeat.Cluster(workers=program.workers, **CLUSTERS[program.cluster]),
        "optimizer": change.optimizer(OPTIMIZERS[program.optimizer]),
        "schedule": SCHEDULES[program.schedule],
        "partition": PARTITIONS[program.partition if has_labels else "iid"],
        "budget": offbeat.Budget(**budgets[program.budget]),
        "delay": program.delay,
        "full_batch": program.full_batch,
        "clip_norm": 0.3 if program.clip else None,
        "clip_mean": program.clip == "mean",
        "track": TRACKS[program.track],
        "seed": program.seed,
        "evaluate_every": samples // 3,
    } | overrides


def simulate(program, **overrides):
    return offbeat.simulate(**arguments(program, **overrides))


def sweep(program, folder):
    """Return the program's run from a sweep over two learning rates."""
    settings, lr = arguments(program), OPTIMIZERS[program.optimizer].keywords["lr"]
    method, problem = settings.pop("method"), settings.pop("problem")
    over = {"optimizer.lr": [lr / 2, lr]}
    return offbeat.run_sweep(method, problem, over, folder, progress=False, **settings).runs[1]


def callers_state(program):
    """Return the context in which the program calls offbeat."""
    contexts = {
        "generators": nullcontext,
        "no_grad": torch.no_grad,
        "inference_mode": torch.inference_mode,
        "autocast": partial(torch.autocast, "cpu", enabled=False),
        "float64": partial(models.default_dtype, torch.float64),
        "threads": partial(models.setting, torch.get_num_threads, torch.set_num_threads, 2),
    }
    return contexts[program.caller]()
