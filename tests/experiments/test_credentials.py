"""No file and no message has a credential, and a new credential is no edit."""

import json
import signal
import sys
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.cli.main import main
from offbeat.experiments.identity.digest import COVERS_CREDENTIALS, Digester
from offbeat.experiments.identity.input_record import check_inputs, record_inputs
from offbeat.methods import AsyncSGD
from offbeat.problems import Supervised
from offbeat.textio import yaml12
from offbeat.util.callers import set_context_var
from offbeat.util.credentials import EXACT_NAMES, HIDES_ARGUMENTS, PLACEHOLDER

MARK = "madeUp"
TOKEN, NEW_TOKEN = f"hf_{MARK}ForThisTest", f"hf_{MARK}ForAnotherDay"
X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(X, X.argmax(1))
SMALL = {"cluster": offbeat.Cluster(workers=2), "budget": offbeat.Budget(samples=64)}
USER_FILE = """
import dataclasses, torch, offbeat

@dataclasses.dataclass(frozen=True, kw_only=True)
class Reporting(offbeat.methods.AsyncSGD):
    api_key: str = ""

def make(token: str, url: str = "", fails: bool = False):
    if fails or not token.startswith("hf_"):
        raise ValueError(f"{token} was rejected")
    return offbeat.problems.LeastSquares(dimension=4, samples=64, batch_size=8)
"""
STUDY_FILE = """
question: Is it private?
settings: {workers: 2, budget.samples: 64}
parts:
  main:
    arms:
      ASGD: {method: AsyncSGD}
"""
URL = f"https://me:{MARK}Password@host/data"
PROBLEM = ["--problem", "private_hub.py:make", "--problem.token", TOKEN, f"--problem.url={URL}"]
OPTIONS = [*PROBLEM, "--workers", "2", "--budget.samples", "64"]
METHOD = f"private_hub.py:Reporting(api_key={MARK}Key)"


@pytest.fixture(autouse=True)
def nothing_leaks(tmp_path, monkeypatch, capfd):
    """Run each test in an empty folder. Then search its files, their names and the output."""
    monkeypatch.chdir(tmp_path)
    for name in ("TOKEN", "PASSWORD", "API_KEY"):
        monkeypatch.delenv(name, raising=False)
    Path("private_hub.py").write_text(USER_FILE)
    Path("study.yaml").write_text(STUDY_FILE)
    yield
    sys.modules.pop("private_hub", None)
    assert MARK not in "".join(capfd.readouterr())
    paths = [path for path in Path().rglob("*") if path.parts[0] != "shared earlier"]
    assert not [path for path in paths if MARK in str(path)]
    assert not [path for path in paths if path.is_file() and MARK.encode() in path.read_bytes()]


@dataclass(frozen=True, kw_only=True)
class Reporting(AsyncSGD):
    api_key: str = ""


class Login(NamedTuple):
    user: str
    db_password: str


def from_pretrained(name, token, **options):
    return nn.Linear(4, 4)


def problem_of(token=TOKEN, loss=nn.functional.cross_entropy):
    options = {"mirrors": [f"https://me:{token}@host"], "login": SimpleNamespace(password=token)}
    options |= {"args": SimpleNamespace(WANDB_API_KEY=token, url=f"https://{token}@host")}
    options |= {"database": Login("me", token)}
    factory = partial(from_pretrained, "lab/private", token, **options)
    return Supervised(
        model_factory=factory, train=DATA, test=DATA, loss_function=loss, batch_size=8
    )


def simulate(token=TOKEN, directory="out", **options):
    method = Reporting(api_key=token)
    run = offbeat.simulate(
        method, problem_of(token), directory=directory, resume=True, **SMALL, **options
    )
    print(run, run._repr_html_())
    return run.metrics[-1].loss


def sweep(token=TOKEN, directory="out"):
    over = {"method": [Reporting(api_key=token), AsyncSGD()]}
    rows = offbeat.run_sweep(AsyncSGD(), problem_of(token), over, directory, **SMALL)
    print(rows, rows.to_dataframe().to_csv())
    return rows[0].loss


def compare(token=TOKEN, directory="out"):
    methods = [Reporting(api_key=token)]
    options = {"rates": [0.01, 0.1], "directory": directory}
    comparison = offbeat.compare_methods(methods, problem_of(token), seeds=[0], **options, **SMALL)
    print(comparison, comparison.to_dataframe().to_csv())
    return comparison.entries[0].runs[0].metrics[-1].loss


def written_files(directory="out"):
    return {path: path.stat().st_mtime_ns for path in Path(directory).rglob("model.safetensors")}


@pytest.mark.parametrize("train", [simulate, sweep, compare])
def test_work_is_reused_with_a_new_token(train):
    loss = train()
    files = written_files()
    assert train(NEW_TOKEN) == loss
    assert written_files() == files


def test_runs_with_different_tokens_are_seeds_of_one_experiment():
    simulate(TOKEN, "first", seed=0)
    simulate(NEW_TOKEN, "second", seed=1)
    (entry,) = offbeat.compare_runs(["first", "second"]).entries
    assert len(entry.runs) == 2


def test_a_checkpoint_resumes_with_a_new_token():
    def interrupt(row):
        if row.samples == 32:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        simulate(checkpoint=60, progress=interrupt, evaluate_every=16)
    (settings, *_) = Path("out/checkpoints").rglob("experiment.yaml")
    assert PLACEHOLDER in settings.read_text()
    assert not [p for p in settings.parent.iterdir() if MARK.encode() in p.read_bytes()]
    assert simulate(NEW_TOKEN, evaluate_every=16) == simulate(directory="whole")


def closure(token):
    return lambda: from_pretrained("net", token)


def with_default(value):
    return lambda name="net", token=value: None


@pytest.mark.parametrize(
    "holder",
    [
        closure,
        with_default,
        lambda token: eval("lambda: token", {"token": token}),
        lambda token: SimpleNamespace(token=token),
        lambda token: [{"token": token}],
    ],
)
def test_a_checksum_covers_a_word_but_no_token(holder):
    values = (TOKEN, NEW_TOKEN, "<pad>", "<unk>")
    old, new, pad, unknown = (Digester().digest(holder(value)) for value in values)
    assert old == new
    assert len({new, pad, unknown}) == 3


class RejectingLoss(nn.Module):
    """Fails during training, with a message that quotes the token."""

    def forward(self, outputs, targets):
        loss = nn.functional.cross_entropy(outputs, targets)
        if loss < 1:
            raise OSError(f"{TOKEN} has expired")
        return loss


def test_saved_errors_do_not_quote_a_token():
    problem = problem_of(loss=RejectingLoss())
    settings = {**SMALL, "budget": offbeat.Budget(samples=6400)}
    (row,) = offbeat.run_sweep(AsyncSGD(), problem, {"seed": [0]}, "sweep", **settings)
    with pytest.raises(OSError, match="has expired"):
        offbeat.simulate(AsyncSGD(), problem, directory="run", **settings)
    for error in (row.error, offbeat.load_run("run").error):
        assert f"{PLACEHOLDER} has expired" in error


def test_refusals_do_not_quote_a_token():
    factory = problem_of().model_factory
    simulate()
    calls = [
        lambda: offbeat.simulate(AsyncSGD(), partial(from_pretrained, token=TOKEN)),
        lambda: offbeat.simulate(AsyncSGD(), problem_of(), directory="out", resume=True, **SMALL),
        lambda: offbeat.run_sweep(Reporting(), over={"method.api_key": [TOKEN, NEW_TOKEN]}),
        lambda: offbeat.compare_methods(
            [Reporting()], varying={"method.api_key": [TOKEN, "b"]}, seeds=[0]
        ),
        lambda: offbeat.compare_methods([factory], seeds=[0]),
    ]
    for call in calls:
        with pytest.raises((TypeError, ValueError)) as raised:
            call()
        print(raised.value)
    assert main(["simulate", "--method", "AsyncSGD", *OPTIONS, "--problem.fails", "true"]) == 2


def test_a_saved_run_is_rebuilt_with_the_token_from_the_environment(monkeypatch):
    assert main(["simulate", "--method", "AsyncSGD", *OPTIONS, "--out", "out"]) == 0
    with pytest.raises(ValueError, match="set the environment variable TOKEN"):
        offbeat.load_run("out").model()
    monkeypatch.setenv("TOKEN", NEW_TOKEN)
    monkeypatch.setenv("PASSWORD", f"{MARK}Again")
    arguments = offbeat.load_run("out").experiment.problem.made_by["init_args"]
    assert arguments["token"] == NEW_TOKEN
    assert arguments["url"] == f"https://me:{MARK}Again@host/data"
    assert main(["simulate", "--config", "out/experiment.yaml", "--print_config"]) == 0


def put_token_into(path):
    """Give a file the token, as releases up to 0.19 saved it."""
    path.write_text(path.read_text().replace(PLACEHOLDER, TOKEN))
    if (record := path.with_name("run.json")).exists():
        saved = json.loads(record.read_text().replace(PLACEHOLDER, TOKEN))
        saved["bytes"][path.name] = path.stat().st_size
        record.write_text(json.dumps(saved | {"format": 1}))


@pytest.mark.slow
def test_an_earlier_run_opens_without_showing_its_token():
    assert main(["simulate", "--method", METHOD, *OPTIONS, "--out", "shared earlier"]) == 0
    put_token_into(Path("shared earlier/experiment.yaml"))
    run = offbeat.load_run("shared earlier")
    assert run.experiment.method.api_key == TOKEN
    run.save("copy")
    assert main(["report", "shared earlier", "--out", "report.html"]) == 0


@pytest.mark.parametrize(
    ("rule", "field"), [(COVERS_CREDENTIALS, "covers_credentials"), (EXACT_NAMES, "exact_names")]
)
def test_an_earlier_record_is_checked_by_its_own_checksums(rule, field):
    experiment = offbeat.simulate(AsyncSGD(), problem_of(), **SMALL).experiment
    with set_context_var(rule):
        saved = record_inputs([experiment])
    del saved[field]
    assert check_inputs(saved, [experiment])[1] is None
    problem = replace(experiment.problem, train=TensorDataset(X + 1, X.argmax(1)))
    assert check_inputs(saved, [replace(experiment, problem=problem)])[1]


def test_a_sweep_that_saved_arguments_continues_and_a_new_key_among_them_is_no_edit():
    def sweep(key, directory, seeds):
        args = SimpleNamespace(wandb_key=key, argv=["--api_key", key])
        factory = partial(from_pretrained, "net", TOKEN, args=args, argv=[f"--api-key={key}"])
        problem = replace(problem_of(), model_factory=factory)
        offbeat.run_sweep(AsyncSGD(), problem, {"seed": seeds}, directory, **SMALL)
        return Path(directory, "sweep.yaml")

    with set_context_var(HIDES_ARGUMENTS, False):
        manifest = sweep("first-key", "shared earlier", [0])
    saved = yaml12.load(manifest.read_text())
    del saved["inputs"]["hides_arguments"]
    manifest.write_text(yaml12.dump(saved))
    assert "first-key" in manifest.read_text()
    assert "first-key" not in sweep("first-key", "shared earlier", [0, 1]).read_text()
    sweep("first-key", "new", [0])
    assert "second-key" not in sweep("second-key", "new", [0, 1]).read_text()


SCRIPT = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for _ in range(8):
    optimizer.zero_grad()
    model(torch.ones(2, 2)).square().mean().backward()
    optimizer.step()
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.linux
def test_the_arguments_of_a_launched_script_are_hidden():
    Path("train.py").write_text(SCRIPT)
    command = ["compare", "AllReduceSGD", "--workers", "2", "--out", "out", "--script"]
    assert main([*command, f"train.py --hf-token {TOKEN} --data={URL}"]) == 0
    finished = {path: path.stat().st_mtime_ns for path in Path("out").rglob("output.txt")}
    assert main([*command, f"train.py --hf-token {NEW_TOKEN} --data={URL}"]) == 0
    assert [path.stat().st_mtime_ns for path in finished] == list(finished.values()) != []


def with_report(*command):
    export = ["export", "out", "--format", "latex", "--out", "figures"]
    return [[*command, "--out", "out"], ["report", "out"], export]


COMMANDS = {
    "simulate": [
        *with_report("simulate", "--method", METHOD, *OPTIONS, "--checkpoint", "60"),
        ["analyze", "out", "--measures", "[noise]", "--out", "analysis"],
    ],
    "run": [
        ["run", "--method", METHOD, *OPTIONS, "--checkpoint", "60", "--out", "out"],
        ["replay", "out"],
    ],
    "tensorboard": [["simulate", "--method", METHOD, *OPTIONS, "--log", "tensorboard"]],
    "wandb": [["simulate", "--method", METHOD, *OPTIONS, "--log", "wandb"]],
    "sweep": with_report("sweep", *OPTIONS, "--over", f"method={METHOD},AsyncSGD", "--jobs", "1"),
    "compare": with_report(
        "compare", METHOD, *OPTIONS, "--rates=0.01,0.1", "--seeds=0", "--jobs=1"
    ),
    "study": [["study", "study.yaml", *PROBLEM, "--jobs", "1", "--out", "out"]],
    "plan": [
        [
            "plan",
            "AllReduceSGD",
            *PROBLEM,
            "--step_seconds",
            "1",
            "--parameters",
            "1e6",
            "--out",
            "out",
        ]
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_commands_write_and_print_no_credential(name, monkeypatch):
    for variable in ("TOKEN", "PASSWORD", "API_KEY"):
        monkeypatch.setenv(variable, TOKEN)
    for command in COMMANDS[name]:
        monkeypatch.setattr(sys, "argv", ["offbeat", *command])
        assert main(command) == 0


def test_a_notebook_shows_a_problem_and_an_experiment_without_the_token():
    problem = problem_of()
    experiment = offbeat.simulate(Reporting(api_key=TOKEN), problem, **SMALL).experiment
    for shown in map(repr, (problem, experiment)):
        assert MARK not in shown
        assert "lab/private" in shown
