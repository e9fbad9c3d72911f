"""Help opens with examples and common options, which work outside the repository."""

import importlib
import itertools
import shlex
import shutil
from pathlib import Path

import pytest

from offbeat.cli import main
from offbeat.cli.help import COMMANDS, GROUPS, example_lines, overview, short_help

REQUIRED = {
    "simulate": "",
    "run": "",
    "compare": "ADPSGD",
    "sweep": "",
    "plan": "",
    "hogwild": "SparseSVM",
    "calibrate": "",
    "analyze": "runs/adpsgd",
}
"""The commands that compute for long, with their positional arguments."""


class ReadyToTrain(BaseException):
    pass


@pytest.fixture
def without_training(first_release, tmp_path, monkeypatch):
    """Provide the runs that examples refer to, and stop commands after validation."""

    def stop(*arguments, **options):
        raise ReadyToTrain

    monkeypatch.chdir(tmp_path)
    for saved, name in {"simulated": "adpsgd", "real": "async", "checkpointed": "long"}.items():
        shutil.copytree(first_release / saved, f"runs/{name}")
    for name in REQUIRED:
        module = importlib.import_module(f"offbeat.cli.commands.{name}")
        outputs = {"run": "_directory", "calibrate": "_require_writable"}
        outputs |= dict.fromkeys(("compare", "sweep"), "grid_directory")
        monkeypatch.setattr(module, outputs.get(name, "locked_output_directory"), stop)
    monkeypatch.setattr("offbeat.cli.commands.replay.replay_run", stop)
    monkeypatch.setattr("offbeat.cli.commands.store.serve_store", stop)
    monkeypatch.setattr("offbeat.cli.commands.launch.Settings.export", stop)
    monkeypatch.setattr("offbeat.cli.commands.doctor.require_device", stop)
    monkeypatch.setattr("offbeat.cli.commands.study.run_study", stop)
    monkeypatch.setattr("offbeat.experimental.script_comparison.jobs.Jobs._launch", stop)
    monkeypatch.setattr("offbeat.problems.FashionMNIST.data", stop)  # It would be downloaded.
    Path("train.py").touch()


@pytest.mark.parametrize("name", COMMANDS)
def test_help_opens_with_the_summary_and_examples(name, capsys):
    assert main([name, "--help"]) == 0
    usage, summary, examples, following, *rest = capsys.readouterr().out.split("\n\n")
    if name not in (*REQUIRED, "launch", "study"):  # These also take options that are unlisted.
        assert all(option.split()[0] in "".join(rest) for option in COMMANDS[name].common)
    assert "<function" not in "".join(rest)
    assert usage.startswith(f"usage: offbeat {name}")
    assert summary == COMMANDS[name].summary
    assert examples.startswith(f"Examples:\n  offbeat {name}")
    if name in ("simulate", "run", "compare", "sweep"):
        assert "--optimizer.lr" in following
        assert "--problem.batch_size" in following


@pytest.mark.parametrize("name", COMMANDS)
def test_short_help_fits_on_one_screen(name, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    assert main([name, "-h"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) <= 30
    assert max(map(len, lines)) <= 100
    assert f"  {example_lines(name)[0]}" in lines
    if COMMANDS[name].common:
        assert lines[-1] == f"Run `offbeat {name} --help` for all options."


def test_short_help_ignores_the_arguments_of_a_script():
    assert short_help("simulate", ["--method", "SGD", "-h"])
    assert not short_help("launch", ["--method", "SGD", "train.py", "-h"])
    assert not short_help("export", ["--", "-h"])


@pytest.mark.slow
@pytest.mark.parametrize("line", [line for name in COMMANDS for line in example_lines(name)])
def test_every_help_example_passes_validation(line, without_training):
    arguments = shlex.split(line)[1:]
    if arguments[0] in (*REQUIRED, "replay", "store", "launch", "doctor", "study") and {
        "--method.help",
        "list",
    }.isdisjoint(arguments):
        with pytest.raises(ReadyToTrain):
            main(arguments)
    else:
        assert main(arguments) == 0


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.linux) if name == "calibrate" else name
        for name in REQUIRED
    ],
)
def test_common_options_in_the_help_pass_validation_together(name, without_training):
    Path("FILE").write_text("seed: 2\n")
    # These two select other ways to start a run.
    options = [
        text for text in COMMANDS[name].common if not text.startswith(("--resume", "--nodes"))
    ]
    with pytest.raises(ReadyToTrain):
        main(" ".join([name, REQUIRED[name], *options]).split())


def test_the_overview_lists_every_command_once_in_a_group():
    listed = [line.split()[0] for line in overview().splitlines() if line.startswith("  ")]
    assert [name for name in listed if name != "offbeat"] == [*itertools.chain(*GROUPS.values())]
    assert sorted(itertools.chain(*GROUPS.values())) == sorted(COMMANDS)
