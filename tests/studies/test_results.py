"""Result files give the verdicts, tables and figures of the runs that wrote them."""

import functools
import re
import shutil

import pytest

from offbeat import export_results
from offbeat.cli import main
from offbeat.studies import StudyError, load_results, load_study, run_study
from offbeat.studies.adapting.cost import Cost
from offbeat.studies.panels import chart_of
from offbeat.studies.report.tables import part_table
from offbeat.studies.results import published_table, tuning_table
from offbeat.textio.csv_output import read_rows
from website import studies as publish
from website import study_figures, study_keys

pytestmark = pytest.mark.slow

STUDY = """
question: Q
settings: {method: SGD, workers: 1, budget.samples: 64, evaluate_every: 32, problem.hidden: 2}
measures: {double: 2 * loss}
parts:
  tuned:
    title: Tuned
    arms: {"-1": {}, slow: {tune: {optimizer.lr: [1.0e-4, 1.0e-3]}}}
    tune: {over: {optimizer.lr: [0.1, 1.0e+30], problem.batch_size: [16]}, extend: 1}
  main:
    settings: {reuse: {part: tuned, arm: "-1"}, optimizer.lr: "{{ lr * boost }}"}
    over: {boost: [1, 1.0e+35]}
    measures:
      gain: "ref('loss', part='tuned', arm='slow') - loss"
      time: "time_to('accuracy', 0.99)"
claims:
  - {claim: Uses an edge, measure: gain, of: {part: main, boost: 1}, is: higher, than: -9}
  - {claim: Diverges, measure: loss, of: {part: main}, is: lower, than: 9}
  - {claim: Never, measure: time, of: {part: main}, is: lower, than: 9}
figures:
  curve: {kind: curve, of: {part: main}, x: epoch, y: [loss, fit_score]}
published:
  - {source: A paper, measure: double, rows: [{label: A, value: 1, of: {arm: slow}}]}
"""
committed = functools.cache(load_results)


@pytest.fixture(scope="module")
def ran(tmp_path_factory):
    path = tmp_path_factory.mktemp("study") / "mine.yaml"
    path.write_text(STUDY)
    return run_study(path, path.with_name("out"))


@pytest.fixture
def files(ran, tmp_path):
    return shutil.copytree(ran.directory, tmp_path / "out", ignore=shutil.ignore_patterns("cells"))


def exhibits(result):
    study = result.study
    return repr(
        [result.findings, tuning_table(result), published_table(result, study.published[0])]
        + [part_table(result, name) for name in study.parts]
        + [chart_of(result.data, figure) for figure in study.figures.values()]
    )


def test_result_files_reproduce_the_report_without_the_saved_runs(ran, files):
    loaded = load_results(ran.study, files)
    assert exhibits(loaded) == exhibits(ran)
    part = loaded.study.claims[0].of["part"]
    assert str(loaded) == f"{loaded.table(part)}\n{loaded.answer}"
    from_result = [path.read_text() for path in export_results(loaded, "latex", files / "tex")]
    paths = export_results(ran.directory, "latex", files / "tex")
    assert from_result == [path.read_text() for path in paths]
    labels = ["held (provisional)", "did not hold", "did not hold"]
    assert [finding.label for finding in loaded.findings] == labels
    assert "tuning slow" in loaded.findings[0].details
    assert len(read_rows(files / "verdicts.csv")) == 5


def test_a_revised_study_keeps_the_earlier_tables_and_report(ran, tmp_path):
    out = shutil.copytree(ran.directory, tmp_path / "out")
    path = tmp_path / "mine.yaml"
    path.write_text(STUDY.replace("2 * loss", "3 * loss").replace("  curve:", "  renamed:"))
    for _ in range(2):
        revised = run_study(path, out)
    kept = out / "earlier" / "1"
    assert [*out.glob("earlier/*")] == [kept]
    assert exhibits(load_results(ran.study, kept)) == exhibits(ran)
    assert exhibits(load_results(path, out)) == exhibits(revised)
    assert (kept / "report.html").read_bytes() == (ran.directory / "report.html").read_bytes()
    assert {*out.rglob("*.png")} == {out / "renamed.png", kept / "curve.png"}


def test_saved_results_load_after_edits_to_claims_or_titles_but_not_to_settings(ran, files):
    path = files / "edited.yaml"
    path.write_text(STUDY.replace("Tuned", "Other").replace("measure: gain", "measure: accuracy"))
    assert "accuracy was" in load_results(path, files).answer
    for old, new in [("hidden: 2", "hidden: 3"), ("0.99", "0.9"), ("extend: 1", "extend: 2")]:
        path.write_text(STUDY.replace(old, new))
        with pytest.raises(StudyError, match="other settings, seeds or measures"):
            load_results(path, files)
    with pytest.raises(StudyError, match="other settings, seeds or measures"):
        load_results(load_study(ran.study.path, seeds=4), files)


@pytest.mark.parametrize("name", ["results.json", "results.csv", "tuning.csv", "curves.csv"])
@pytest.mark.parametrize("kept", [0, 0.5, None])
def test_a_damaged_or_missing_result_file_is_named_in_the_error(ran, files, name, kept):
    lines = (files / name).read_text().splitlines(keepends=True)
    (files / name).unlink()
    if kept is not None:
        (files / name).write_text("".join(lines[: int(kept * len(lines))]))
    with pytest.raises(
        StudyError, match=rf"^cannot load the results of mine .*{name}.*write them$"
    ):
        load_results(ran.study, files)


@pytest.mark.parametrize(("hours", "warns"), [(0.9, False), (3, True)])
def test_a_long_study_prints_its_estimated_time_before_it_runs(
    tmp_path, monkeypatch, capsys, hours, warns
):
    command = "offbeat.cli.commands.study"
    monkeypatch.setattr(f"{command}.estimate_cost", lambda *_, **__: {"a": Cost(3600 * hours, 0)})
    monkeypatch.setattr(f"{command}._run", lambda *_: 0)
    assert main(["study", "stragglers", "--num_seeds", "4", "--out", str(tmp_path)]) == 0
    expected = "about 3 h of CPU time in all; --scale quick"
    err = capsys.readouterr().err
    assert "estimating the CPU time" in err
    assert (expected in err) == warns


def test_a_study_on_its_fallback_problem_takes_its_time_from_the_included_results(
    tmp_path, monkeypatch, capsys
):
    command = "offbeat.cli.commands.study"
    monkeypatch.setattr("offbeat.studies.loading.find_spec", lambda _: None)
    monkeypatch.setattr(f"{command}.for_own_problem", lambda study: study)  # It needs the text.
    monkeypatch.setattr(f"{command}.check_study", lambda _: {})
    monkeypatch.setattr(f"{command}._run", lambda *_: 0)
    assert main(["study", "communication", "--out", str(tmp_path)]) == 0
    out, err = capsys.readouterr()
    assert "trains on Tiny Shakespeare" in out
    assert re.search(r"needs about \S+ h of CPU time", err)
    assert "estimating" not in err


@pytest.mark.parametrize("name", publish.published_names())
def test_committed_verdicts_and_pages_follow_from_the_committed_results(name):
    """After editing claims or text, run `python -m website.studies NAME`."""
    result = committed(name)
    assert result.verdict_rows() == read_rows(result.directory / "verdicts.csv")
    for path, text in publish.generated_pages(result).items():
        assert path.read_text(encoding="utf-8") == text
    assert all(chart_of(result.data, figure).panels for figure in result.study.figures.values())


def test_the_index_links_to_every_report():
    index = publish.PAGES / "README.md"
    block = publish.index_block({name: committed(name) for name in publish.published_names()})
    assert index.read_text(encoding="utf-8") == publish.with_block(index, block)


def test_the_figures_of_the_pages_show_the_finest_grid():
    loss, _ = study_figures.transformer(committed("transformer")).panels
    assert {mark.x: round(mark.mean, 2) for mark in loss.series[0].marks} == {
        "Synchronous": 2.01,
        "Small batch only*": 2.01,
        "Stale only*": 2.39,
        "Asynchronous": 2.10,  # The coarse grid gives 2.13.
        "Global accumulation": 2.08,
    }
    accuracy, _ = study_figures.large_batch(committed("large-batch")).panels
    sgdm = {mark.x: round(mark.mean, 1) for mark in accuracy.series[0].marks}
    assert sgdm == {64: 22.3, 256: 22.7, 1024: 20.4, 4096: 15.1}  # The coarse grid gives 14.7.


def test_the_reference_has_the_keys_of_the_schema():
    """After editing the schema, run `python -m website.study_keys`."""
    assert study_keys.PAGE.read_text(encoding="utf-8") == study_keys.page_text()
