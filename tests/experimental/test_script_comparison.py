"""`offbeat compare --script`. Most cases replace the launch with a job's synthetic record."""

import contextlib
import io
import math
import os
import re
import shlex
import sys
from pathlib import Path

import pandas as pd
import pytest
import torch

import offbeat
from offbeat import methods
from offbeat.cli import main
from offbeat.cli.spec import build_from_spec
from offbeat.experimental.launch import failures
from offbeat.experimental.script_comparison.jobs import Jobs, ScriptFailed
from offbeat.report.html import write_report
from offbeat.results.reading.comparison_files import read_target
from offbeat.runs.files import run_directories
from offbeat.runs.scripts import script_run
from offbeat.util.notices import WARNINGS_VARIABLE, Routine, say
from tests.support.runtime import CannotShare, History, Report, Step, Totals

pytestmark = pytest.mark.usefixtures("no_figure_layout")

GAPS = {"AllReduceSGD": 0.0, "DiLoCo": 0.2, "StochasticGradientPush": 0.1, "ADPSGD": 0.3}


@pytest.fixture
def launches(tmp_path, monkeypatch):
    """Fake launches: the loss falls from 4 to 1 plus the method's gap, or higher if lr != 0.01."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    calls = []

    def launch(jobs, method, folder, values, seed):
        method = method.removesuffix(" (balanced)")
        name, rate = method.partition("(")[0], float(values["{lr}"]) or 0.01
        calls.append((name, rate, seed))
        if rate > 0.5:
            raise ScriptFailed("rank 0 has a non-finite gradient")
        start, end = 4.0, 1 + GAPS[name] + abs(math.log10(rate / 0.01)) + seed % 1000 / 100
        is_later = name != "AllReduceSGD"
        if "--warm" in jobs.command and is_later:
            start = 1.1
        count = 50 if "--short" in jobs.command and is_later else 100
        losses = [max(end, start - step / 20) for step in range(count)]
        if "--noisy" in jobs.command and is_later:  # Two dips, and the last tenth's mean is 1.25.
            losses = [*losses, *[1.0] * 60, *[1.2] * 20, *[1.4] * 10, *[1.1] * 10]
        elif "--noisy" in jobs.command:
            losses += [end] * 100
        steps = [Step(n, (n + 1) / 100, 0.01, 0.0, x, rate, 0, 0) for n, x in enumerate(losses)]
        sgd = torch.optim.SGD(torch.nn.Linear(1000, 1000, bias=False).parameters(), rate)
        resumed = "--resume" in jobs.command and is_later
        run = script_run(
            build_from_spec(method, offbeat.Method), sgd, jobs.workers, has_resumed=resumed
        )
        (folder / "run").mkdir()
        history = History(folder / "run", run, None, is_synchronous=True)
        for worker in range(jobs.workers):
            fields = {"samples": [], "is_waiting": False, "is_last": True}
            history.add(worker, Report(totals=Totals(len(steps)), steps=steps, **fields))
        history.update(math.inf, ())
        run.stop = "finished"
        history.save()
        with monkeypatch.context() as job, contextlib.redirect_stderr(io.StringIO()):
            job.setenv(WARNINGS_VARIABLE, str(folder / "warnings.jsonl"))
            say(Routine(f"{name}: rank 0 took 100 steps"))
            if name == "ADPSGD":
                say(f"it shares nothing, as seed {seed} shows")

    monkeypatch.setattr(Jobs, "_launch", launch)
    monkeypatch.setattr("offbeat.report.html.write_report", lambda *args, **kwargs: None)
    return calls


def compare(options):
    return main(["compare", *shlex.split(options), "--out", "out"])


@pytest.mark.slow
def test_lr_and_seed_placeholders_are_swept_and_a_rerun_reuses_the_jobs(launches, capsys):
    options = "AllReduceSGD DiLoCo --workers 2 --script 'train.py {lr} {seed}' --num_seeds 2"
    assert compare(f"{options} --rates 0.001,0.01,1") == 0
    tuning = [(rate, seed) for rate in (0.001, 0.01, 1) for seed in (1001, 1002, 1003)]
    assert [call[1:] for call in launches] == [*tuning, (0.01, 0), (0.01, 1)] * 2
    table = pd.read_csv("out/summary.csv")
    assert table["learning_rate"].tolist() == [0.01, 0.01]
    assert table["training_loss"].tolist() == pytest.approx([1.005, 1.205])
    assert set(table["times"]) == {"this machine"}
    assert set(table["loss_is"]) == {"measured"}
    assert "untuned" not in capsys.readouterr().out
    launches.clear()
    assert compare(f"{options} --rates 0.001,0.01") == 0
    assert not launches
    assert "edge of the grid" in capsys.readouterr().out


@pytest.mark.slow
def test_only_timing_independent_methods_get_predicted_step_times(launches, capsys):
    named = {"AllReduceSGD": methods.AllReduceSGD(), "DiLoCo": methods.DiLoCo()}
    options = "AllReduceSGD DiLoCo 'SGP(overlap=1)' --workers 4 --script train.py"
    for bandwidth in ("10Mbit/s", "1Gbit/s"):
        assert compare(f"{options} --cluster.bandwidth {bandwidth} --step_seconds 0.5") == 0
        cluster = offbeat.Cluster(workers=4, bandwidth=bandwidth, shapes=((1000, 1000),))
        plan = offbeat.plan(
            named, cluster=cluster, step_seconds=0.5, utilization=None, winner_map=False
        )
        predicted = {row.name: row.prediction.step_seconds for row in plan.rows}
        expected = [predicted["AllReduceSGD"], predicted["DiLoCo"], 0.01]
        table = pd.read_csv("out/summary.csv")
        assert table["step_seconds"].tolist() == pytest.approx(expected)
        assert table["times"].tolist() == ["predicted", "predicted", "this machine"]
        assert table["loss_gap"].tolist() == pytest.approx([0, 0.2, 0.1])
        # Steps 60 to 69 are the first row at 1.2 or below.
        assert table["seconds_to_target"][0] == pytest.approx(70 * expected[0])
    assert len(launches) == 3
    assert [len(run_directories(Path("out", part))) for part in ("", "this-machine")] == [2, 3]
    output = capsys.readouterr().out
    assert "learning rate is untuned" in output
    assert "There is one seed" in output
    assert compare(options.replace("4", "2")) == 2
    assert "--workers differs from that of the jobs" in capsys.readouterr().err


@pytest.mark.slow
def test_reports_for_other_clusters_are_kept_once_and_the_users_files_stay(launches):
    options = "AllReduceSGD 'SGP(overlap=1)' --workers 4 --script train.py"
    predicted = f"{options} --step_seconds 0.5"
    assert compare(predicted) == 0
    summary = Path("out/summary.csv").read_bytes()
    notes = [Path("out", part, "AllReduceSGD/notes.md") for part in ("", "this-machine")]
    for path in notes:
        path.touch()
    for each in (predicted, options, predicted, options):
        assert compare(each) == 0
    assert all(path.exists() for path in notes)
    assert sorted(os.listdir("out/earlier")) == ["1", "2"]
    assert Path("out/earlier/1/summary.csv").read_bytes() == summary
    assert offbeat.load_run("out/earlier/1/AllReduceSGD").mode == "predicted"
    assert [len(run_directories(Path("out", part))) for part in ("", "this-machine")] == [2, 0]


def test_what_an_unfinished_job_wrote_is_kept(launches):
    weights = Path("jobs/AllReduceSGD,seed=0/out/model.pt")
    ("out" / weights).parent.mkdir(parents=True)
    ("out" / weights).touch()
    Jobs(command="train.py", workers=1, metrics=[], directory=Path("out")).run(
        "AllReduceSGD", None, 0
    )
    assert [*Path("out").rglob("model.pt")] == ["out/earlier/1" / weights]


@pytest.mark.slow
def test_the_table_the_target_and_the_report_agree_on_the_loss(launches, monkeypatch, capsys):
    monkeypatch.setattr("offbeat.report.html.write_report", write_report)
    options = "--workers 2 --script 'train.py --noisy' --cluster.bandwidth 1Gbit/s"
    assert compare(f"AllReduceSGD DiLoCo {options}") == 0
    table = pd.read_csv("out/summary.csv")
    assert table["training_loss"].tolist() == pytest.approx([1, 1.25])
    assert table["loss_gap"].tolist() == pytest.approx([0, 0.25])
    kept = read_target(Path("out"))
    assert (kept.metric, kept.value) == ("loss", pytest.approx(1.25))
    assert "The target is loss 1.25." in capsys.readouterr().out
    page = Path("out/report.html").read_text()
    ranking = page.partition('<table class="ranking')[2].partition("</table>")[0]
    titles = re.findall(r'<button type="button">(.*?)<', ranking)[1:]
    row = ranking.partition('data-value="DiLoCo (predicted)"')[2]
    cells = dict(zip(titles, map(float, re.findall(r'data-value="(.*?)"', row)), strict=False))
    assert (cells["training loss"], cells["loss gap"]) == pytest.approx((1.25, 0.25))
    assert cells["seconds to 1.25"] == pytest.approx(table["seconds_to_target"][1])
    assert cells["steps of all workers to 1.25"] == 2 * 70
    assert "predicted time (s" in page
    for wrong in ("(real)", "loop, wall time", "wall-clock", ">samples<"):
        assert wrong not in page
    assert offbeat.load_run("out/jobs/DiLoCo,seed=0/run").metrics[-1].loss == pytest.approx(1.1)


@pytest.mark.slow
def test_share_batches_runs_separate_jobs_for_asynchronous_methods_only(launches, capsys):
    options = "--workers 2 --script train.py"
    assert compare(f"AllReduceSGD ADPSGD {options}") == 0
    assert compare(f"AllReduceSGD ADPSGD {options} --share-batches") == 0
    assert [call[0] for call in launches] == ["AllReduceSGD", "ADPSGD", "ADPSGD"]
    assert Path("out/jobs/ADPSGD,seed=0,shared").is_dir()
    notes = re.findall(r"(?m)^(?:AllReduceSGD|ADPSGD): .*", capsys.readouterr().out)
    assert notes == ["ADPSGD: it shares nothing, as seed 0 shows."] * 2
    assert compare(f"AllReduceSGD DiLoCo {options} --share-batches") == 2
    assert "needs an asynchronous method" in capsys.readouterr().err


def test_a_missing_script_is_reported_as_missing(launches, capsys):
    assert compare("AllReduceSGD --workers 2 --script 'examples/gone.py --steps 3'") == 2
    assert "not found: examples/gone.py; the examples are in" in capsys.readouterr().err


@pytest.mark.slow
def test_balance_batches_adds_a_row_after_each_synchronous_method(launches, capsys):
    options = "--workers 2 --script train.py --balance-batches"
    assert compare(f"AllReduceSGD ADPSGD {options}") == 0
    names = ["AllReduceSGD", "AllReduceSGD (balanced)", "ADPSGD"]
    assert pd.read_csv("out/summary.csv")["method"].tolist() == names
    assert compare(f"AllReduceSGD {options} --cluster.slow '{{0: 3}}' --step_seconds 1") == 0
    assert pd.read_csv("out/summary.csv")["step_seconds"].tolist() == pytest.approx([3, 1.5], 0.1)
    assert compare(f"ADPSGD {options}") == 2
    assert "needs a synchronous method" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flag", "fails"), [("--resume", True), ("--short", True), ("--warm", False)]
)
def test_a_resumed_job_is_rejected_and_a_suspected_one_warned_of(flag, fails, launches, capsys):
    assert bool(compare(f"AllReduceSGD DiLoCo --workers 2 --script 'train.py {flag}'")) == fails
    assert "checkpoints" in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("DiLoCo --script train.py", "pass --workers"),
        ("--workers 2 --script train.py", "needs methods"),
        ("DiLoCo --workers 2 --script 'python train.py'", "leave out python"),
        ("DiLoCo --workers 2 --script train.py --num_seeds 3", "put {seed} into"),
        ("DiLoCo --workers 2 --script 'train.py {lr}'", "needs learning rates"),
        ("DiLoCo --workers 2 --script train.py --budget.epochs 3", "--budget does not apply"),
        ("DiLoCo --workers 2 --script train.py --target 0.9", "records no accuracy"),
        ("DiLoCo --step_seconds 1", "only with --script"),
    ],
)
def test_invalid_input_prints_a_single_error(options, message, launches, capsys):
    assert compare(options) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


SCRIPT = """
import sys, torch, torch.distributed as dist
sys.dont_write_bytecode = True
sys.path.append("library")
from settings import RATE
dist.init_process_group("gloo")
target = float(open("data/target").read()) + float(open(sys.argv[1]).read())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
torch.nn.init.zeros_(model.module.weight)
optimizer = torch.optim.SGD(model.parameters(), RATE)
for step in range(20):
    optimizer.zero_grad()
    (model(torch.ones(1)) - target).square().sum().backward()
    optimizer.step()
dist.destroy_process_group()
open("checkpoint", "w").close()
open("data/model", "w").write("trial")
print("weight", model.module.weight.item())
"""


@pytest.mark.slow
def test_a_script_reads_relative_paths_and_writes_to_its_own_directory(
    tmp_path, monkeypatch, capsys
):
    (project := tmp_path / "project" / "data").mkdir(parents=True)
    monkeypatch.chdir(project.parent)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    (project / "target").write_text("1")
    (project / "model").write_text("mine")
    (tmp_path / "offset").write_text("2")
    (project.parent / "train.py").write_text(SCRIPT)
    settings = Path("library/settings.py")
    settings.parent.mkdir()
    settings.write_text("RATE = 0.25")
    script = "--script 'train.py ../offset' --metric 'weight=weight (.+)'"
    assert compare(f"AllReduceSGD --workers 2 {script} --cluster.bandwidth 1Gbit/s") == 0
    run = offbeat.load_run("out/AllReduceSGD")
    assert run.metrics[0].loss == pytest.approx(sum(9 / 4**step for step in range(10)) / 10)
    assert pd.read_csv("out/summary.csv")["weight"][0] == pytest.approx(3, abs=1e-4)
    (job,) = project.parent.glob("out/jobs/*/out")
    assert "offbeat: training with" in job.with_name("output.txt").read_text()
    assert not job.with_name("warnings.jsonl").exists()
    assert {path.name for path in job.rglob("*")} == {"checkpoint", "data", "model"}
    assert (project / "model").read_text() == "mine"
    assert {path.name for path in project.parent.iterdir()} == {
        "data",
        "library",
        "train.py",
        "out",
    }
    assert "training loss" in (project.parent / "out" / "report.html").read_text().lower()
    settings.write_text("RATE = 0.5")
    assert compare(f"AllReduceSGD --workers 2 {script}") == 2
    assert "library/settings.py differs from the file that the jobs" in capsys.readouterr().err
    settings.write_text("RATE = 0.25  # Restored.")
    assert compare(f"AllReduceSGD --workers 2 {script}") == 0


FAILING_LAUNCHER = """#!/bin/sh
echo "offbeat: training with AsyncSGD on 2 ranks"
echo "{error}"
echo "offbeat: rank 1 failed with exit code 1; see the first error above"
exit 1
"""


def test_a_failed_job_reports_its_first_error_with_the_path_of_the_users_file(
    tmp_path, monkeypatch, capsys
):
    refusal = CannotShare("$PWD/train.py:54 calls all_reduce inside the shared loop")
    failures._print_error(None, CannotShare, refusal, None)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    (launcher := tmp_path / "launcher").write_text(
        FAILING_LAUNCHER.format(error=capsys.readouterr().err)
    )
    launcher.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(launcher))
    (out := tmp_path / "out").mkdir()
    jobs = Jobs(command="train.py", workers=2, metrics=(), directory=out)
    with pytest.raises(ScriptFailed, match=r"the script failed: train\.py:54 calls all_reduce"):
        jobs.run("AsyncSGD", None, 0)


def test_the_recorded_learning_rate_is_the_peak_of_a_one_cycle_schedule():
    sgd = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.5)
    torch.optim.lr_scheduler.OneCycleLR(sgd, 0.003, total_steps=10)
    run = script_run(methods.AllReduceSGD(), sgd, 2, has_resumed=False)
    assert run.description.learning_rate == 0.003
