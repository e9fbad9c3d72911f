"""`distribute(out=...)` records a job and prints its status, without changing its result."""

import io
import json
import math
import os
import re
import signal
import sys
import time
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import torch.distributed as dist
from rich.console import Console
from rich.progress import track
from safetensors.torch import save_file
from torch import nn
from torch.utils.checkpoint import checkpoint

from offbeat import distribute, load_run, methods
from offbeat.calibration.saved_run import fit_run
from offbeat.cli import main
from offbeat.runs.scripts import script_run
from tests.support.loop_job import flat
from tests.support.loop_ranks import assert_fine, destroy_group, rank_and_size, run_ranks
from tests.support.paces import gathered
from tests.support.runtime import (
    Alignment,
    Coordinates,
    ErrorGuard,
    LossReader,
    Report,
    Sample,
    Status,
    Step,
    Totals,
    history,
    is_sampled,
    monitor,
    watch_output,
)

STEPS, SLEEP = 20, 0.05


def distance(model, step):
    """A quadratic loss, for which the correction to the consensus model's loss is exact."""
    return (model.weight - math.sin(step)).square().sum()


def train(method, steps=STEPS, sleep=0.0, **options):
    """Return the model, and the loss and parameters of each step."""
    torch.manual_seed(0)
    rank, model, seen = rank_and_size()[0], nn.Linear(3, 2, bias=False), []
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    with distribute(model, sgd, method=method, timeout=60, **options) as optimizer:
        for step in range(steps):
            time.sleep(sleep * (rank == 1))
            loss = distance(model, step)
            seen.append((loss.item(), model.weight.detach().clone()))
            optimizer.zero_grad()
            loss.backward()
            model.weight.grad += torch.randn(2, 3) * rank
            optimizer.step()
        return model, seen, optimizer.stats()


def jobs(out):
    dist.init_process_group("gloo")
    for name, method, options in (
        ("all-reduce", methods.AllReduceSGD(), {"sync_gradients": True}),
        ("diloco", methods.DiLoCo(local_steps=10), {"log": "tensorboard"}),
    ):
        recorded, seen, stats = train(method, sleep=SLEEP, out=out / name, **options)
        options.pop("log", None)
        plain, _, unrecorded = train(method, **options)
        assert flat(recorded).equal(flat(plain))
        assert (stats["steps"], stats["learning_rate"]) == (STEPS, 0.1)
        assert stats["loss"] == seen[-1][0]
        assert stats["bytes"] == unrecorded["bytes"] > 0
        assert math.isnan(unrecorded["loss"])
        torch.save(gathered(seen), out / f"{name}-{dist.get_rank()}.pt")
    train(methods.AsyncSGD(), sleep=SLEEP / 5, out=out / "async")
    train(methods.AsyncSGD(), steps=3, out=out / "async")
    late_start(out / "late")
    destroy_group()


def late_start(folder):
    """Rank 0 is slow to open the record, and takes its first step after rank 1 has taken five."""
    describe, rank, model = history.script_run, dist.get_rank(), nn.Linear(3, 2, bias=False)
    history.script_run = lambda *args, **kwargs: time.sleep(0.5) or describe(*args, **kwargs)
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    with distribute(model, sgd, method=methods.AsyncSGD(), out=folder) as optimizer:
        for turn, steps in ((1, 5), (0, 1)):
            for step in range(steps * (rank == turn)):
                distance(model, step).backward()
                optimizer.step()
            dist.barrier()
        old = optimizer.state_dict(exact=False) if rank == 0 else None
        dist.broadcast_object_list(saved := [old])
        optimizer.load_state_dict(saved[0] | {"completed_steps": 7 - 4 * rank})


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    out = tmp_path_factory.mktemp("jobs")
    assert_fine(ended := run_ranks(jobs, 2, out))
    assert "offbeat:" not in ended[1].output
    return out, ended[0].output


@pytest.mark.slow
@pytest.mark.parametrize(("name", "label"), [("all-reduce", "AllReduceSGD"), ("diloco", "DiLoCo")])
def test_summary_and_calibration_identify_the_slow_rank(recorded, name, label):
    out, output = recorded
    assert re.search(rf"{label}\S*: rank 1 was [\d.]+ times slower; the others waited \d+%", output)
    table = pd.read_csv(out / name / "workers.csv").groupby("worker").last()
    assert table["steps"].tolist() == [STEPS, STEPS]
    run = load_run(out / name)
    waits = run.trace.waits[run.trace.waits["node"] == 0]
    # Only lower bounds hold on a busy machine.
    assert (waits["end_ns"] - waits["start_ns"]).sum() / 1e9 > STEPS * SLEEP / 2
    said = re.search(rf"{label}\S*: rank 0 took .* waited ([\d.]+) s", output)[1]
    rows = pd.read_csv(out / name / "workers.csv").query("worker == 0")
    in_file = (np.diff([0, *rows["steps"]]) * rows["wait_seconds"]).sum()
    assert in_file == pytest.approx(float(said), abs=0.051)
    assert f": {run.summary}\n" in output
    assert any("is an estimate" in note for note in run.notes) == (name == "diloco")
    settings = fit_run(run).settings
    assert settings["compute"].seconds * settings["slow"][1] >= SLEEP
    assert (settings["workers"], settings["shapes"]) == (2, ((2, 3),))


def test_run_directory_has_worker_losses_and_consensus_distance(recorded):
    run, seen = load_run(recorded[0] / "diloco"), torch.load(recorded[0] / "diloco-0.pt")
    assert [row.steps for row in run.metrics] == [20, 40]
    for row, steps in zip(run.metrics, (range(10), range(10, 20)), strict=True):
        own = np.mean([worker[step][0] for worker in seen for step in steps])
        assert (row["worker_loss"], row["learning_rate"]) == pytest.approx((own, 0.1))
        gaps = [(seen[0][s][1] - seen[1][s][1]).norm().item() / 2 for s in steps if is_sampled(s)]
        assert row.consensus == pytest.approx(np.mean(gaps), rel=1e-5)
        # For this loss, the workers' mean exceeds that of their mean by the squared distance.
        assert row.loss == pytest.approx(own - np.mean(np.square(gaps)), rel=1e-5)
    assert load_run(recorded[0] / "all-reduce").metrics[-1].consensus == 0
    assert any((recorded[0] / "diloco" / "tensorboard").iterdir())


def test_a_second_job_in_the_same_directory_moves_the_first_to_the_earlier_folder(recorded):
    first, second = (load_run(recorded[0] / "async" / path) for path in ("earlier/1", "."))
    assert (first.metrics[-1].steps, second.metrics[-1].steps) == (2 * STEPS, 6)
    slow = first.trace.steps[first.trace.steps["node"] == 1]
    assert 0 < slow["staleness"].sum() <= STEPS


def test_trace_of_a_late_rank_shows_the_staleness_and_delay_of_its_first_step(recorded):
    trace = load_run(recorded[0] / "late").trace
    assert trace.steps[trace.steps["node"] == 0]["staleness"].tolist() == [5]
    assert trace.gradients[trace.gradients["node"] == 0]["start_ns"].min() >= 0.5e9


def test_loading_different_checkpoints_on_two_ranks_prints_a_warning(recorded):
    assert "different checkpoints: step 7 on rank 0 and step 3 on rank 1" in recorded[1]


@pytest.mark.slow
def test_cli_commands_read_the_run_directory_of_a_script_or_explain_why_they_cannot(
    recorded, tmp_path, capsys
):
    folders = [str(recorded[0] / name) for name in ("all-reduce", "diloco")]
    assert main(["report", *folders, "--out", str(tmp_path / "report.html")]) == 0
    page = (tmp_path / "report.html").read_text()
    assert "training loss" in page.lower()
    assert "test loss" not in page.lower()
    assert main(["report", folders[1], "--out", str(tmp_path / "report.html")]) == 0
    opening = r'class="answer">Rank 1 was [\d.]+ times slower; the others waited \d+%'
    assert re.search(opening, (tmp_path / "report.html").read_text())
    assert main(["compare", *folders]) == 0
    assert "training loss" in " ".join(capsys.readouterr().out.split())
    assert main(["export", folders[1], "--format", "png", "--out", str(tmp_path / "figures")]) == 0
    assert main(["calibrate", folders[1], "--out", str(tmp_path / "cluster.yaml")]) == 0
    capsys.readouterr()
    for command in ("replay", "analyze"):
        assert main([command, folders[1]]) != 0
        assert "was recorded from a script" in capsys.readouterr().err


def killed(out):
    monitor.REPORT_EVERY, history.EVENT_DELAY_SECONDS = 0.05, 0
    model = nn.Linear(3, 2, bias=False)
    sgd = torch.optim.SGD(model.parameters(), 0.01)
    optimizer = distribute(model, sgd, method=methods.LocalSGD(), out=out / "run")
    while len(load_run(out / "run").metrics) < 2:  # The run can be read during training.
        distance(model, 0).backward()
        optimizer.step()
        optimizer.zero_grad()
    os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.slow
def test_run_directory_of_a_killed_job_loads_and_is_reported_as_unfinished(tmp_path):
    assert run_ranks(killed, 1, tmp_path)[0].returncode == -signal.SIGKILL
    run = load_run(tmp_path / "run")
    assert (run.stop, run.metrics[0].steps) == ("unfinished", 10)
    assert main(["report", str(tmp_path / "run"), "--out", str(tmp_path / "report.html")]) == 0
    assert "still running or was killed" in (tmp_path / "report.html").read_text()


def test_loss_reader_sums_unscaled_losses_and_returns_none_if_unknown():
    weight, scaler, scales = torch.ones(2, requires_grad=True), torch.GradScaler("cpu"), []
    backward, reader = torch.autograd.backward, LossReader(ErrorGuard("it"), scales.append)
    try:
        for part in (1.0, 2.0):
            inner = checkpoint(torch.square, weight, use_reentrant=True)
            scaler.scale(part * inner.sum()).backward()
        assert (reader.take(), reader.take()) == (6.0, None)
        assert [*map(float, scales)] == [scaler.get_scale()] * 2
        weight.sum().backward()
        reader.note_other_step()
        with torch.device("cpu"):  # This makes `backward` call itself.
            torch.autograd.backward([3 * weight.sum(), weight[0]])
        assert reader.take() == 7.0
        (2 * weight).backward(torch.ones(2))
        weight.sum().backward()
        assert reader.take() is None
    finally:
        reader.close()
    assert torch.autograd.backward is backward


def test_samples_aligned_by_time_estimate_the_consensus_distance():
    generator = torch.Generator().manual_seed(0)
    models = [[torch.randn(size, generator=generator) for size in (30_000, 7, 9_000)] for _ in "ab"]
    fast, slow = (Coordinates(model).sample(1.0).numpy() for model in models)
    alignment = Alignment(2)
    alignment.pending[0].extend([Sample(1, 0, slow), Sample(2, 0, fast), Sample(3, 0, fast)])
    assert [*alignment.estimates(absent=())] == []
    alignment.pending[1].append(Sample(2, 0, slow))  # Its step has spanned two ticks.
    expected = (torch.cat(models[0]) - torch.cat(models[1])).norm().item() / 2
    distances = [found for _, found, _ in alignment.estimates(absent=())]
    assert distances == pytest.approx([0, expected], rel=0.03)


def report(totals, steps=(), *, is_waiting=False):
    return Report(totals=totals, steps=[*steps], samples=[], is_waiting=is_waiting, is_last=False)


def test_the_status_names_a_slow_a_stalled_and_a_silent_rank():
    status = Status(3, "rank", is_synchronous=True)
    for rank, computing in enumerate((2.5, 2.5, 10.0)):
        status.add(
            rank,
            report(Totals(50, 10.0, computing), [Step(49, 10, 0, 0, 1.0 + rank, 0, 0, 0)]),
            10.0,
        )
    assert status.line(9.0) is None
    assert status.line(10.0) == (
        "step 50, training loss 2, 0.2 s per step; rank 2 was 4.0 times slower; the others waited "
        "75% of the time"
    )
    for rank in range(3):
        status.add(rank, report(status.totals[rank], is_waiting=rank != 1), 25.0)
    assert status.line(25.0) == "step 50, training loss 2; the others are waiting for rank 1"
    for rank in range(2):
        status.add(rank, report(status.totals[rank], is_waiting=True), 50.0)
    assert status.line(50.0) == "step 50, training loss 2; rank 2 stopped reporting"
    assert Status(1, "rank", True, has_resumed=True).line(10.0) == "step 0 after resuming"
    untimed = Status(2, "rank", is_synchronous=True)
    for rank in range(2):
        untimed.add(rank, report(Totals(steps=1, seconds=1.0)), 1.0)
    assert untimed.verdict().startswith("no rank was much slower")


def test_metrics_are_read_from_whole_lines_of_the_output(monkeypatch):
    for name in ("stdout", "stderr"):
        monkeypatch.setattr(sys, name, stream := io.StringIO())
        monkeypatch.setattr(sys, f"__{name}__", stream)
    found = []
    for step in track(range(2), console=Console(force_terminal=True)):  # It replaces both streams.
        if step == 0:
            watch_output({"score": r"score (\S+)"}, lambda name, value: found.append(value))
        print("score", 7)
    Console(force_terminal=True).print("score 8")  # In color.
    print("score", 0.25, end="")
    print(".\nscore 1.5e-03,\nscore unknown")
    print("offbeat: score 1\nscore -2", file=sys.stderr)
    assert found == [7, 7, 8, 0.25, 0.0015, None, -2]


def test_history_merges_rows_and_caps_the_trace_of_a_long_job(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(history, "MAX_ROWS", 8)
    monkeypatch.setattr(history, "MAX_TRACED", 100)
    sgd = torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1)
    run = script_run(methods.LocalSGD(), sgd, 1, has_resumed=False)
    record = history.History(tmp_path, run, None, is_synchronous=True)
    steps = [Step(n, n + 1.0, 1.0, 0.0, float(n), 0.1, 4, 0) for n in range(1000)]
    record.add(0, report(Totals(1000, 1000.0), steps))
    record.update(math.inf, ())
    record.save()
    saved = load_run(tmp_path)
    assert [row.steps for row in saved.metrics] == [*range(160, 1000, 160), 1000]
    assert [row.loss for row in saved.metrics[:2]] == [79.5, 239.5]
    assert (saved.metrics[-1].bytes, len(saved.trace.gradients), saved.traced) == (4000, 100, 100)
    workers = pd.read_csv(tmp_path / "workers.csv")
    assert workers["steps"].tolist() == [*range(127, 1000, 128), 1000]
    assert not (tmp_path / "model.safetensors").exists()


def test_old_run_directory_loads_with_or_without_its_empty_model_file(tmp_path):
    sgd = torch.optim.SGD(nn.Linear(1, 1).half().parameters(), 0.1)
    script_run(methods.LocalSGD(), sgd, 1, has_resumed=False).save(tmp_path)
    assert load_run(tmp_path).vector.dtype == torch.half
    saved = json.loads((tmp_path / "run.json").read_text())
    del saved["format"], saved["dtype"], saved["summary"]
    (tmp_path / "run.json").write_text(json.dumps(saved))
    assert load_run(tmp_path).vector.dtype == torch.float32
    save_file({"none": torch.empty(0).half()}, tmp_path / "model.safetensors")
    assert load_run(tmp_path).vector.dtype == torch.half


def test_a_loop_whose_loss_cannot_be_read_says_so_once(tmp_path, capsys):
    sgd = torch.optim.SGD((model := torch.nn.Linear(2, 2)).parameters(), 0.1)
    with distribute(model, sgd, method=methods.SGD(), out=tmp_path) as optimizer:
        for _ in range(20):
            optimizer.zero_grad()
            model(torch.ones(2)).backward(torch.ones(2))
            optimizer.step()
    run = load_run(tmp_path)
    assert [(row.steps, math.isnan(row.loss)) for row in run.metrics] == [(10, True), (20, True)]
    assert any("the loss of some steps is unknown" in note for note in run.notes)
    assert capsys.readouterr().err.count("the loss of some steps is unknown") == 1


def test_a_resumed_loop_appends_to_the_metrics_in_its_run_directory(tmp_path):
    model, saved = torch.nn.Linear(2, 1), None
    for _ in range(2):
        sgd = torch.optim.SGD(model.parameters(), 0.1)
        with distribute(model, sgd, method=methods.SGD(), out=tmp_path) as optimizer:
            if saved is not None:
                optimizer.load_state_dict(saved)
            for _ in range(20):
                optimizer.zero_grad()
                model(torch.ones(2)).square().sum().backward()
                optimizer.step()
            saved = optimizer.state_dict()
    assert [row.steps for row in load_run(tmp_path).metrics] == [10, 20, 30, 40]
