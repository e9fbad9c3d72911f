"""The options, output and errors of `offbeat plan`."""

import html
import json
import math
import re
from pathlib import Path

import pytest

import offbeat.planning
from offbeat.cli import main
from offbeat.planning import model_settings
from offbeat.planning.loss import steps_factor
from offbeat.system.platforms import is_linux
from offbeat.textio.csv_output import read_rows

GOSGD = f"{Path(__file__).parents[2]}/examples/gosgd.py:GoSGD"
SIZED = "--parameters 1e9 --step_seconds 1"


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("cluster.yaml").write_text(
        "workers: 2\nbandwidth: 32Gbit/s\nlatency: 0ms\nnetwork: measured\n"
    )


def plan(options):
    return main(f"plan {options} --cluster cluster.yaml --out out --steps 4 --jobs 1".split())


def step_seconds():
    return {row["method"]: float(row["step_seconds"]) for row in read_rows(Path("out/plan.csv"))}


def test_plan_prints_and_saves_a_ranking(capsys):
    assert plan(f"Hogwild AllReduceSGD DiLoCo(outer_lr=0.4) {SIZED}") == 0
    assert list(step_seconds().values()) == pytest.approx([1 + 1 / 16, 1 + 1 / 3], rel=0.01)
    printed = capsys.readouterr().out
    assert re.fullmatch(
        r"Use DiLoCo with the printed settings\. Expect it to reach the same loss 1\.\d to 1\.\d "
        r"times as fast as DDP\. Measure its cost in loss on a short run first\.",
        printed.splitlines()[-1],
    )
    comparison = (
        "offbeat compare AllReduceSGD 'DiLoCo(outer_lr=0.4)' "
        '--script "train.py $ARGS" --workers 2 '
        "--cluster.bandwidth 32Gbit/s --cluster.latency 0ms --cluster.network measured "
        "--step_seconds 1"
    )
    page = Path("out/report.html").read_text()
    for text in (printed, html.unescape(page)):
        for expected in (
            printed.splitlines()[-1],
            comparison,
            "distribute(model, optimizer, method=offbeat.methods.DiLoCo(outer_lr=0.4))",
            "--method 'DiLoCo(outer_lr=0.4)' --save-consensus consensus.pt --out runs/train",
            "worth it unless it needs over 1.3 times as many steps",
            "Published language model pretraining",
            "Throughput is not convergence",
            "1.9 times as fast as one machine",
            "Hogwild cannot run",
        ):
            # Commands have double quotes on Windows.
            assert expected in text or (not is_linux() and expected.replace("'", '"') in text)
    figures = re.findall(r"previousElementSibling, (.*?)\)</script>", page)
    to_loss, utilization = (json.loads(figure)["data"] for figure in figures)
    diloco, ddp = read_rows(Path("out/plan.csv"))
    seconds = [float(diloco["seconds_to_loss"]), float(ddp["seconds_to_loss"])]
    span = [
        steps_factor(float(diloco[f"loss_gap_{end}"]), 1e9) * 17 / 16 for end in ("low", "high")
    ]
    assert [trace["y"][2] for trace in to_loss] == pytest.approx([*span, *seconds], rel=0.01)
    assert [trace["line"] for trace in to_loss[2:]] == [trace["line"] for trace in utilization]
    assert len(read_rows(Path("out/map.csv"))) == 2 * 15
    (alone,) = read_rows(Path("out/baselines.csv"))
    assert (alone["method"], alone["machines"]) == ("One machine", "0")
    assert float(alone["step_seconds"]) == pytest.approx(2)


@pytest.mark.slow
def test_the_table_has_the_best_rows_and_the_baselines_in_100_columns(capsys):
    methods = "AllReduceSGD DiLoCo LocalSGD AsyncSGD StochasticGradientPush(overlap=1)"
    slow = "--machines 3 --cluster.slow.0 4 --map false --utilization null"
    assert plan(f"{methods} {SIZED} {slow}") == 0
    table, more = capsys.readouterr().out.split("\n\n")[1:3]
    assert max(map(len, table.splitlines())) <= 100
    for name in ("bottleneck", "One machine", "DDP on 2 machines", "\nAllReduceSGD  "):
        assert name in table
    assert "\nLocalSGD  " not in table
    assert re.fullmatch(r"The report has \d more rows.", more)
    assert "One machine" not in step_seconds()
    assert ">LocalSGD<" in Path("out/report.html").read_text()


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        (f"AllReduceSGD {SIZED} --cluster.backward 0 --dtype bfloat16", 1.5),
        (f"AllReduceSGD {SIZED} --cluster.bucket_size 2GB", 1 + 2 / 3),
        ("LocalSGD --cluster.parameters 2B --cluster.compute Constant(seconds=3)", 3.25),
        (f"{GOSGD} {SIZED}", 1),
    ],
)
def test_options_determine_the_predicted_step_time(options, seconds):
    assert plan(f"{options} --map false --utilization null") == 0
    assert list(step_seconds().values()) == pytest.approx([seconds])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--step_seconds 1", "model size is unknown"),
        ("--parameters 1B", "step time is unknown"),
        ("--parameters 1B --step_seconds 5m", "'m' is ambiguous"),
        (f"{SIZED} --utilization 90", "between 0 and 1"),
        (f"{SIZED} --gpu_memory 80", "with a unit, such as 80GB"),
        (f"DiLoCo {SIZED} --gpu_memory 8GB", "24.1 GB per GPU exceed the usable 7.2 GB"),
        (f"{SIZED} --gpus_per_machine 0", "gpus_per_machine is 0"),
        (f"{SIZED} --min_workers 3", "min_workers is 3"),
        (f"{SIZED} --machines 100000", "100,000 workers; the limit is 16,384"),
        (f"{SIZED} --method DiLoCo", "methods as arguments"),
        (f"{SIZED} --target 0.9", "add --problem"),
        ("--step_seconds 1 --model cluster.yaml", "not valid JSON"),
        (f"DiLoCo(local_steps=0) {SIZED}", "local_steps is 0"),
    ],
)
def test_invalid_input_prints_an_error_and_writes_nothing(options, message, capsys):
    assert plan(options) == 2
    assert message in capsys.readouterr().err
    assert not Path("out").exists()


def test_progress_is_printed_without_a_terminal(monkeypatch, capsys):
    monkeypatch.setattr("offbeat.util.progress.LOG_SECONDS", 0)
    proxy = "--problem Digits --tune none --budget.samples 200 --map false --utilization null"
    assert plan(f"AllReduceSGD {SIZED} {proxy}") == 0
    lines = capsys.readouterr().err.splitlines()
    assert lines == ["[1/2] AllReduceSGD", "[2/2] AllReduceSGD, trained"]


def test_plan_rejects_steps_above_the_simulation_limit():
    with pytest.raises(ValueError, match="steps is 1,000,000,000; the limit for 16 workers"):
        offbeat.plan(parameters="1B", step_seconds=1, steps=10**9)


@pytest.mark.slow
def test_model_settings_reads_a_nested_dtype_and_counts_an_untied_head():
    text = {"dtype": "bfloat16", "num_hidden_layers": 1}
    qwen = {"model_type": "qwen3_vl", "text_config": text, "vision_config": {"depth": 1}}
    Path("config.json").write_text(json.dumps(qwen))
    assert model_settings(".")["dtype"] == "bfloat16"
    flan = {"model_type": "t5", "architectures": ["T5ForConditionalGeneration"], "num_layers": 12}
    flan |= {"d_model": 768, "num_heads": 12, "feed_forward_proj": "gated-gelu"}
    for tied, count in ((False, 247_577_856), (True, 247_577_856 - 32128 * 768)):
        Path("config.json").write_text(json.dumps(flan | {"tie_word_embeddings": tied}))
        assert sum(map(math.prod, model_settings(".")["shapes"])) == count


def test_concurrent_plans_cannot_share_an_output_directory(monkeypatch, capsys):
    real, options, codes = offbeat.planning.plan, f"{SIZED} --map false --utilization null", []

    def meanwhile(*args, **kwargs):
        codes.append(plan(f"LocalSGD {options}"))
        return real(*args, **kwargs)

    monkeypatch.setattr(offbeat.planning, "plan", meanwhile)
    assert [plan(f"ADPSGD {options} --steps 2"), *codes] == [0, 2]
    assert "is still in progress" in capsys.readouterr().err


@pytest.mark.slow
def test_a_hugging_face_config_alone_gives_the_parameter_count_and_dtype():
    config = {"model_type": "llama", "torch_dtype": "bfloat16", "num_hidden_layers": 2}
    Path("config.json").write_text(json.dumps(config))
    found = model_settings(".")
    layer = 4 * 4096**2 + 3 * 4096 * 11008 + 2 * 4096
    assert sum(map(math.prod, found["shapes"])) == 2 * layer + 2 * 32000 * 4096 + 4096
    assert found["dtype"] == "bfloat16"
