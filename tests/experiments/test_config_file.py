import pytest

from offbeat.experiments.config import experiment_parser, load_cluster
from offbeat.experiments.parsing.command_options import read_arguments

PARSER = experiment_parser("offbeat")


@pytest.mark.parametrize("text", ["", "\ufeff# workers: 4\r\n", "---\n", "{}", "cluster: {}\n"])
def test_an_empty_config_gets_one_warning_and_an_empty_cluster_is_refused(tmp_path, capsys, text):
    config, cluster = tmp_path / "config.yaml", tmp_path / "cluster.yaml"
    for path in (config, cluster):
        path.write_text(text, encoding="utf-8")
    read_arguments(PARSER, ["--config", str(config), f"--config={config}"])
    with pytest.raises(ValueError, match=r"cluster\.yaml has no settings; add some"):
        load_cluster(cluster)
    assert capsys.readouterr().err.splitlines() == [
        f"offbeat: warning: {config} has no settings, so it has no effect"
    ]


def test_a_file_with_settings_gets_no_warning(tmp_path, capsys):
    (path := tmp_path / "config.yaml").write_text("seed: 0\n")
    assert read_arguments(PARSER, ["--config", str(path)]).files == [{"seed": 0}]
    assert not capsys.readouterr().err


def test_config_files_set_command_options_unless_a_later_file_or_option_does():
    parser = experiment_parser("offbeat")
    for name in ("out", "seeds", "log"):
        parser.add_argument(f"--{name}", type=str | None)
    files = ["--config={out: a, seeds: [0], log: b, seed: 1}", "--config={seeds: [1, 2]}"]
    arguments = read_arguments(parser, [*files, "--out=b", "--out=c", "--budget.samples", "8"])
    assert arguments.files == [{"seed": 1}, {}]
    values = [arguments.value(name) for name in ("out", "seeds", "log", "seed", "budget")]
    assert values == ["c", "1,2", "b", None, None]
    assert [arguments.sets(name) for name in ("budget", "seeds", "seed")] == [True, True, False]
