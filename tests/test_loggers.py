"""Tests that read back what the loggers wrote."""

import json
import os
import re
import runpy
import sys
from functools import partial
from unittest.mock import MagicMock, Mock

import pytest
import torch
import torch.nn.functional as F
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.plugins.hparams import metadata
from torch.utils.data import TensorDataset

from offbeat import Budget, Cluster, simulate
from offbeat.cli import main
from offbeat.cli.training import train_and_save
from offbeat.loggers import SubprocessLogger, TensorBoard, WeightsAndBiases, settings
from offbeat.methods import SGD, LocalSGD
from offbeat.problems import LeastSquares, Supervised
from offbeat.simulator.building import build_experiment

pytestmark = pytest.mark.slow

SMALL = {"cluster": Cluster(workers=2), "budget": Budget(samples=640)}


def events_of(directory):
    stored = EventAccumulator(str(directory))
    stored.Reload()
    return stored


def test_tensorboard_has_every_evaluation_against_samples_and_virtual_seconds(tmp_path):
    with TensorBoard(tmp_path) as progress:
        run = simulate(LocalSGD(), progress=progress, **SMALL)
    stored = events_of(tmp_path)
    for name in ("accuracy", "loss", "consensus", "bytes"):
        found = [(e.step, e.wall_time, e.value) for e in stored.Scalars(name)]
        assert found == [
            (row.samples, row.seconds, pytest.approx(getattr(row, name), rel=1e-6))
            for row in run.metrics
        ]


def test_nan_metrics_are_not_logged(tmp_path):
    with TensorBoard(tmp_path) as progress:
        simulate(SGD(), LeastSquares(), progress=progress, **SMALL)
    assert set(events_of(tmp_path).Tags()["scalars"]) == {
        *("loss", "consensus", "bytes", "epoch", "train_loss"),
        *("parameter_norm", "distance_from_start", "distance_to_optimum", "suboptimality"),
    }


def test_settings_are_flattened_to_dotted_option_names():
    run = simulate(LocalSGD(local_steps=3), LeastSquares(), **SMALL)
    found = settings(run.experiment)
    assert found["method"] == "offbeat.methods.LocalSGD" or found["method"].endswith("LocalSGD")
    assert found["method.local_steps"] == 3
    assert found["optimizer.lr"] == 0.1
    assert found["cluster.workers"] == 2


@pytest.mark.parametrize("slow", [{0: 3.0}, {1: 3.0}])
def test_settings_keep_the_ranks_of_slow_workers(slow):
    experiment = build_experiment("test", method=SGD(), cluster=Cluster(workers=2, slow=slow))
    assert settings(experiment)["cluster.slow"] == slow


def test_log_option_writes_into_the_run_directory(tmp_path):
    options = ["--problem", "LeastSquares", "--cluster.workers", "2", "--budget.samples", "640"]
    argv = ["simulate", "--method", "SGD", *options, "--log", "tensorboard"]
    argv += ["--cluster.slow", "{1: 3}"]
    assert main([*argv, "--out", str(tmp_path / "run")]) == 0
    stored = events_of(tmp_path / "run/tensorboard")
    assert stored.Scalars("loss")
    assert stored.Tags()["tensors"] == ["settings/text_summary"]
    summaries = stored.PluginTagToContent("hparams")
    # With an experiment summary, the table would have the columns of only one run.
    assert set(summaries) == {metadata.SESSION_START_INFO_TAG, metadata.SESSION_END_INFO_TAG}
    content = summaries[metadata.SESSION_START_INFO_TAG]
    hyperparameters = metadata.parse_session_start_info_plugin_data(content).hparams
    assert hyperparameters["cluster.workers"].number_value == 2
    assert hyperparameters["method"].string_value.endswith("SGD")


def test_wandb_offline_writes_its_file_and_leaves_the_active_run_alone(tmp_path, monkeypatch):
    import wandb

    monkeypatch.setenv("WANDB_SILENT", "true")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    (tmp_path / "active").mkdir()
    quiet = wandb.Settings(console="off", x_disable_stats=True)
    active = wandb.init(mode="offline", dir=tmp_path / "active", settings=quiet)
    experiment = build_experiment("test", method=SGD())
    logged = WeightsAndBiases(project="test", directory=tmp_path, experiment=experiment)
    try:
        assert logged._run.config["optimizer"]["lr"] == 0.1
        run = simulate(SGD(), LeastSquares(), progress=logged, **SMALL)
        summary = dict(logged._run.summary)
        logged.close()
        assert wandb.run is active
        active.log({"own": 1})
        assert "loss" not in dict(active.summary)
    finally:
        wandb.teardown()
    last = run.metrics[-1]
    assert (summary["samples"], summary["seconds"]) == (last.samples, last.seconds)
    assert summary["loss"] == pytest.approx(last.loss)
    assert "accuracy" not in summary
    (stored,) = (tmp_path / "wandb").glob("offline-run-*/*.wandb")
    assert stored.stat().st_size > 0


def test_wandb_gets_nested_settings_whose_keys_have_no_periods(monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", wandb := Mock())
    data = TensorDataset(torch.zeros(64, 2), torch.zeros(64, 1))
    problem = Supervised(
        model_factory=partial(torch.nn.Linear, 2, 1),
        train=data,
        test=data,
        loss_function=F.mse_loss,
        batch_size=4,
        metrics={"error@0.5": F.l1_loss},
    )
    method, cluster = LocalSGD(local_steps=3), Cluster(workers=2, slow={0: 3.0})
    experiment = build_experiment("test", method=method, problem=problem, cluster=cluster)
    WeightsAndBiases(experiment=experiment)
    config = wandb.init.call_args.kwargs["config"]
    assert config["method"]["class_path"].endswith("LocalSGD")
    assert config["method"]["local_steps"] == 3
    assert config["optimizer"]["lr"] == 0.1
    assert config["cluster"]["compute"]["seconds"] == 0.01
    assert config["cluster"]["slow"] == {"0": 3.0}
    assert list(config["problem"]["metrics"]) == ["error@0_5"]
    keys = re.findall(r'"([^"]*)":', json.dumps(config))
    assert not [key for key in keys if "." in key or key == "init_args"]


@pytest.mark.parametrize("package", ["tensorboard", "wandb"])
def test_missing_logger_package_prints_one_error(package, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, package, None)
    monkeypatch.chdir(tmp_path)
    argv = ["simulate", "--method", "SGD", "--problem", "LeastSquares", "--log", package]
    assert main([*argv, "--out", "run"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line == f"offbeat: {package} is not installed: pip install 'offbeat[{package}]'"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("log", "mode"), [("wandb", "offline"), ("wandb-online", "online")])
def test_wandb_mode_is_online_only_with_log_wandb_online(log, mode, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", wandb := Mock())
    options = ["--problem", "LeastSquares", "--budget.samples", "640", "--log", log]
    assert main(["simulate", "--method", "SGD", *options, "--out", str(tmp_path / "run")]) == 0
    assert wandb.init.call_args.kwargs["mode"] == mode
    wandb.init().finish.assert_called_once_with(exit_code=0)


@pytest.mark.parametrize(
    ("given", "variable", "project"), [(None, "", "offbeat"), (None, "b", "b"), ("a", "b", "a")]
)
def test_wandb_project_defaults_to_the_environment_variable(given, variable, project, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", wandb := Mock())
    monkeypatch.setenv("WANDB_PROJECT", variable)
    WeightsAndBiases(given)
    assert wandb.init.call_args.kwargs["project"] == project


def test_a_run_that_returns_an_error_is_not_logged_as_a_success(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", wandb := Mock())
    run = simulate(SGD(), LeastSquares(), **SMALL)

    def fail(experiment, progress, directory):
        progress(run.metrics[0])
        return Mock(metrics=[], error="a worker raised")

    for log in ("wandb", "tensorboard"):
        train_and_save(fail, run.experiment, tmp_path, log)
    wandb.init().finish.assert_called_once_with(exit_code=1)
    summaries = events_of(tmp_path / "tensorboard").PluginTagToContent("hparams")
    assert set(summaries) == {metadata.SESSION_START_INFO_TAG}


@pytest.mark.filterwarnings("ignore:'offbeat.loggers' found in sys.modules")
def test_an_exception_marks_the_wandb_run_of_a_subprocess_as_failed(tmp_path, monkeypatch):
    def prepare_child(command, stdin, **_):
        monkeypatch.setattr(sys, "argv", command[-3:])
        monkeypatch.setattr(sys, "stdin", os.fdopen(os.dup(stdin)))
        return MagicMock(wait=Mock(return_value=0))

    monkeypatch.setitem(sys.modules, "wandb", wandb := Mock())
    monkeypatch.setattr("subprocess.Popen", prepare_child)
    with pytest.raises(KeyError), SubprocessLogger("wandb", tmp_path):
        raise KeyError
    with sys.stdin:  # The child's code runs here, because a new process would take seconds.
        runpy.run_module("offbeat.loggers", run_name="__main__")
    wandb.init().finish.assert_called_once_with(exit_code=1)
