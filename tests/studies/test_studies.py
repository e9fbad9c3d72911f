"""Study files, from the command line to the report."""

import re

import pandas as pd
import pytest
import torch

from offbeat.cli import main
from offbeat.grid.executor import Execution
from offbeat.grid.search import run_searches
from offbeat.runs.run import load_run
from offbeat.studies import StudyError, Verdict, check_study, load_study, run_study, study_names
from offbeat.studies.cells import Planner
from offbeat.studies.schema import Tuning
from offbeat.studies.store import open_store
from offbeat.studies.tuning import Search, plan_searches
from offbeat.studies.validation import example_cells
from tests.docs.pages import ROOT

STUDY = """
question: Does <training> help?
settings: {method: DPSGD, workers: 4, budget.samples: 256, evaluate_every: 128, problem.hidden: 8}
parts:
  main:
    arms:
      fast: {optimizer.lr: 0.5}
      slow: {optimizer.lr: 0.001}
claims:
  - {claim: It helps, measure: loss, of: {arm: fast}, is: lower, than: {arm: slow}}
"""


@pytest.fixture
def write(tmp_path):
    def write(text=STUDY):
        (tmp_path / "mine.yaml").write_text(text, encoding="utf-8")
        return str(tmp_path / "mine.yaml")

    return write


def test_resume_runs_only_what_is_missing_or_changed(write, tmp_path):
    def interrupt(name):
        if "seed=1" in name:
            raise KeyboardInterrupt

    out = tmp_path / "out"
    with pytest.raises(KeyboardInterrupt):
        run_study(write(), out, progress=interrupt)
    resumed = run_study(write(), out)
    assert (resumed.computed, resumed.verdict) == (2, Verdict.HELD)
    run_study(write(), tmp_path / "fresh", jobs=2)
    assert (out / "results.csv").read_bytes() == (tmp_path / "fresh/results.csv").read_bytes()

    edited = STUDY.replace("fast", "quick").replace("lower", "higher")
    result = run_study(write(edited + "figures: {bars: {kind: bar, x: arm, y: accuracy}}"), out)
    assert (result.computed, result.verdict) == (0, Verdict.DID_NOT_HOLD)
    page = (out / "report.html").read_text(encoding="utf-8")
    assert re.search(f"&lt;training&gt; help\\?</h1>(\\s*<[^>]*>)*{result.conclusion}", page)
    assert result.conclusion == "These runs do not support the claim “It helps”."
    assert result.answer in page

    second = "  - {claim: Low, headline: true, measure: loss, is: lower, than: 0}"
    assert re.match("Held: .* Did not hold: “Low”", run_study(write(STUDY + second), out).answer)

    next(out.glob("cells/*/cell.json")).write_text("{")
    assert run_study(write(), out).computed == 1
    assert run_study(write(STUDY.replace("0.001", "0.002")), out).computed == 3


def test_a_study_trains_again_after_a_library_changes(write, tmp_path, monkeypatch):
    def run(text=STUDY):
        return run_study(write(text), tmp_path / "out").computed

    first = run()
    with monkeypatch.context() as patch:
        patch.setattr(torch.nn.ReLU, "forward", lambda self, x: x.tanh())
        assert run(STUDY.replace("0.5", "0.4")) == first  # No run has the probed rate now.
        assert run(STUDY.replace("0.5", "0.4")) == 0
        patch.setattr(torch.nn.ReLU, "forward", lambda self, x: 1 / 0)
        with pytest.raises(ValueError, match=r"first steps now fail .*division by zero"):
            run()
    assert run() == 0


@pytest.mark.slow
def test_a_run_that_stops_at_its_target_counts_as_reaching_it(write, tmp_path):
    text = """
question: Q
settings: {method: AsyncSGD, workers: 8, optimizer.lr: 0.2, problem.hidden: 8, evaluate_every: 256}
parts:
  main:
    settings: {budget.samples: 8192, budget.train_loss: 2.2}
    measures:
      time: time_to('train_loss', 2.2)
      crossing: time_to('train_loss', 2.2, hold=1)
claims:
  - {claim: It is reached, measure: time, is: lower, than: 9}
"""
    for computed in (3, 0):
        assert run_study(write(text), tmp_path / "out").computed == computed
        table = pd.read_csv(tmp_path / "out/results.csv")
        assert table.train_loss.between(0.95 * 2.2, 2.2).all()
        assert table.time.tolist() == table.crossing.tolist()
        assert (table.time <= table.seconds).all()


@pytest.mark.slow
def test_a_later_part_scales_the_tuned_learning_rate_of_an_earlier_part_and_is_plotted(
    write, tmp_path
):
    (tmp_path / "paper.csv").write_text("workers,boost,accuracy\n4,1,0.9\n4,2,0.8\n")
    (tmp_path / "own_probe.py").write_text("def size(run, k):\n  return {'d': k * len(run.vector)}")
    text = """
question: Q
settings: {method: DPSGD, workers: 4, budget.samples: 256, evaluate_every: 128}
parts:
  baseline:
    tune: {over: {optimizer.lr: [0.001, 0.5, 1.0e+30]}}
  scaled:
    settings: {reuse: {part: baseline}, let: {k: "1"}, optimizer.lr: "{{ k * lr * boost }}"}
    over: {workers: [4], boost: [2, 1.0e+30]}
    measures: {gap: spectral_gap(), size: "probe('own_probe.py:size', 2).d"}
figures:
  heat:
    {kind: heatmap, of: {part: scaled}, x: boost, y: workers, value: accuracy,
     published: {source: A paper, file: paper.csv}}
  curve: {kind: curve, of: {part: scaled}, x: epoch, y: loss, log: y}
  dots: {kind: scatter, of: {part: scaled}, x: gap, y: loss, log: [x, y]}
  none: {of: {part: scaled, boost: max}, x: boost, y: loss, log: [x, y]}
published:
  - {source: A paper, measure: gap, rows: [{label: Gap, value: 0.7, of: {part: scaled, boost: 2}}]}
"""
    out = tmp_path / "out"
    run_study(load_study(write(text), "smoke"), out)
    table = pd.read_csv(out / "results.csv")
    assert list(table.status) == ["ok", "ok", "diverged"]
    assert table["size"][1] == 2 * table.parameters[1]
    scaled = load_run(out / "cells" / table.cell[1]).experiment
    assert (scaled.optimizer.keywords["lr"], scaled.evaluate_on) == (1.0, "test")
    trials = [path.read_text() for path in out.glob("cells/*seed=1000*/experiment.yaml")]
    assert ["evaluate_on: validation" in trial for trial in trials] == [True] * 3
    assert "| Gap | 0.7 | 0.667 |" in (out / "report.md").read_text(encoding="utf-8")
    assert len(list(out.glob("*.png"))) == 4


def test_tuning_at_a_grid_edge_or_adding_seeds_makes_the_verdict_provisional(write, tmp_path):
    text = STUDY.replace("optimizer.lr: 0.5", "tune: {optimizer.lr: [0.25, 0.5]}")
    first = run_study(write(text), tmp_path / "out").answer
    assert first.startswith("Held (provisional): ")
    assert first.endswith("Caveats: tuning fast: optimizer.lr at the edge of the grid.")
    for _ in range(2):
        more = run_study(load_study(write(text), seeds=4), tmp_path / "out")
        assert "seeds were added after a first look at 3" in more.answer
    assert " --num_seeds=4`" in (tmp_path / "out/report.md").read_text("utf-8")


def test_a_part_that_repeats_runs_with_more_seeds_has_not_added_seeds(write, tmp_path):
    text = """
question: Q
settings: {method: SGD, workers: 1, budget.samples: 32, problem.hidden: 2}
parts: {few: {seeds: 3}, many: {seeds: 4}}
claims: [{claim: C, measure: loss, of: {part: many}, is: lower, than: 9}]
"""
    for _ in range(2):
        assert run_study(write(text), tmp_path / "out").findings[0].label == "held"
    more = run_study(write(text.replace("seeds: 4", "seeds: 5")), tmp_path / "out")
    assert "seeds were added after a first look at 4" in more.answer


def test_trials_that_all_miss_the_target_rank_by_loss(write, tmp_path):
    tune = """{over: {optimizer.lr: [0.01, 0.1]}, by: time, extend: 1}"""
    measures = """{time: "time_to('accuracy', 1)"}"""
    text = STUDY.partition("parts:")[0] + f"parts: {{a: {{tune: {tune}, measures: {measures}}}}}"
    (search,) = run_study(load_study(write(text), seeds=1), tmp_path / "out").searches
    assert [values["optimizer.lr"] for values, _ in search.trials] == [0.01, 0.1, 1.0]
    assert search.best[0] == {"optimizer.lr": 1.0}
    assert search.warning == "every trial diverged or missed the target"


def test_a_setting_that_diverges_with_one_seed_is_not_selected():
    search = Search(part="main", point={}, tuning=Tuning(by="accuracy"), space={"lr": [1, 2, 3]})
    results = {1: ([0.2] * 3, 0), 2: ([0.3] * 3, 0), 3: ([0.9, 0.9, 0.1], 1)}
    run_searches([search], lambda asked: [s.record(v, *results[v["lr"]]) for s, v in asked])
    assert (search.best, search.warning) == (({"lr": 2}, pytest.approx(0.3)), "")


def test_a_few_optuna_trials_leave_the_middle_of_their_range(write):
    tune = "    tune: {over: {optimizer.momentum: {low: 0.0, high: 0.9}}, trials: 6}\n"
    study = load_study(write(STUDY.replace("claims:", f"{tune}claims:")))
    search, _ = plan_searches(Planner(study), "main")
    run_searches([search], lambda asked: [s.record(v, [*v.values()], 0) for s, v in asked])
    assert search.selected["optimizer.momentum"] < 0.3


def test_a_file_without_a_quick_scale_keeps_its_names_and_laptop_values(write):
    study = load_study(write(STUDY.replace("fast", "quick") + "seeds: {laptop: 7}"), "quick")
    assert (study.seeds, list(study.parts["main"].arms)) == (7, ["quick", "slow"])


def test_a_copy_of_a_built_in_study_finds_its_file_of_published_values(write, capsys):
    assert main(["study", "delay", "--print"]) == 0
    assert check_study(load_study(write(capsys.readouterr().out), "smoke"))


@pytest.mark.slow
def test_command_lists_the_studies(capsys):
    assert main(["study", "list"]) == 0
    assert re.findall(r"^(\S+)  ", capsys.readouterr().out, re.MULTILINE) == study_names()


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (STUDY, "", "expected a mapping"),
        ("arms:", "arm:", "parts.main: unknown key 'arm'; did you mean arms?"),
        ("is: lower, ", "", "claims[0].is is required"),
        ("is: lower", "is: close", "requires a positive `margin`"),
        ("arm: slow", "arm: slwo", "claims[0]: unknown arm 'slwo'"),
        ("arm: slow", "arm: fast", "select the same runs"),
        ("measure: loss", "measure: loss +", "cannot parse 'loss +'"),
        ("0.5", "{{ lr }}", "line 7"),
        ("0.5", "'{{ lr }}'", "unknown variable 'lr'"),
        ("0.5", "{smoke: 1, lpatop: 2}", "did you mean laptop?"),
        ("DPSGD", "DPSDG", "DPSGD"),
        ("workers", "wokers", "did you mean workers?"),
        ("arms:", "over: {dealy: [1]}\n    arms:", "dealy is not a setting"),
        ("arms:", "over: {delay: [1, 1]}\n    arms:", "lists a value twice"),
        ("optimizer.lr: 0.5", "tune: {delay: {low: 1, high: 2}}", "requires tune.trials"),
        pytest.param(
            "optimizer.lr: 0.5",
            f"tune: { {name: list(range(100)) for name in 'abcd'} }",
            "100,000,000 points; the limit is 100,000",
            id="huge_tuning_grid",
        ),
        ("optimizer.lr: 0.5", "reuse: {part: main}", "an earlier part"),
        ("problem.hidden: 8", "problem: MNIST, problem.data_dir: nowhere", "train-images"),
    ],
)
def test_command_rejects_bad_files_before_running(write, tmp_path, capsys, old, new, message):
    assert main(["study", write(STUDY.replace(old, new)), "--out", str(tmp_path / "out")]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (tmp_path / "out").exists()


def test_varied_settings_cannot_be_overridden(write):
    with pytest.raises(StudyError, match="this part varies it"):
        check_study(load_study(write(), overrides={"optimizer.lr": 1}))
    with pytest.raises(StudyError, match="this part varies it"):
        check_study(load_study("stragglers", overrides={"cluster.slow": {0: 2}}))


def test_a_data_dir_override_reaches_mnist_and_skips_problems_without_files(write):
    text = STUDY.replace("optimizer.lr: 0.001", "problem: MNIST, problem.hidden: null")
    study = load_study(write(text), overrides={"problem.data_dir": "nowhere"})
    with pytest.raises(StudyError, match=r"nowhere.*train-images"):
        check_study(study, load_data=True)


def test_a_non_empty_or_locked_output_directory_is_rejected(write, tmp_path):
    with pytest.raises(StudyError, match="not empty"):
        run_study(write(), tmp_path)
    with (
        open_store(tmp_path / "out", Execution(), print),
        pytest.raises(StudyError, match="another process"),
    ):
        run_study(write(), tmp_path / "out")


def test_documented_example_is_valid(write):
    page = (ROOT / "docs/reference/studies.md").read_text(encoding="utf-8")
    text = "".join(re.findall(r"```yaml\n(.*?)```", page, re.DOTALL))
    assert check_study(load_study(write(text))) == {"main": (42, 12)}


def test_arms_derive_their_workers_from_an_override_that_sets_a_variable():
    planner = Planner(load_study("stragglers", overrides={"workers": 8}))
    workers = {
        cell.point["arm"]: cell.settings["workers"] for cell in example_cells(planner, "main")
    }
    assert workers["All-reduce"] == 8
    assert workers["Fast workers only"] == 7
    assert workers["One worker"] == 1
