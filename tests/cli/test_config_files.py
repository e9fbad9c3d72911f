"""Every key of a config file takes effect or is rejected by name, and limits are enforced."""

import csv
import os
from pathlib import Path

import pytest
import yaml

from offbeat.cli import main
from offbeat.cli.errors import UsageError
from offbeat.cli.machines import nodes_file
from offbeat.cli.machines import options as machine_options
from offbeat.cli.training import add_checkpoint_options, training_parser
from offbeat.experiments.config import load_experiment
from offbeat.experiments.config_diff import settings
from offbeat.experiments.parsing.command_options import read_arguments
from offbeat.textio.csv_output import read_rows

SIMULATE = "simulate --method AsyncSGD --config c.yaml"
RUN = "run --method AsyncSGD --config c.yaml"
CLUSTER = "simulate --method SGD --cluster c.yaml"
SMALL = "workers: 2\nbudget: {samples: 64}\njobs: 1\nout: out\n"
THOUSAND = ",".join(map(str, range(1, 1001)))
ALIASES = "a0: &a0 [1]\n" + "".join(f"a{k + 1}: &a{k + 1} [*a{k}, *a{k}]\n" for k in range(40))


@pytest.fixture
def call(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def call(line, text="", code=0):
        Path("c.yaml").write_text(text, encoding="utf-8")
        returned = main(line.split())
        out, err = capsys.readouterr()
        assert returned == code, err
        return err if code else out

    return call


@pytest.mark.parametrize(
    ("line", "text", "expected"),
    [
        (SIMULATE, "\ufeffworkers: 2\nplots: true", {"cluster.workers": 2, "plots": True}),
        (
            f"{SIMULATE} --workers 3 --out b",
            "workers: 2\nout: a",
            {"cluster.workers": 3, "out": "b"},
        ),
        (f"{SIMULATE} --cluster one-straggler", "workers: 2", {"cluster.workers": 2}),
        (SIMULATE, "budget: {samples: 1e3}", {"budget.samples": 1000}),
        (
            SIMULATE,
            "budget.samples: 512\noptimizer.lr: 2",
            {"budget.samples": 512, "optimizer.lr": 2},
        ),
        (SIMULATE, "method: {class_path: AsyncSGD, servers: 2}", {"method.servers": 2}),
        (
            RUN,
            "checkpoint: 0.2\ntls: a\ntake-part: true",
            {"checkpoint": 0.2, "tls": "a", "take_part": True},
        ),
        (CLUSTER, "cluster:\n  workers: 2", {"cluster.workers": 2}),
        (
            CLUSTER,
            "preset: one-straggler\nworkers: 2",
            {"cluster.workers": 2, "cluster.slow.0": 4},
        ),
        ("simulate --method SGD --budget c.yaml", "samples: 1e3", {"budget.samples": 1000}),
        (f"{SIMULATE} --budget.samples 1.5e3", "seed: 0", {"budget.samples": 1500}),
    ],
)
def test_config_file_keys_appear_in_the_printed_config(call, line, text, expected):
    printed = settings(yaml.safe_load(call(f"{line} --print_config", text)))
    assert {key: printed[key] for key in expected} == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "text", "message"),
    [
        (SIMULATE, "patience: 1", "c.yaml: `offbeat simulate` has no option patience"),
        (SIMULATE, "config: other.yaml", "has no option config"),
        (SIMULATE, "lr: 1", "did you mean optimizer.lr?"),
        (SIMULATE, "cluster: {}\ncluster: {}", "line 2: duplicate key 'cluster'"),
        (SIMULATE, "workers: 2\ncluster: {workers: 3}", "cluster.workers is set twice"),
        (SIMULATE, "method:\n  class_path:", "method names no class"),
        (SIMULATE, "seed: " + "[" * 2000 + "]" * 2000, "nested more than 64 levels"),
        (SIMULATE, ALIASES, "aliases expand to more than 100,000 values"),
        (SIMULATE + ' --budget {"samples":1,"samples":2}', "seed: 1", "--budget: duplicate key"),
        (RUN, "tls: certificates", "--tls requires --join"),
        # The invalid interval prevents a launch even if the limit is broken.
        (RUN, "workers: 1025\ncheckpoint: -1", "one machine supports at most 1,024"),
        (RUN, "tls: true", "tls cannot be true"),
        (RUN, "resume: nowhere", "--resume nowhere: no such directory"),
        (CLUSTER, "workers: 2\nslow:\n\t0: 4.0", "c.yaml, line 3 is not valid YAML"),
        (CLUSTER, "cluster: {}\nseed: 1", "pass the file with --config"),
        ("compare --config examples/digits.yaml", "", "exist; the examples are in offbeat's repo"),
        ("launch --method DiLoCo ./examples/digits_ddp.py", "", "repository, not in the wheel"),
        ("sweep --config c.yaml", "log: wandb", "`offbeat sweep` has no option log"),
        ("compare --config c.yaml", "evaluate_on: validation", "remove evaluate_on"),
        ("compare . --config c.yaml", "seed: 1", "--seed does not apply to saved runs"),
        (
            "sweep --method SGD --out out --config c.yaml",
            f"over: {{seed: [{THOUSAND}], delay: [{THOUSAND}], threads: [{THOUSAND}]}}",
            "1,000,000,000 cells; the limit is 100,000",
        ),
        ("topologies --workers 10000000", "", "at most 16,384"),
        ("topologies Complete --workers 10000", "", "99,990,000 edges exceed the limit"),
        ("hogwild SparseSVM --workers 10000000", "", "at most 65,536"),
        (SIMULATE, "workers: 1e7", "at most 1,000,000"),
    ],
    ids=lambda value: value[:24],
)
def test_invalid_configs_print_a_single_error(call, line, text, message):
    [error] = call(line, text, code=2).splitlines()
    assert message in error


def test_topologies_refuses_a_graph_that_does_not_fit_in_memory(call, monkeypatch):
    def error(options):
        [line] = call(f"topologies {options}", "", code=2).splitlines()
        return line

    def exhaust(*arguments, **keywords):
        raise MemoryError

    monkeypatch.setattr("offbeat.cli.commands.topologies.memory_available", lambda: 1e8)
    assert "3,998,000 edges need at least 0.32 GB" in error("Complete --workers 2000")
    assert "0.30 GB of memory, but 0.10 GB" in error("Complete --workers 1000 --draw a.png")
    monkeypatch.setattr("offbeat.report.graphs.draw_topologies", exhaust)
    assert "--draw ran out of memory; lower --workers from 16" in error("Ring --draw a.png")
    monkeypatch.setattr("offbeat.cli.commands.topologies.properties", exhaust)
    assert "Ring ran out of memory; lower --workers from 16" in error("Ring")
    assert os.listdir() == ["c.yaml"]


def test_print_config_output_is_accepted_as_a_config_file(call):
    call(f"{SIMULATE} --print_config", call(f"{RUN} --print_config"))
    printed = call("compare SGD --seeds 1,2 --print_config")
    assert "methods:\n- SGD\n" in printed
    assert "class_path: offbeat.methods.DPSGD" in call("simulate --method DPSGD --print_config")
    assert "seeds: 1,2" in call("compare --config c.yaml --print_config", printed)


def test_the_printed_config_of_a_sweep_keeps_its_own_options(call):
    swept = "optimizer=SGD(momentum=0.9),SGD"
    line = f"sweep --real --method SGD --over {swept} --optimizer.lr 0.3 --out out --print_config"
    config = yaml.safe_load(printed := call(line))
    assert (config["real"], config["over"]) == (True, [swept, "optimizer.lr=0.3"])
    assert settings(config)["optimizer.momentum"] == 0
    assert call("sweep --config c.yaml --print_config", printed) == printed


def test_the_printed_config_of_a_sweep_describes_one_run(call, capsys):
    printed = call("sweep --method SGD --over seed=3,4 --jobs 2 --out out --print_config")
    config = yaml.safe_load(call("simulate --config c.yaml --print_config", printed))
    assert (config["seed"], config["out"]) == (3, None)
    assert load_experiment("c.yaml").seed == 3
    [notice] = capsys.readouterr().err.splitlines()
    assert "c.yaml describes a sweep" in notice
    [error] = call(SIMULATE, "methods: [SGD]\nover: [delay=1]", code=2).splitlines()
    assert "has no option" in error


def test_optimizer_dict_kwargs_take_effect(tmp_path):
    path = tmp_path / "c.yaml"
    path.write_text("method: SGD\noptimizer: {class_path: SGD, dict_kwargs: {momentum: 0.5}}")
    assert load_experiment(path).optimizer.keywords["momentum"] == 0.5


def test_a_sweep_from_a_config_file_escapes_formulas_in_its_csv(call):
    Path("=1+1.yaml").write_text("latency: 0.5")
    call(
        "sweep --config c.yaml", SMALL + "method: SGD\nover: {cluster: ['=1+1.yaml'], seed: [1, 2]}"
    )
    rows = csv.DictReader(Path("out/sweep.csv").read_text().splitlines())
    assert [(row["cluster"], row["seed"]) for row in rows] == [("'=1+1.yaml", s) for s in "12"]


@pytest.mark.slow
def test_compare_takes_its_method_and_seed_from_a_config_file(call):
    call(
        "compare --config c.yaml",
        SMALL + "method: LocalSGD\nmethod.local_steps: 2\nseed: 5\ntune: none",
    )
    [row] = read_rows(Path("out/comparison.csv"))
    assert (row["method"], row["seed"]) == ("LocalSGD(local_steps=2)", "5")


def test_options_forwarded_to_remote_machines_omit_nodes_checkpoint_and_plots(tmp_path):
    path = tmp_path / "c.yaml"
    path.write_text("nodes: hosts\ncheckpoint: 5\ntls: certificates\nseed: 3")
    parser = training_parser("run")
    machine_options.add_options(parser)
    add_checkpoint_options(parser)
    (plain := tmp_path / "plain.yaml").write_text("threads: 1")
    options = ["--config", str(path), "--config", str(plain), "--plots", "--workers", "2"]
    forwarded = nodes_file._remote_options(read_arguments(parser, options))
    files = ["--config={format: 4, seed: 3}", f"--config={plain}"]
    assert forwarded == [*files, "--tls=certificates", "--workers=2"]


def test_a_host_with_a_colon_is_not_silently_given_one_slot(tmp_path, capsys):
    (hosts := tmp_path / "hosts").write_text("fe80::1 slots=2\na:4\n")
    with pytest.raises(UsageError, match="line 2: 'a:4' is not a host name; for 4 slots, write"):
        nodes_file.read_machines(hosts)
    machines = nodes_file.read_machines(hosts, uses_ssh=False)
    assert [(machine.name, machine.slots) for machine in machines] == [("fe80::1", 2), ("a:4", 1)]
    assert "write `a slots=4`" in capsys.readouterr().err
