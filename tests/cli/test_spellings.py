"""Every command reads names, lists and seeds alike, and Python accepts the same names."""

import pytest

import offbeat
from offbeat.cli import main
from offbeat.cli.commands import study
from offbeat.cli.errors import UsageError
from offbeat.cli.parsers import command_parser, parse_command
from offbeat.experiments.config import build, experiment_parser, parse
from offbeat.experiments.parsing.assignments import with_overrides
from offbeat.methods import ADPSGD, METHODS, SGD, SlowMo, StochasticGradientPush, method_class
from offbeat.methods.names import ALIASES
from offbeat.problems import LeastSquares
from offbeat.util.call_syntax import call_to_config, with_underscores

PARSER = experiment_parser("offbeat")
SMALL = "--problem LeastSquares --workers 2 --budget.samples 128"


def experiment(*options):
    return build(PARSER, parse(PARSER, with_underscores(options)))


@pytest.mark.parametrize(
    "path", ["data/cars.csv", "used-cars.csv", "/a b/2024.csv", "~/in.txt", ".", r"C:\new\5in.csv"]
)
def test_a_path_in_a_call_needs_no_quotes(path):
    config = call_to_config(f"A(a={path}, b=[{path}, -1], c=B(d = {path} , ), e={{0: None}})")
    inner = {"class_path": "B", "init_args": {"d": path}}
    assert config["init_args"] == {"a": path, "b": [path, -1], "c": inner, "e": {0: None}}


def test_method_names_and_paper_aliases_are_case_insensitive():
    for name, meant in (ALIASES | {name: name for name in METHODS}).items():
        assert method_class(name.upper()) is method_class(name.lower()) is METHODS[meant]
    assert method_class("Hogwild!") is METHODS["Hogwild"]
    with pytest.raises(ValueError, match="unknown method Hogwild\\+\\+"):
        method_class("Hogwild++")


@pytest.mark.parametrize(
    "options",
    [
        ["--method", "slowmo", "--method.inner=SGP"],
        ["--method=slow-mo(inner=sgp())"],
        ["--method", "{class_path: SLOWMO, init_args: {inner: sgp}}"],
        ["--config", "{method: slowmo, method.inner: SGP}"],
    ],
)
def test_paper_names_work_wherever_a_method_is_named(options):
    assert experiment(*options).method == SlowMo(inner=StochasticGradientPush())


def test_options_accept_hyphens_and_comma_separated_lists():
    made = experiment(
        *[
            "--method",
            "local-sgd",
            "--method.local-steps",
            "3",
            "--evaluate-every=64",
            "--optimizer",
            "Adam",
        ],
        *["--optimizer.betas", "0.5,0.6", "--schedule", "Steps", "--schedule.milestones=100"],
    )
    assert (made.method.local_steps, made.evaluate_every) == (3, 64)
    assert tuple(made.optimizer.keywords["betas"]) == (0.5, 0.6)
    assert made.schedule.milestones == (100,)
    unchanged = ["--out", "a-b", "--out=a-b", "--problem.types.a-b=c", "--", "--a-b"]
    assert with_underscores(unchanged) == unchanged
    parser = command_parser("hogwild")
    parser.add_argument("--workers", type=int, nargs="+")
    for options in ("--workers 4,16", "--workers=4,16", "--workers 4 16", "--workers [4,16]"):
        assert parse_command(parser, options.split()).workers == [4, 16]
    parser.add_argument("problems", nargs="*")
    assert parse_command(parser, ["--workers=4", "A(b=1,c=2)"]).problems == ["A(b=1,c=2)"]


def test_with_overrides_moves_earlier_settings_behind_the_overriding_class():
    options = with_overrides([("method.x", "1"), ("method", "A")], {"method.y": [2], "method": "B"})
    assert options == [("method", "A"), ("method", "B"), ("method.x", "1"), ("method.y", [2])]


def test_study_accepts_a_seed_count_or_consecutive_seeds_and_compare_rejects_both_options(
    capsys, monkeypatch
):
    loaded = []
    monkeypatch.setattr(study, "_run", lambda chosen, *_: loaded.append(chosen.seeds) or 0)
    monkeypatch.setattr(study, "check_study", lambda _: {})
    monkeypatch.setattr(study, "_warn_if_long", lambda *_: None)  # It would time every part.
    for seeds in ("--num-seeds 2", "--seeds 4", "--seeds 100,101,102"):
        assert main(f"study stragglers {seeds}".split()) == 0
    assert loaded == [2, 4, 3]
    assert main(["study", "stragglers", "--seeds", "4,7"]) == 2
    assert "consecutive seeds from 100; use --num_seeds 2" in capsys.readouterr().err
    assert main(f"compare sgd {SMALL} --seeds 0 --num-seeds 2".split()) == 2
    assert "both given" in capsys.readouterr().err


def test_python_api_accepts_cluster_presets_and_files_and_a_sweep_becomes_a_dataframe(tmp_path):
    small = {"problem": LeastSquares(), "budget": offbeat.Budget(samples=1024)}
    run = offbeat.simulate(ADPSGD(), cluster="one-straggler", **small)
    assert isinstance(run, offbeat.Run)
    assert run.experiment.cluster == offbeat.cluster.preset("one-straggler")
    (path := tmp_path / "cluster.yaml").write_text("workers: 1\nlatency: 5ms")
    base = offbeat.simulate(SGD(), cluster=str(path), **small).experiment
    assert base.cluster == offbeat.Cluster(workers=1, latency=0.005)
    table = offbeat.run_sweep(
        base, over={"seed": [0, 1]}, directory=tmp_path / "sweep"
    ).to_dataframe()
    header = (tmp_path / "sweep" / "sweep.csv").read_text().splitlines()[0]
    assert list(table.columns) == [*header.split(","), "method", "cluster.workers", "optimizer.lr"]
    assert list(table["seed"]) == [0, 1]
    with pytest.raises(ValueError, match="did you mean one-straggler"):
        offbeat.simulate(SGD(), cluster="one-stragler")


def test_aliases_with_a_colon_are_neither_accepted_nor_suggested():
    parser = command_parser("simulate")
    parser.add_argument("--model", "--model:keep", type=str)  # As jsonargparse 4.55 adds them.
    assert parse_command(parser, ["--model", "a"]).model == "a"
    for option in ("--model:keep", "--modl"):
        with pytest.raises(UsageError, match=rf"unknown option {option}; did you mean --model\?$"):
            parse_command(parser, [option, "a"])
