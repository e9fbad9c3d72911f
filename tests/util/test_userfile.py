"""Referencing, saving and reloading classes and problems from users' own files."""

from __future__ import annotations

import dataclasses
import functools
import json
import runpy
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import offbeat
from offbeat.cluster import Cluster
from offbeat.experiments.config import build, experiment_parser, load_experiment, parse
from offbeat.experiments.config_diff import differing_settings, settings, without_folders
from offbeat.experiments.experiment import Budget, Experiment
from offbeat.experiments.parsing.assignments import expand_value
from offbeat.experiments.parsing.config_file import dump_settings
from offbeat.experiments.serialization import to_config
from offbeat.methods import SGD
from offbeat.problems import LeastSquares
from offbeat.textio import yaml12
from offbeat.util.userfile import import_path, import_saved_reference, is_reference

FILE = '''
import functools
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn

from offbeat.methods import SGD
from offbeat.problems import LeastSquares, Problem, Split, Supervised

smooth = functools.partial(F.cross_entropy, label_smoothing=0.1)


def made(
    hidden: int = 2, loss: Callable = F.cross_entropy, own: Callable = lambda: 0
) -> Problem:
    split = Split(torch.arange(20.0)[:, None], torch.arange(20) % hidden)
    model = functools.partial(nn.Linear, 1, hidden)
    return Supervised(
        model_factory=model, train=split, test=split, loss_function=loss, batch_size=2
    )


wide = functools.partial(made, hidden=5)
shared = made(3)


@dataclass(frozen=True, kw_only=True)
class Own(LeastSquares):
    named: Callable = F.mse_loss
    nameless: Callable = lambda: 0
    weights: torch.Tensor = field(default_factory=lambda: torch.ones(2))
    shades: dict = field(default_factory=lambda: {Shade.DARK: 1})


class Mine(SGD):
    """An algorithm."""


class Shade(Enum):
    LIGHT = 1
    DARK = 2


@dataclass
class Look:
    source: Path = Path("here")
    shade: Shade = Shade.LIGHT


def seen(
    look: Look = Look(),  # noqa: B008
    weight=torch.ones(2),
    device: torch.device = torch.device("cpu"),
    classes: frozenset[str] = frozenset("ab"),
    name: str = "1e5",
    day: str = "today",
    limits: list[float] = [1.0],  # noqa: B006
) -> LeastSquares:
    assert isinstance(weight, torch.Tensor) and isinstance(device, torch.device)
    assert isinstance(look.source, Path) and isinstance(look.shade, Shade)
    return LeastSquares(dimension=len(name))
'''


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A user's file, in a folder whose name has spaces and punctuation."""
    folder = tmp_path / "my project, lr=0.1"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", [*sys.path])
    path = folder / "own_things.py"
    path.write_text(FILE)
    yield path
    sys.modules.pop("own_things", None)


def experiment_of(*options: str) -> Experiment:
    parser = experiment_parser("offbeat")
    return build(parser, parse(parser, ["--method", "SGD", *options]))


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (
            ["made", "--problem.hidden=4", "--problem.loss=own_things.py:smooth"],
            {"class_path": "made", "init_args": {"hidden": 4, "loss": "smooth"}},
        ),
        (
            ["wide"],
            {
                "class_path": "wide",
                "init_args": {"hidden": 5, "loss": "torch.nn.functional.cross_entropy"},
            },
        ),
        (["shared"], "shared"),
        (
            [
                "seen",
                "--problem.name=1.2e5",
                "--problem.look.shade=DARK",
                "--problem.day=2024-02-30",
            ],
            {
                "class_path": "seen",
                "init_args": {
                    "look": {"source": "here", "shade": "DARK"},
                    "classes": ["a", "b"],
                    "name": "1.2e5",  # Stays a string. The tensor and device are omitted.
                    "day": "2024-02-30",
                    "limits": [1.0],
                },
            },
        ),
    ],
    ids=["function", "partial", "instance", "values"],
)
def test_problem_config_records_its_factory_and_arguments(
    options: list[str], said: object, file: Path
):
    """Checkpoints store this config, and the processes of a run compare it."""
    config = to_config(experiment_of("--problem", f"own_things.py:{options[0]}", *options[1:]))
    prefix = json.dumps(f"{file}:").strip('"')
    assert json.loads(json.dumps(config["problem"]).replace(prefix, "")) == said
    Path("experiment.yaml").write_text(dump_settings(config))
    assert to_config(load_experiment(Path("experiment.yaml"))) == config


def test_loading_a_problem_built_in_python_raises_a_clear_error(file: Path):
    experiment = experiment_of("--problem", "own_things.py:made")
    own = dataclasses.replace(experiment, problem=dataclasses.replace(experiment.problem))
    Path("experiment.yaml").write_text(yaml12.dump(to_config(own)))
    with pytest.raises(ValueError, match=r"its problem was built in Python from tensors"):
        load_experiment(Path("experiment.yaml"))


@pytest.mark.parametrize("data", ["Split", "torch.utils.data.TensorDataset"])
def test_a_run_whose_data_was_not_saved_does_not_import_its_script(data: str, tmp_path: Path):
    script = tmp_path / "unguarded.py"
    script.write_text(f"""
import torch, offbeat
from offbeat.problems import Split, Supervised
def net(): return torch.nn.Linear(3, 1)
data = {data}(torch.ones(64, 3), torch.ones(64, 1))
problem = Supervised(
    model_factory=net, train=data, test=data, loss_function=torch.nn.MSELoss(), batch_size=2
)
budget, directory = offbeat.Budget(epochs=1), {str(tmp_path / "run")!r}
offbeat.simulate(offbeat.methods.AsyncSGD(), problem, budget=budget, directory=directory)
""")
    runpy.run_path(str(script), run_name="__main__")
    script.write_text("raise SystemExit('the script was imported')")
    with pytest.raises(ValueError, match=r"not saved.*load_state_dict"):
        offbeat.load_run(tmp_path / "run").model()


def test_functions_are_serialized_by_name(file: Path):
    problem = experiment_of("--problem", "own_things.py:Own").problem
    written = to_config(problem)["init_args"]
    assert written["named"] == "torch.nn.functional.mse_loss"
    lost = {"nameless", "weights", "shades"}
    assert not lost & {*written}, "which the class has by default"
    changed = to_config(dataclasses.replace(problem, weights=torch.zeros(2)))["init_args"]
    assert changed["weights"] == [0.0, 0.0]
    assert to_config([torch.relu, torch.nn.Linear]) == [
        "torch.relu",
        "torch.nn.modules.linear.Linear",
    ]
    bound = functools.partial(F.leaky_relu, torch.ones(()), inplace=True)
    assert to_config(bound)["init_args"] == {"input": 1.0, "inplace": True}


def test_numpy_scalars_are_saved_as_plain_numbers(tmp_path: Path):
    planned = Experiment(
        method=SGD(),
        problem=LeastSquares(noise=np.float32(0.5)),
        cluster=Cluster(workers=np.int64(2)),
        optimizer=functools.partial(torch.optim.SGD, lr=np.geomspace(0.25, 1, 2)[0]),
        budget=Budget(samples=np.int64(100)),
        seed=np.int64(3),
    )
    path = tmp_path / "experiment.yaml"
    path.write_text(yaml12.dump(to_config(planned)))
    again = load_experiment(path)
    assert (again.seed, again.cluster.workers, again.budget.samples) == (3, 2, 100)
    assert again.problem == planned.problem
    assert again.optimizer.keywords == {"lr": 0.25}


def test_config_comparison_treats_nan_settings_as_equal():
    one, other = ({"problem": {"limits": [float("nan"), last]}} for last in (1.0, 2.0))
    assert differing_settings(settings(one), settings(json.loads(json.dumps(one)))) == []
    assert differing_settings(settings(one), settings(other)) == ["problem.limits"]


def test_file_reference_may_contain_spaces(file: Path):
    assert import_path(f"{file}:Mine") == "own_things.Mine"
    assert expand_value("method", f"{file}:Mine") == "own_things.Mine"
    call = {"class_path": "own_things.Mine", "init_args": {"x": 1}}
    assert expand_value("method", f"{file}:Mine(x=1)") == call
    assert not is_reference("own_things.Mine")


def test_only_saved_references_fall_back_to_the_working_directory(
    file: Path, capsys: pytest.CaptureFixture[str]
):
    gone = f"/nowhere/{file.name}"
    with pytest.raises(ValueError, match=f"^cannot import Mine: file {gone} does not exist$"):
        experiment_of("--method", f"{gone}:Mine")
    assert (
        import_saved_reference(f"{gone}:Mine")
        == import_saved_reference(f"{gone}:Mine")
        == "own_things.Mine"
    )
    assert capsys.readouterr().err == f"offbeat: {gone} does not exist; using {file} instead\n"


def test_references_to_files_of_the_same_name_differ_unless_one_has_moved(tmp_path: Path):
    """Folders are ignored when the machines of a run compare their configs."""
    flat: list[dict[str, object]] = []
    for version in ("v1", "v2"):
        (tmp_path / version).mkdir()
        (tmp_path / version / "mine.py").touch()
        flat.append({"method": {"class_path": f"{tmp_path / version}/mine.py:Mine"}})
    one, other = flat
    assert differing_settings(settings(one), settings(other)) == ["method"]
    assert (
        differing_settings(settings(without_folders(one)), settings(without_folders(other))) == []
    )
    (tmp_path / "v1" / "mine.py").unlink()
    assert differing_settings(settings(one), settings(other)) == []
