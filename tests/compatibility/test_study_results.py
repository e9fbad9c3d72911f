"""The result files of a built-in study still load after its design has been revised.

Each release computed the digests in its study-designs.json, and 0.4.0 wrote study-results.tar.xz.
"""

import json
import tarfile

import pytest

from offbeat.studies import StudyError, load_results, load_study, study_names
from offbeat.studies.loading import earlier_designs, with_fallback
from offbeat.studies.saved import _design
from offbeat.textio.csv_output import read_rows
from tests.support.releases import FOLDER

DESIGNS = [json.loads(path.read_text()) for path in FOLDER.glob("*/study-designs.json")]


@pytest.fixture
def results(tmp_path):
    with tarfile.open(FOLDER / "0.4.0/study-results.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


@pytest.mark.parametrize("name", study_names())
def test_the_catalog_has_every_released_design(name):
    assert DESIGNS
    released = [each.get(name, {}) for each in DESIGNS]
    for scale in sorted(set().union(*released)):
        study = load_study(name, scale)
        known = set(map(_design, [study, *earlier_designs(study)]))
        assert {digests[scale] for digests in released if scale in digests} <= known, scale


@pytest.mark.parametrize("name", ["communication", "hogwild", "stragglers"])
def test_results_of_an_earlier_design_load_whole_with_their_verdicts(name, results):
    loaded = load_results(name, results / name)
    assert len(loaded.rows()) == len(read_rows(results / name / "results.csv"))
    saved = [(row["claim"], row["verdict"]) for row in read_rows(results / name / "verdicts.csv")]
    assert [(row["claim"], row["verdict"]) for row in loaded.verdict_rows()] == saved


def test_results_from_before_a_study_had_a_fallback_load_without_its_package(results, monkeypatch):
    monkeypatch.setattr("offbeat.studies.loading.find_spec", lambda _: None)
    study = with_fallback(load_study("communication"))
    assert "problem" in study.overrides
    adapted = study.model_copy(update={"adapted": True})  # Adapting it needs the text.
    assert load_results(adapted, results / "communication").study.overrides == {}


def test_results_of_an_earlier_design_are_rejected_for_other_choices(results):
    for choices in ({"scale": "quick"}, {"seeds": 2}, {"parts": "stalls"}):
        with pytest.raises(StudyError, match="they are of another scale, or of other settings"):
            load_results(load_study("stragglers", **choices), results / "stragglers")
