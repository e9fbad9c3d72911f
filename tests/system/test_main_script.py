"""Which scripts the workers import, and what they train if they do not."""

import dataclasses
import importlib
import io
import itertools
import os
import re
import sys
import threading
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import ModuleType

import pytest
import torch

import offbeat
from offbeat.experiments.experiment import Experiment
from offbeat.experiments.identity.imported_code import code_of, differing_definition
from offbeat.experiments.identity.sent_variables import variables_to_send
from offbeat.methods import SGD, AllReduceSGD
from offbeat.system import forks, parallel
from offbeat.system.main_script import children_import_main
from offbeat.system.pickling import Pickler, needs_script
from offbeat.training import loading
from offbeat.training.worker_check import expected_steps, has_same_steps
from offbeat.util.userfile import reference_to

SMALL = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=32)}
COUNTER = itertools.count()
GUARD = 'if __name__ == "__main__":\n'
DEFINITIONS = """
import os
import torch
from torch import nn
from offbeat.problems import Supervised

with open("starts", "a") as file:
    file.write("x")

class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(2, 4), nn.ReLU(), nn.Linear(4, 2))

class Points(torch.utils.data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.tensor([index / 16, 1.0]), index // 8

def make(model=Net, **options):
    data = {"train": Points(), "test": Points(), "batch_size": 4}
    return Supervised(model_factory=model, loss_function=nn.CrossEntropyLoss(), **data, **options)
"""
LOCKED = "import threading\nLOCK = threading.Lock()\ndef locked():\n    with LOCK: return Net()\n"
UNLOADABLE = "class Bar:\n    def __reduce__(self): return int, ([],)\nbar = Bar()\n"


@pytest.fixture
def script(tmp_path, monkeypatch):
    """Return a function that runs some text as this process's main script."""
    monkeypatch.chdir(tmp_path)

    def run(text):
        main = ModuleType("__main__")
        main.__file__ = str(tmp_path / "train.py")
        Path(main.__file__).write_text(text)
        monkeypatch.setitem(sys.modules, "__main__", main)
        exec(compile(text, main.__file__, "exec"), vars(main))
        return main

    return run


def sweep(problem, jobs, seeds=(0, 1), directory=None, **settings):
    over = {"seed": list(seeds)}
    rows = offbeat.run_sweep(SGD(), problem, over, directory, jobs=jobs, **SMALL, **settings)
    assert not any(row.error for row in rows)
    return [row.loss for row in rows]


@pytest.mark.parametrize(
    ("text", "is_imported"),
    [
        (f"{GUARD}    pass", True),
        ("def main():\n    if __name__ not in ('__main__', 'x'): return", True),
        ("", False),
        (f"'''Needs no {GUARD}'''\n# {GUARD}", False),
    ],
)
def test_a_class_is_sent_by_name_only_if_the_code_has_a_guard(script, text, is_imported):
    main = script(f"{text}\nclass Model: ...")
    pickler = Pickler(io.BytesIO())
    pickler.dump(main.Model())
    by_value = [definition.qualname for definition in pickler.definitions]
    assert (pickler.main_names, by_value) == ((["Model"], []) if is_imported else ([], ["Model"]))


@pytest.mark.parametrize(
    "names", [{"__file__": "<stdin>"}, {"__spec__": ModuleSpec("package.__main__", None)}]
)
def test_standard_input_and_a_package_are_never_imported(script, names):
    vars(script(f"{GUARD}    pass")).update(names)
    assert not children_import_main()
    assert not needs_script(threading.Lock())


@pytest.mark.slow
@pytest.mark.parametrize("is_forked", [sys.platform == "linux", False], ids=["default", "spawn"])
def test_jobs_do_not_run_a_script_without_a_guard(script, is_forked, monkeypatch, capsys):
    monkeypatch.setattr(forks, "shares_imports", lambda: is_forked)
    problem = script(DEFINITIONS).make()
    assert sweep(problem, 2) == sweep(problem, 1)
    assert Path("starts").read_text() == "x"
    assert "one job" not in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("guard", ["", f"{GUARD}    pass"], ids=["unguarded", "guarded"])
def test_a_directory_does_not_depend_on_who_wrote_it(script, guard):
    problem = script(DEFINITIONS + guard).make()
    for directory, jobs in (("a", 1), ("b", 2)):
        first = sweep(problem, jobs, directory=directory)
        assert sweep(problem, 3 - jobs, range(4), directory)[:2] == first
    one, other = ([p.read_text() for p in sorted(Path(d).rglob("experiment.yaml"))] for d in "ab")
    assert one == other != []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"{LOCKED}model = locked", "the experiment cannot be sent"),
        (f"{GUARD}    class model(Net): ...", "a new process cannot find model"),
        (f"{UNLOADABLE}model = lambda: (bar, Net())[1]", "the experiment cannot be sent"),
        ("y = Net()(torch.ones(2))\nmodel = lambda: (y, Net())[1]", "a tensor of shape (2,) has a"),
    ],
    ids=["lock", "under the guard", "fails to unpickle", "grad_fn"],
)
def test_definitions_that_workers_cannot_get_use_one_job(script, text, reason, capsys):
    main = script(DEFINITIONS + text)
    assert sweep(main.make(main.model), 2) == sweep(main.make(main.model), 1)
    assert capsys.readouterr().err.count(f"using one job, because {reason}") == 1


@pytest.mark.slow
@pytest.mark.parametrize(("model", "starts"), [("Net", "x"), ("locked", "xx")])
def test_a_real_run_imports_the_script_only_as_a_last_resort(script, model, starts):
    main = script(DEFINITIONS + LOCKED)
    run = offbeat.run(AllReduceSGD(), main.make(getattr(main, model)), **SMALL)
    assert run.error is None
    assert "other code" not in str(run.notes)
    assert Path("starts").read_text() == starts


@pytest.mark.slow
def test_spawned_readers_do_not_run_a_script_without_a_guard(script, monkeypatch):
    monkeypatch.setattr(loading, "shares_imports", lambda: False)
    main = script(DEFINITIONS)
    points = main.Points()
    points.table = torch.arange(4)
    address = points.table.data_ptr()
    data = dataclasses.replace(main.make(), train=points).data()
    loader, indices = loading.BatchLoader(data, "cpu"), torch.arange(4)
    loader.processes = 1
    loader.prefetch(indices, 0)
    (future,) = loader._pending.values()
    error = future.exception()
    loader.close()
    assert error is None
    assert points.table.data_ptr() == address
    assert not Path(loader._folder.name).exists()
    assert Path("starts").read_text() == "x"


@pytest.mark.slow
def test_spawned_readers_get_the_variables_from_under_the_guard(script, monkeypatch):
    monkeypatch.setattr(loading, "shares_imports", lambda: False)
    main = script(f"{DEFINITIONS.replace('1.0', 'BIAS')}BIAS = 1.0\n{GUARD}    BIAS = 5.0")
    loader = loading.BatchLoader(main.make().data(), "cpu")
    loader.processes = 1
    loader.prefetch(torch.arange(1), 0)
    inputs, _ = loader.read(torch.arange(1), 0)
    loader.close()
    assert inputs[0, 1] == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("guard", "patch"),
    [
        ("", (torch.nn.ReLU, "forward", lambda self, inputs: inputs.sin())),
        (f"{GUARD}    pass", (torch.optim.SGD, "step", lambda self, closure=None: None)),
    ],
    ids=["layer", "optimizer"],
)
def test_a_patch_that_the_workers_lack_is_noticed(script, guard, patch, monkeypatch, capsys):
    problem = script(DEFINITIONS + guard).make()
    monkeypatch.setattr(*patch)
    assert sweep(problem, 2, plain=True) == sweep(problem, 1, plain=True)
    assert capsys.readouterr().err.count("one job, because the model, data or optimizer") == 1
    with pytest.raises(offbeat.RunError, match="would train other code, since the model, data"):
        offbeat.run(AllReduceSGD(), problem, **SMALL)


@pytest.mark.slow
def test_a_real_run_refuses_an_edit_that_the_first_steps_do_not_show(script):
    text = f"{DEFINITIONS}{GUARD}    pass"
    main = script(text)
    main.__loader__ = SourceFileLoader("__main__", main.__file__)
    Path(main.__file__).write_text(text.replace("index // 8", "min(index, 14) // 8"))
    with pytest.raises(offbeat.RunError, match=r"__main__:Points was edited"):
        offbeat.run(AllReduceSGD(), main.make(), **SMALL)


ASSIGNS = f"""
import argparse, dataclasses

@dataclasses.dataclass(frozen=True)
class Config:
    decay: float = 0.0

MOMENTUM, ACTIVATION, config, options = 0.0, nn.ReLU, Config(), {{"data": torch.zeros(999)}}
calls, is_loaded, table = 0, False, None

def load():
    global is_loaded, table
    if not is_loaded:
        is_loaded, table = True, torch.ones(999)
    return table

class Scaled(nn.Sequential):
    scale = 1.0

    def __init__(self):
        super().__init__(nn.Linear(2, args.width), ACTIVATION(), nn.Linear(args.width, 2))

    @torch.enable_grad()
    def forward(self, inputs):
        global calls
        calls += 1
        return super().forward(inputs + options["data"][0]) * self.scale * options["gain"]

def optimizer(parameters, lr=0.1):
    return torch.optim.SGD(parameters, lr, MOMENTUM, weight_decay=config.decay)

{GUARD}    args = argparse.Namespace(width=3)
    MOMENTUM, ACTIVATION, config = 0.9, nn.Tanh, Config(0.1)
    Scaled.scale, options["gain"] = 2.0, 3.0
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_forked", [sys.platform == "linux", False], ids=["default", "spawn"])
def test_workers_get_the_variables_from_under_the_guard(script, is_forked, monkeypatch, capsys):
    monkeypatch.setattr(forks, "shares_imports", lambda: is_forked)
    main = script(DEFINITIONS + ASSIGNS)
    problem = main.make(main.Scaled)
    own = {"optimizer": main.optimizer}
    assert sweep(problem, 2, **own) == sweep(problem, 1, **own)
    expected = offbeat.simulate(AllReduceSGD(), problem, **own, **SMALL)
    run = offbeat.run(AllReduceSGD(), problem, **own, **SMALL)
    torch.testing.assert_close(run.vector, expected.vector)
    assert not re.search("one job|other code", capsys.readouterr().err)


def test_a_flag_is_not_sent_without_the_data_that_it_stands_for(script):
    main = script(DEFINITIONS + ASSIGNS)
    main.load()
    names = {name for _, name in variables_to_send([main.load, main.optimizer])}
    assert "MOMENTUM" in names
    assert "is_loaded" not in names


def test_the_check_leaves_a_global_counter_as_it_was(script):
    main = script(DEFINITIONS + ASSIGNS)
    assert len(steps_of(main.make(main.Scaled))) == 4
    assert main.calls == 0


def steps_of(problem):
    experiment = Experiment(method=SGD(), problem=problem, optimizer=torch.optim.Adam, **SMALL)
    expected = expected_steps(experiment)
    assert has_same_steps(experiment, expected)
    return expected


def test_code_that_does_not_repeat_its_steps_is_not_checked(script):
    main = script(DEFINITIONS)
    assert not steps_of(main.make(lambda: torch.nn.Linear(2, 2 + next(COUNTER))))


class Remembering(torch.utils.data.Dataset):
    """Keeps the random sample that it first returns for each index."""

    def __init__(self):
        self.cache = {}

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return self.cache.setdefault(index, torch.randn(2)), index // 8


def test_the_check_leaves_the_problem_as_it_was(script):
    data = Remembering()
    problem = script(DEFINITIONS).make()
    problem = dataclasses.replace(problem, train=data, test=data)
    data.cache.clear()
    assert steps_of(problem)
    assert data.cache == {}


DRAWING = """
import random
import numpy as np

generators = [random.Random(0), np.random.RandomState(0), np.random.default_rng(0)]
normal, seeded = np.random.default_rng(1).normal, torch.Generator().manual_seed(0)

def draw():
    numbers = [generator.random() for generator in generators]
    return [*numbers, normal(), torch.rand((), generator=seeded).item()]

def drawing():
    draw()
    return Net()
"""


def test_the_check_leaves_global_generators_as_they_were(script):
    first = script(DEFINITIONS + DRAWING).draw()
    main = script(DEFINITIONS + DRAWING)
    problem = main.make(main.drawing)
    assert steps_of(problem)
    assert main.draw() == first


READS_CONFIG = """
import settings.training as config, settings.training

def optimizer(parameters, lr=0.1):
    assert settings.training.FOLDER and config.__name__
    return torch.optim.SGD(parameters, lr=lr, weight_decay=config.DECAY)
"""


@pytest.fixture
def config(script, monkeypatch, tmp_path):
    Path("settings").mkdir()
    Path("settings/training.py").write_text("DECAY, FOLDER, torch = 0.0, '/data', object()")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("settings.training")
    del sys.modules["settings"], sys.modules["settings.training"]


def test_the_check_covers_the_variables_that_a_script_reads_from_a_module(script, config):
    optimizer = script(DEFINITIONS + READS_CONFIG).optimizer
    before = dict(code_of([optimizer]))
    assert set(before) == {"settings.training:DECAY", "settings.training:FOLDER"}
    config.FOLDER = "/other"
    assert differing_definition(tuple(before.items())) == "settings.training:FOLDER"


@pytest.mark.slow
def test_workers_get_the_variables_of_a_module(script, config, capsys):
    main = script(DEFINITIONS + READS_CONFIG)
    before = sweep(main.make(), 2, optimizer=main.optimizer)
    assert "one job" not in capsys.readouterr().err
    config.DECAY = 0.5
    after = sweep(main.make(), 2, optimizer=main.optimizer)
    assert before != after == sweep(main.make(), 1, optimizer=main.optimizer)
    assert "one job" not in capsys.readouterr().err
    config.FOLDER = "x" * 5000  # It is too large to be sent.
    assert sweep(main.make(), 2, optimizer=main.optimizer) == after
    assert capsys.readouterr().err.count("one job, because settings.training:FOLDER differs") == 1
    run = offbeat.run(AllReduceSGD(), main.make(), optimizer=main.optimizer, **SMALL)
    assert "since settings.training:FOLDER differs" in str(run.notes)


def test_a_worker_names_the_definitions_of_python_m_as_the_caller_does(script, monkeypatch):
    main = script("")
    main.__spec__, main.__package__ = ModuleSpec("package.train", None), "package"
    monkeypatch.setitem(sys.modules, "__mp_main__", main)
    assert reference_to("__mp_main__", "Net") == reference_to("__main__", "Net")


def gpus(_):
    return sys.modules["__main__"].AT_IMPORT, os.environ["CUDA_VISIBLE_DEVICES"]


@pytest.mark.slow
@pytest.mark.parametrize("is_forked", [sys.platform == "linux", False], ids=["default", "spawn"])
def test_a_job_has_its_gpu_before_it_imports_the_script(script, is_forked, monkeypatch):
    monkeypatch.setattr(forks, "shares_imports", lambda: is_forked)
    script(f"import os\nAT_IMPORT = os.getenv('CUDA_VISIBLE_DEVICES')\n{GUARD}    pass")
    with parallel.parallel_map(2, environments=[{"CUDA_VISIBLE_DEVICES": "3"}]) as share:
        assert list(share(gpus, [0])) == [("3", "3")]


def state(_):
    flags = torch.are_deterministic_algorithms_enabled(), torch.backends.cudnn.deterministic
    precision = torch.get_default_dtype(), torch.get_float32_matmul_precision()
    return flags, precision, dict(os.environ), os.getcwd()


@pytest.mark.slow
def test_workers_have_the_current_state_of_the_caller(script, monkeypatch):
    script(f"import os\nos.chdir({os.getcwd()!r})\nos.environ['OLD'] = '1'\n{GUARD}    pass")
    del os.environ["OLD"]
    monkeypatch.setenv("NEW", "1")
    os.mkdir("inner")
    monkeypatch.chdir("inner")
    monkeypatch.setattr(torch.backends.cudnn, "deterministic", True)
    torch.set_default_dtype(torch.float64)
    torch.set_float32_matmul_precision("high")
    torch.use_deterministic_algorithms(True)
    try:
        with parallel.parallel_map(2) as share:
            assert list(share(state, [0])) == [state(0)]
    finally:
        torch.set_default_dtype(torch.float32)
        torch.set_float32_matmul_precision("highest")
        torch.use_deterministic_algorithms(False)
