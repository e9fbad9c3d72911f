"""The result files of a built-in study still load after its design has been revised.

The releases whose results store no design computed the digests in their study-designs.json.
0.4.0 wrote study-results.tar.xz.
"""

import json
import shutil
import tarfile
from dataclasses import replace

import pytest

from offbeat.studies import StudyError, load_results, load_study, study_names
from offbeat.studies.design import catalog_designs, design_digest, save_design, with_stored_design
from offbeat.studies.loading import with_fallback
from offbeat.studies.saved import save_results
from offbeat.studies.schema import CATALOG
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
        known = set(map(design_digest, [study, *catalog_designs(study)]))
        assert {digests[scale] for digests in released if scale in digests} <= known, scale


@pytest.mark.parametrize("name", ["communication", "hogwild", "stragglers"])
def test_results_of_an_earlier_design_load_whole_with_their_verdicts(name, results):
    loaded = load_results(name, results / name)
    assert len(loaded.rows()) == len(read_rows(results / name / "results.csv"))
    saved = [(row["claim"], row["verdict"]) for row in read_rows(results / name / "verdicts.csv")]
    assert [(row["claim"], row["verdict"]) for row in loaded.verdict_rows()] == saved


@pytest.mark.parametrize("name", study_names())
def test_a_stored_design_is_the_whole_study(name, tmp_path):
    for scale in ("smoke", "laptop"):
        study = load_study(name, scale)
        save_design(study, tmp_path)
        stored = with_stored_design(study, tmp_path)
        assert stored.model_dump() == study.model_dump()
        assert design_digest(stored) == design_digest(study)


def test_new_results_load_with_their_own_design_after_a_revision(tmp_path, monkeypatch):
    catalog = shutil.copytree(CATALOG, tmp_path / "catalog", ignore=lambda *_: ["results"])
    for module in ("design", "loading"):
        monkeypatch.setattr(f"offbeat.studies.{module}.CATALOG", catalog)
    saved = load_results("stragglers")
    save_results(replace(saved, directory=tmp_path))
    path = catalog / "stragglers.yaml"
    path.write_bytes(path.read_bytes().replace(b"laptop: 100}", b"laptop: 700}", 1))
    monkeypatch.setattr("offbeat.studies.saved.__version__", "99.0.0")
    loaded = load_results("stragglers", tmp_path)
    assert loaded.study.first_seed == saved.study.first_seed != load_study("stragglers").first_seed
    assert loaded.verdict_rows() == saved.verdict_rows()
    others = [{"scale": "quick"}, {"seeds": 2}, {"parts": "stalls"}, {"overrides": {"threads": 2}}]
    for study in (*(load_study("stragglers", **other) for other in others), "delay"):
        with pytest.raises(StudyError, match="they are of another scale, or of other settings"):
            load_results(study, tmp_path)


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
